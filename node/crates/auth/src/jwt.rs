//! JWT authentication (RFC 6750, RFC 7519): checks signature, issuer, audience and validity period. Verified tokens are
//! cached by digest until they expire or the issuer's keys change.

use super::bearer::extract_token;
use super::caller::{Alias, CallerIdentity, Denied, VerifiedCaller as Caller, hash_identity};
use super::claims::{Claims, EMAIL};
use super::key_set::KeySet;
use super::keys::{IssuerKeys, KeyMiss, KeySnapshot};
use super::login::{AccessToken, IdToken, LoginSeal, SealStamp, SharedOAuthClient, is_sealed};
use super::scopes::Scopes;
use super::signatures::ALGORITHMS;
use hyper::header::HeaderValue;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Validation, decode, decode_header};
use lru::LruCache;
use proto::id::Principal;
use proto::wire::CallerAlias;
use ringway_config::Jwt;
use ringway_http::headers::Headers;
use ringway_runtime::{MutexExt, out_of_line};
use ringway_text::join_list;
use serde_json::{Number, Value};
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

/// The refusal that a client ends by itself, with a new token.
pub const TOKEN_EXPIRED: &str = "The token has expired";

/// Allowed clock skew.
pub(crate) const LEEWAY_S: u64 = 60;
/// Capacity of the token cache, which evicts the oldest token first. Entries take about 400 bytes: 4 MiB in all.
/// The entry of a sealed token also holds the issuer's token, of 1 to 4 KB.
const VERIFIED_MAX: usize = 10_000;

/// Verifies the tokens of one issuer.
#[derive(Debug)]
pub struct TokenVerifier {
    pub(crate) issuer: Arc<str>,
    pub(crate) audiences: Vec<String>,
    pub scopes: Scopes,
    pub shared_client: Option<Arc<SharedOAuthClient>>,
    /// The client whose ID tokens are verified instead of access tokens.
    id_token_client: Option<String>,
    caller_claim: Option<String>,
    /// Names of the claims that settings refer to.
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
    /// What has opened a sealed token.
    stamp: Option<SealStamp>,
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
        let shared_client = jwt.client.as_ref().map(|client| SharedOAuthClient::new(jwt, client));
        Ok(Self {
            scopes,
            shared_client: shared_client.transpose()?.map(Arc::new),
            id_token_client: jwt
                .client
                .as_ref()
                .filter(|client| client.uses_id_token)
                .map(|client| client.id.clone()),
            caller_claim: jwt.caller_claim.clone(),
            claims: Mutex::new(jwt.required_claims.keys().chain(&jwt.caller_claim).cloned().collect()),
            ..Self::with_keys(jwt.issuer.clone(), jwt.audiences.clone(), keys)
        })
    }

    fn with_keys(issuer: String, audiences: Vec<String>, keys: IssuerKeys) -> Self {
        let capacity = NonZeroUsize::new(VERIFIED_MAX).unwrap_or(NonZeroUsize::MIN);
        Self {
            issuer: issuer.into(),
            scopes: Scopes::new(&[], &[], &audiences),
            audiences,
            shared_client: None,
            id_token_client: None,
            caller_claim: None,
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

    /// Authenticates a request by its bearer token, which must have the required scopes.
    pub async fn check(&self, headers: &Headers, seal: LoginSeal<'_>) -> Result<Caller, Denied> {
        let token = extract_token(headers)?;
        // Sealed tokens open whatever `bind_tokens` says, since the setting reaches the nodes one by one.
        let seal = (self.id_token_client.is_some() || is_sealed(token)).then_some(seal);
        let caller = self.identify_with(token, seal).await?;
        if !caller.identity.has_scopes(&self.scopes.required) {
            return Err(Denied::InsufficientScope);
        }
        Ok(caller)
    }

    /// Verifies a token of the issuer.
    pub(crate) async fn identify(&self, token: &str) -> Result<Caller, Denied> {
        self.identify_with(token, None).await
    }

    /// Verifies a token of the issuer, or with `seal` a sealed one. The cache knows the text as the caller sends it.
    async fn identify_with(&self, text: &str, seal: Option<LoginSeal<'_>>) -> Result<Caller, Denied> {
        let token_digest = digest_of(text);
        match self.cached_caller(&token_digest, self.keys.version(), seal) {
            Some(caller) => Ok(caller),
            None => out_of_line(|| self.verify_and_cache(text, token_digest, seal)).await,
        }
    }

    /// Returns the issuer's token, and for an access token also its `Authorization` value.
    fn unseal(&self, text: &str, seal: LoginSeal<'_>) -> Option<(String, Option<HeaderValue>)> {
        if self.id_token_client.is_some() {
            return Some((seal.open::<IdToken>(text)?.0, None));
        }
        let AccessToken(token) = seal.open(text)?;
        let mut authorization = HeaderValue::from_str(&format!("Bearer {token}")).ok()?;
        authorization.set_sensitive(true);
        Some((token, Some(authorization)))
    }

    async fn verify_and_cache(
        &self,
        text: &str,
        token_digest: [u8; 32],
        seal: Option<LoginSeal<'_>>,
    ) -> Result<Caller, Denied> {
        let stamp = seal.map(LoginSeal::stamp); // first, so that a rotation from now on outdates the entry
        let (token, authorization) = match seal {
            Some(seal) => self
                .unseal(text, seal)
                .ok_or(Denied::BadCredentials("The token is not from a login at this route"))?,
            None => (text.to_owned(), None),
        };

        let mut keys = self.keys.snapshot();
        let keys_at_arrival = keys.clone();
        let tracked_count = self.claims.locked().len();
        let mut verified = self.verify(&token, keys.set.as_ref());
        while let Err(VerifyError::Key(miss)) = verified
            && let Some(newer) = self.keys.wait_for_newer_keys(&keys_at_arrival, &keys, miss).await
        {
            keys = newer;
            verified = self.verify(&token, keys.set.as_ref());
        }

        match verified {
            Ok((principal, identity, until_s)) => {
                let identity = Arc::new(CallerIdentity { unsealed_authorization: authorization, ..identity });
                let caller = Caller { principal, identity };
                // Skip the cache if new rules began to track more claims during verification, since this caller lacks
                // those claims.
                let tracked = self.claims.locked();
                if tracked.len() == tracked_count {
                    self.cache_token(
                        token_digest,
                        CachedToken { caller: caller.clone(), until_s, version: keys.version, stamp },
                    );
                }
                Ok(caller)
            }
            Err(VerifyError::Invalid(reason)) => Err(Denied::BadCredentials(reason)),
            Err(VerifyError::Key(KeyMiss::UnknownKey)) => Err(unknown_key_error(&keys)),
            Err(VerifyError::Key(KeyMiss::Signature)) => {
                Err(Denied::BadCredentials("The token's signature is not the issuer's"))
            }
        }
    }

    fn cached_caller(
        &self,
        token_digest: &[u8; 32],
        version: u64,
        seal: Option<LoginSeal<'_>>,
    ) -> Option<Caller> {
        let mut verified = self.verified.locked();
        let cached = verified.peek(token_digest)?;
        let has_same_seal = match (&cached.stamp, seal) {
            (Some(stamp), Some(seal)) => seal.has_stamp(stamp),
            (stamp, seal) => stamp.is_none() && seal.is_none(),
        };
        if has_same_seal && cached.version == version && now_s() <= cached.until_s {
            return Some(cached.caller.clone());
        }
        verified.pop(token_digest);
        None
    }

    fn cache_token(&self, token_digest: [u8; 32], cached: CachedToken) {
        self.verified.locked().put(token_digest, cached);
    }

    /// Verifies a token, and returns its caller and expiry time.
    fn verify(
        &self,
        token: &str,
        keys: Option<&Arc<KeySet>>,
    ) -> Result<(Principal, CallerIdentity, u64), VerifyError> {
        let header =
            decode_header(token).map_err(|_| VerifyError::Invalid("This is not a JSON Web Token"))?;
        if self.id_token_client.is_none() && header.typ.as_deref().is_some_and(is_non_access_type) {
            return Err(VerifyError::Invalid(NOT_ACCESS_TOKEN));
        }
        if !ALGORITHMS.contains(&header.alg) {
            return Err(VerifyError::Invalid("Tokens with this alg are not accepted"));
        }

        let mut validation = Validation::new(header.alg);
        validation.leeway = LEEWAY_S;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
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

    /// Checks the claims of a token that the issuer has signed. A mismatch is usually the operator's mistake, so the log
    /// gets the token's value.
    fn check_claims(&self, claims: &Claims) -> Result<(Principal, CallerIdentity, u64), VerifyError> {
        let is_id_token = self.id_token_client.is_some();
        if claims.iss != *self.issuer {
            tracing::info!(
                found = claims.iss,
                expected = &*self.issuer,
                "the token's iss differs from issuer"
            );
            return Err(VerifyError::Invalid("The token is from another issuer"));
        }
        if !is_id_token && !claims.may_be_access_token() {
            return Err(VerifyError::Invalid(NOT_ACCESS_TOKEN));
        }
        let audiences = if is_id_token { self.id_token_client.as_slice() } else { &self.audiences };
        if !claims.has_audience(audiences) {
            let (found, expected) = (join_list(claims.audiences()), join_list(audiences));
            tracing::info!(found, expected, "the token's aud is not in audience");
            return Err(VerifyError::Invalid("The token is for another audience"));
        }

        let is_in_time =
            claims.nbf.as_ref().and_then(Number::as_f64).is_none_or(|nbf| nbf <= (now_s() + LEEWAY_S) as f64);
        if claims.sub.is_empty() || !is_in_time {
            return Err(VerifyError::Invalid("The token's claims are not accepted"));
        }

        let until_s =
            (claims.exp.as_f64().unwrap_or(0.0).clamp(0.0, u32::MAX as f64) as u64).saturating_add(LEEWAY_S);
        if until_s < now_s() {
            return Err(VerifyError::Invalid(error_message(&ErrorKind::ExpiredSignature))); // the library rounds `exp`
        }

        // Access tokens rarely have `email_verified`, whereas anybody can get an ID token from a public issuer.
        let has_unverified_email = !claims.is_email_verified().unwrap_or(!is_id_token);
        let mut selected = claims.select(&self.claims.locked());
        if has_unverified_email && is_id_token {
            selected.remove(EMAIL);
        }
        let alias = self.caller_claim.as_deref().map_or(Alias::NotConfigured, |claim| {
            match selected.get(claim).and_then(Value::as_str) {
                Some(alias) if !(alias.is_empty() || claim == EMAIL && has_unverified_email) => {
                    Alias::Known(CallerAlias {
                        as_of_s: claims.issued_at_s().unwrap_or_else(now_s),
                        text: alias.to_owned(),
                    })
                }
                Some(_) | None => {
                    tracing::info!(
                        claim,
                        "the token has no verified text in caller_claim; using its subject"
                    );
                    Alias::Unknown
                }
            }
        });
        let identity = CallerIdentity {
            alias,
            valid_until_s: Some(until_s),
            unsealed_authorization: None,
            has_unverified_email,
            issuer: Some(self.issuer.clone()),
            name: claims.sub.as_str().into(),
            scopes: claims.scopes(),
            apis: if claims.has_scp_claim() { self.scopes.apis.clone() } else { Arc::default() },
            claims: selected,
        };
        let principal = hash_identity("jwt", [claims.iss.as_bytes(), claims.sub.as_bytes()]);
        Ok((principal, identity, until_s))
    }
}

/// Returns a token's key in the cache. With x86's SHA instructions, SHA-256 takes 60 % of BLAKE3's time for a token.
fn digest_of(token: &str) -> [u8; 32] {
    if !has_sha_instructions() {
        return blake3::hash(token.as_bytes()).into();
    }
    let digest = ring::digest::digest(&ring::digest::SHA256, token.as_bytes());
    digest.as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}

fn has_sha_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("sha");
    #[cfg(not(target_arch = "x86_64"))]
    false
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
        Some(_) if keys.failure.is_some() => {
            Denied::BadCredentials("The token's key is unknown, and the issuer's keys can't be fetched")
        }
        Some(_) => Denied::BadCredentials("The token is signed with a key that is not in the route's jwks"),
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the library may add variants")]
fn error_message(kind: &ErrorKind) -> &'static str {
    match kind {
        ErrorKind::ExpiredSignature => TOKEN_EXPIRED,
        ErrorKind::ImmatureSignature => "The token is not valid yet",
        ErrorKind::MissingRequiredClaim(_) => "The token lacks one of exp, iss and sub",
        _ => "The token is malformed",
    }
}

pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
pub(crate) mod tests;
