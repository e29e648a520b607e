//! Parses an issuer's public keys, and selects the keys that fit a token.

use super::signatures::ALGORITHMS;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use proto::id::Fingerprint;
use ringway_text::{DecodeError, decode_text};

/// Issuers publish only a few keys. A token without a key id is tried against every key for its algorithm.
const KEYS_MAX: usize = 100;

#[derive(Debug, Default)]
pub struct KeySet(Vec<IssuerKey>);

#[derive(Debug)]
pub(super) struct IssuerKey {
    id: Option<String>,
    /// Identifies the key's id and public parameters.
    fingerprint: Fingerprint,
    algorithms: Vec<Algorithm>,
    pub(super) key: DecodingKey,
}

/// Error for an invalid key set. The message is shown after the name of its file or URL.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("is not a JSON Web Key Set: {0}")]
    Malformed(serde_json::Error),
    #[error("holds {0} keys, at most {KEYS_MAX} are read")]
    TooManyKeys(usize),
    #[error("holds no key for verifying tokens (RSA, EC P-256 or P-384, Ed25519)")]
    NoUsableKey,
}

impl KeySet {
    /// Parses a JSON Web Key Set (RFC 7517, 5), ignoring keys of other types or uses.
    ///
    /// # Errors
    /// If the input is not a key set or has no usable key.
    pub fn parse(bytes: &[u8]) -> Result<Self, KeySetError> {
        #[derive(serde::Deserialize)]
        struct RawKeySet {
            keys: Vec<serde_json::Value>,
        }
        let raw: RawKeySet = serde_json::from_str(&decode_text(bytes)?).map_err(KeySetError::Malformed)?;
        if raw.keys.len() > KEYS_MAX {
            return Err(KeySetError::TooManyKeys(raw.keys.len()));
        }
        let keys: Vec<_> = raw.keys.into_iter().filter_map(IssuerKey::from_jwk).collect();
        if keys.is_empty() {
            return Err(KeySetError::NoUsableKey);
        }
        Ok(Self(keys))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn fingerprints(&self) -> Vec<Fingerprint> {
        self.0.iter().map(|key| key.fingerprint).collect()
    }

    /// Returns the keys that may have signed a token with this key id and algorithm.
    pub(super) fn candidates(
        &self,
        id: Option<&str>,
        algorithm: Algorithm,
    ) -> impl Iterator<Item = &IssuerKey> {
        let fits = move |key: &&IssuerKey| {
            key.algorithms.contains(&algorithm) && (id.is_none() || key.id.as_deref() == id)
        };
        self.0.iter().filter(fits)
    }
}

impl IssuerKey {
    fn from_jwk(raw: serde_json::Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(raw).ok()?;
        if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
            return None;
        }
        let fits = |algorithm: &&Algorithm| match (&jwk.algorithm, algorithm) {
            (AlgorithmParameters::RSA(_), algorithm) => {
                algorithm.family() == jsonwebtoken::AlgorithmFamily::Rsa
            }
            (AlgorithmParameters::EllipticCurve(key), Algorithm::ES256) => key.curve == EllipticCurve::P256,
            (AlgorithmParameters::EllipticCurve(key), Algorithm::ES384) => key.curve == EllipticCurve::P384,
            (AlgorithmParameters::OctetKeyPair(key), Algorithm::EdDSA) => key.curve == EllipticCurve::Ed25519,
            _ => false, // shared secrets, and unknown kinds
        };

        // A key that names its algorithm is used for no other.
        let is_declared = |algorithm: &&Algorithm| {
            let declared = jwk.common.key_algorithm;
            declared.is_none_or(|declared| declared.to_string().parse().ok() == Some(**algorithm))
        };
        let algorithms: Vec<_> = ALGORITHMS.iter().filter(fits).filter(is_declared).copied().collect();
        let key = DecodingKey::from_jwk(&jwk).ok().filter(|_| !algorithms.is_empty())?;
        let fingerprint =
            Fingerprint::from_bytes(&serde_json::to_vec(&(&jwk.common.key_id, &jwk.algorithm)).ok()?);
        Some(Self { id: jwk.common.key_id, fingerprint, algorithms, key })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::json;

    pub(crate) const ED: &str = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo";

    #[test]
    fn key_matches_only_its_own_algorithm() {
        let set = json!({"keys": [
            {"kty": "OKP", "crv": "Ed25519", "x": ED, "kid": "ed"},
            {"kty": "OKP", "crv": "X25519", "x": ED, "kid": "x"},
            {"kty": "oct", "k": "c2VjcmV0", "kid": "shared"},
            {"kty": "RSA", "n": "AQAB", "e": "AQAB", "kid": "rsa", "alg": "RS256", "use": "sig"},
            {"kty": "RSA", "n": "AQAB", "e": "AQAB", "kid": "any"},
            {"kty": "RSA", "n": "AQAB", "e": "AQAB", "kid": "enc", "use": "enc"},
            {"kty": "EC", "crv": "P-256", "x": ED, "y": ED, "kid": "ec"},
            {"kty": "EC", "crv": "secp256k1", "x": ED, "y": ED, "kid": "coin"},
            {"kty": "new"}, 7,
        ]});
        let set = KeySet::parse(set.to_string().as_bytes()).expect("some are of use");
        let count = |id: &str, algorithm| set.candidates(Some(id), algorithm).count();
        assert_eq!((count("ed", Algorithm::EdDSA), count("ed", Algorithm::ES256)), (1, 0));
        assert_eq!((count("rsa", Algorithm::RS256), count("rsa", Algorithm::PS256)), (1, 0));
        assert_eq!((count("any", Algorithm::RS256), count("any", Algorithm::PS512)), (1, 1));
        assert_eq!((count("ec", Algorithm::ES256), count("ec", Algorithm::ES384)), (1, 0));
        for id in ["x", "shared", "enc", "coin"] {
            assert!(ALGORITHMS.iter().all(|algorithm| count(id, *algorithm) == 0), "{id}");
        }
        assert_eq!(count("shared", Algorithm::HS256), 0);
        assert_eq!(set.candidates(None, Algorithm::RS256).count(), 2);
    }

    #[test]
    fn invalid_key_set_is_rejected_with_reason() {
        let many = json!({"keys": vec![json!({}); KEYS_MAX + 1]}).to_string();
        for (text, part) in [
            ("", "not a JSON"),
            ("{}", "not a JSON"),
            ("{\"keys\":[]}", "holds no key"),
            (&many, "at most 100"),
        ] {
            let error = KeySet::parse(text.as_bytes()).expect_err(text).to_string();
            assert!(error.contains(part), "{error}");
        }
    }
}
