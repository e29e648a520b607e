//! Derives a caller's principal from the name that an operator gives.

use super::caller::hash_identity;
use proto::id::Principal;
use ringway_config::{Auth, Jwt};

/// Returns the principal of the caller `name`. On [some routes](needs_prefix), `name` needs the prefix `key:` or
/// `token:`.
pub fn principal_for_name(auth: &Auth, name: &str) -> Option<Principal> {
    let key_principal = |name: &str| hash_identity("api key", [name.as_bytes(), b""]);
    let token_principal =
        |jwt: &Jwt, subject: &str| hash_identity("jwt", [jwt.issuer.as_bytes(), subject.as_bytes()]);
    match auth {
        Auth::Header(header) => Some(hash_identity("header", [header.as_str().as_bytes(), name.as_bytes()])),
        Auth::Jwt(jwt) if needs_prefix(auth) => Some(token_principal(jwt, name.strip_prefix("token:")?)),
        Auth::Jwt(jwt) => Some(token_principal(jwt, name)),
        Auth::ApiKeys(_, None) => Some(key_principal(name)),
        Auth::ApiKeys(_, Some(jwt)) => match name.split_once(':')? {
            ("key", name) => Some(key_principal(name)),
            ("token", subject) => Some(token_principal(jwt, subject)),
            _ => None,
        },
    }
}

/// Returns the principals that `name` can mean, with or without its prefix.
pub fn principals_for_name(auth: &Auth, name: &str) -> Vec<Principal> {
    let prefixes: &[&str] = if needs_prefix(auth) { &["", "key:", "token:"] } else { &[""] };
    let bare = match auth {
        Auth::ApiKeys(_, None) => name.strip_prefix("key:"),
        Auth::Jwt(_) if !needs_prefix(auth) => name.strip_prefix("token:"),
        Auth::ApiKeys(..) | Auth::Jwt(_) | Auth::Header(_) => None,
    };
    let spellings = prefixes.iter().map(|prefix| format!("{prefix}{name}")).chain(bare.map(str::to_owned));
    spellings.filter_map(|name| principal_for_name(auth, &name)).collect()
}

/// Returns whether any of the route's auth methods maps the caller `name` to `principal`. `name` has no `key:` or
/// `token:` prefix.
pub fn is_principal_of(auth: &Auth, name: &str, principal: Principal) -> bool {
    let prefixes: &[&str] = if needs_prefix(auth) { &["key:", "token:"] } else { &[""] };
    prefixes.iter().any(|prefix| principal_for_name(auth, &format!("{prefix}{name}")) == Some(principal))
}

/// Returns whether a bare name is ambiguous: it could be a token's subject, but also an API key's name or an alias.
pub fn needs_prefix(auth: &Auth) -> bool {
    matches!(auth, Auth::ApiKeys(_, Some(_)) | Auth::Jwt(Jwt { caller_claim: Some(_), .. }))
}
