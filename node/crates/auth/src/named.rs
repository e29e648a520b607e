//! Derives a caller's principal from the name that an operator gives.

use super::caller::hash_identity;
use proto::id::Principal;
use ringway_config::{Auth, Jwt};

/// Returns the principal of the caller `name`. If the route accepts both API keys and tokens, `name` needs the prefix
/// `key:` or `token:`.
pub fn principal_for_name(auth: &Auth, name: &str) -> Option<Principal> {
    let key_principal = |name: &str| hash_identity("api key", [name.as_bytes(), b""]);
    let token_principal =
        |jwt: &Jwt, subject: &str| hash_identity("jwt", [jwt.issuer.as_bytes(), subject.as_bytes()]);
    match auth {
        Auth::Header(header) => Some(hash_identity("header", [header.as_str().as_bytes(), name.as_bytes()])),
        Auth::Jwt(jwt) => Some(token_principal(jwt, name)),
        Auth::ApiKeys(_, None) => Some(key_principal(name)),
        Auth::ApiKeys(_, Some(jwt)) => match name.split_once(':')? {
            ("key", name) => Some(key_principal(name)),
            ("token", subject) => Some(token_principal(jwt, subject)),
            _ => None,
        },
    }
}

/// Returns whether any of the route's auth methods maps the caller `name` to `principal`. `name` has no `key:` or
/// `token:` prefix.
pub fn is_principal_of(auth: &Auth, name: &str, principal: Principal) -> bool {
    let prefixes: &[&str] = if has_two_methods(auth) { &["key:", "token:"] } else { &[""] };
    prefixes.iter().any(|prefix| principal_for_name(auth, &format!("{prefix}{name}")) == Some(principal))
}

/// Returns whether the route accepts both API keys and tokens, in which case caller names need a prefix.
pub fn has_two_methods(auth: &Auth) -> bool {
    matches!(auth, Auth::ApiKeys(_, Some(_)))
}
