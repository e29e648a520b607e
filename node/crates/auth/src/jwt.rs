//! JWT authentication (RFC 6750, RFC 7519): checks signature, issuer, audience and validity period. Verified tokens are
//! cached by digest until they expire or the issuer's keys change.

use super::bearer::extract_token;
use super::caller::{CallerIdentity, Denied, VerifiedCaller as Caller, hash_identity};
use super::claims::Claims;
use super::client::SharedOAuthClient;
use super::key_set::KeySet;
use super::keys::{IssuerKeys, KeyMiss, KeySnapshot};
use super::scopes::Scopes;
use super::signatures::ALGORITHMS;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Validation, decode, decode_header};
use lru::LruCache;
use ring::digest::{SHA256, digest};
use ringway_config::Jwt;
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use serde_json::Number;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

/// Allowed clock skew.
const LEEWAY_S: u64 = 60;
/// Capacity of the token cache. Entries take about 400 bytes: 4 MiB in all.
const VERIFIED_MAX: usize = 10_000;

/// Verifies the tokens of one issuer.
#[derive(Debug)]
pub struct TokenVerifier {
    pub(crate) issuer: String,
    pub(crate) audiences: Vec<String>,
    pub scopes: Scopes,
    pub shared_client: Option<Arc<SharedOAuthClient>>,
    /// Names of the claims that tool rules refer to.
    claims: Mutex<BTreeSet<String>>,
    pub keys: IssuerKeys,
    verified: Mutex<LruCache<[u8; 32], CachedToken>>,
}

/// The cached result for a verified token.
#[derive(Clone, Debug)]
struct CachedToken {
    caller: Caller,
    until_s: u64,
    /// Version of the issuer's keys that verified the token.
    version: u64,
}

/// Reason for rejecting a token.
enum VerifyError {
    /// No cached key verifies the token; a newer one might.
    Key(KeyMiss),
    Invalid(&'static str),
}

impl TokenVerifier {
    pub fn new(jwt: &Jwt) -> anyhow::Result<Self> {
        let keys = IssuerKeys::new(&jwt.jwks, jwt.ca.as_ref())?;
        let scopes = Scopes::new(&jwt.scopes, &jwt.required_scopes, &jwt.audiences);
        let shared_client =
            jwt.client.as_ref().map(|client| SharedOAuthClient::new(jwt, client, scopes.clone()));
        Ok(Self {
            scopes,
            shared_client: shared_client.transpose()?.map(Arc::new),
            ..Self::with_keys(jwt.issuer.clone(), jwt.audiences.clone(), keys)
        })
    }

    fn with_keys(issuer: String, audiences: Vec<String>, keys: IssuerKeys) -> Self {
        let capacity = NonZeroUsize::new(VERIFIED_MAX).unwrap_or(NonZeroUsize::MIN);
        Self {
            issuer,
            scopes: Scopes::new(&[], &[], &audiences),
            audiences,
            shared_client: None,
            claims: Mutex::default(),
            keys,
            verified: Mutex::new(LruCache::new(capacity)),
        }
    }

    /// Adds `claims` to those extracted from tokens. Names are never removed, because requests in flight still use the
    /// earlier rules.
    pub fn track_claims(&self, claims: &BTreeSet<String>) {
        let mut tracked = self.claims.locked();
        if !tracked.is_superset(claims) {
            tracked.extend(claims.iter().cloned());
            self.verified.locked().clear(); // cached callers lack the new claims
        }
    }

    pub async fn check(&self, headers: &Headers) -> Result<Caller, Denied> {
        let token = extract_token(headers)?;
        let mut token_digest = [0; 32];
        token_digest.copy_from_slice(digest(&SHA256, token.as_bytes()).as_ref());
        let mut keys = self.keys.snapshot();
        if let Some(caller) = self.cached_caller(&token_digest, keys.version) {
            return self.require_scopes(caller);
        }

        let keys_at_arrival = keys.clone();
        let tracked_count = self.claims.locked().len();
        let mut verified = self.verify(token, keys.set.as_ref());
        while let Err(VerifyError::Key(miss)) = verified
            && let Some(newer) = Box::pin(self.keys.wait_for_newer_keys(&keys_at_arrival, &keys, miss)).await
        {
            keys = newer;
            verified = self.verify(token, keys.set.as_ref());
        }

        match verified {
            Ok((caller, until_s)) => {
                // Skip the cache if new rules began to track more claims during verification, since this caller lacks
                // those claims.
                let tracked = self.claims.locked();
                if tracked.len() == tracked_count {
                    self.cache_token(
                        token_digest,
                        CachedToken { caller: caller.clone(), until_s, version: keys.version },
                    );
                }
                self.require_scopes(caller)
            }
            Err(VerifyError::Invalid(reason)) => Err(Denied::BadCredentials(reason)),
            Err(VerifyError::Key(KeyMiss::UnknownKey)) => Err(unknown_key_error(&keys)),
            Err(VerifyError::Key(KeyMiss::Signature)) => {
                Err(Denied::BadCredentials("The token's signature is not the issuer's"))
            }
        }
    }

    /// Returns the caller if its token has all scopes that the route requires.
    fn require_scopes(&self, caller: Caller) -> Result<Caller, Denied> {
        if caller.identity.has_scopes(&self.scopes.required) {
            Ok(caller)
        } else {
            Err(Denied::InsufficientScope)
        }
    }

    fn cached_caller(&self, token_digest: &[u8; 32], version: u64) -> Option<Caller> {
        let mut verified = self.verified.locked();
        let cached = verified.get(token_digest)?;
        if cached.version == version && now_s() <= cached.until_s {
            return Some(cached.caller.clone());
        }
        verified.pop(token_digest);
        None
    }

    fn cache_token(&self, token_digest: [u8; 32], cached: CachedToken) {
        self.verified.locked().put(token_digest, cached);
    }

    /// Verifies a token, and returns its caller and expiry time.
    fn verify(&self, token: &str, keys: Option<&Arc<KeySet>>) -> Result<(Caller, u64), VerifyError> {
        let header =
            decode_header(token).map_err(|_| VerifyError::Invalid("This is not a JSON Web Token"))?;
        if header.typ.as_deref().is_some_and(is_non_access_type) {
            return Err(VerifyError::Invalid(NOT_ACCESS_TOKEN));
        }
        if !ALGORITHMS.contains(&header.alg) {
            return Err(VerifyError::Invalid("Tokens with this alg are not accepted"));
        }

        let mut validation = Validation::new(header.alg);
        validation.leeway = LEEWAY_S;
        validation.validate_nbf = true;
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&self.audiences);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]); // `check_claims` requires an audience
        let keys = keys.ok_or(VerifyError::Key(KeyMiss::UnknownKey))?;
        let mut failure = VerifyError::Key(KeyMiss::UnknownKey);
        for key in keys.candidates(header.kid.as_deref(), header.alg) {
            match decode::<Claims>(token, &key.key, &validation) {
                Ok(decoded) => return self.check_claims(&decoded.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {
                    failure = VerifyError::Key(KeyMiss::Signature)
                }
                Err(error) => return Err(VerifyError::Invalid(error_message(error.kind()))),
            }
        }
        Err(failure)
    }

    /// Runs the checks that the library omits: it accepts an `iss` with several values, for example.
    fn check_claims(&self, claims: &Claims) -> Result<(Caller, u64), VerifyError> {
        if !claims.may_be_access_token() {
            return Err(VerifyError::Invalid(NOT_ACCESS_TOKEN));
        }
        if !claims.has_audience(&self.audiences) {
            return Err(VerifyError::Invalid(error_message(&ErrorKind::InvalidAudience)));
        }

        let is_in_time =
            claims.nbf.as_ref().and_then(Number::as_f64).is_none_or(|nbf| nbf <= (now_s() + LEEWAY_S) as f64);
        if claims.iss != self.issuer || claims.sub.is_empty() || !is_in_time {
            return Err(VerifyError::Invalid("The token's claims are not accepted"));
        }

        let until_s =
            (claims.exp.as_f64().unwrap_or(0.0).clamp(0.0, u32::MAX as f64) as u64).saturating_add(LEEWAY_S);
        let identity = CallerIdentity {
            issuer: Some(claims.iss.as_str().into()),
            name: claims.sub.as_str().into(),
            scopes: claims.scopes(),
            apis: if claims.has_scp_claim() { self.scopes.apis.clone() } else { Arc::default() },
            claims: claims.select(&self.claims.locked()),
        };
        let principal = hash_identity("jwt", [claims.iss.as_bytes(), claims.sub.as_bytes()]);
        Ok((Caller { principal, identity: Arc::new(identity) }, until_s))
    }
}

const NOT_ACCESS_TOKEN: &str = "This token is not an access token";

/// Returns whether the header's `typ` rules out an access token. Many issuers mark access tokens as plain `JWT`, so
/// only explicit other types are rejected (RFC 8725, 3.11).
fn is_non_access_type(typ: &str) -> bool {
    let typ = typ.to_ascii_lowercase();
    let typ = typ.strip_prefix("application/").unwrap_or(&typ);
    typ.ends_with("+jwt") && typ != "at+jwt"
}

fn unknown_key_error(keys: &KeySnapshot) -> Denied {
    match keys.set {
        None => Denied::KeysUnavailable,
        Some(_) => Denied::BadCredentials("The token is signed with a key that the issuer does not publish"),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the library may add variants")]
fn error_message(kind: &ErrorKind) -> &'static str {
    match kind {
        ErrorKind::ExpiredSignature => "The token has expired",
        ErrorKind::ImmatureSignature => "The token is not valid yet",
        ErrorKind::InvalidIssuer => "The token is from another issuer",
        ErrorKind::InvalidAudience => "The token is for another audience",
        ErrorKind::MissingRequiredClaim(_) => "The token lacks one of exp, iss and sub",
        _ => "The token is malformed",
    }
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
pub(crate) mod tests;
