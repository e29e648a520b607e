//! The cluster secret, and the keys that each node derives from it (HKDF-SHA-256, RFC 5869).

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use ring::hkdf;
use std::str::FromStr;

const PREFIX: &str = "rwsec1.";
const LEN: usize = 32;

/// Used when no secret is configured and all of the node's addresses are loopback. It is public, so it
/// protects nothing; `node` refuses it elsewhere.
pub const DEVELOPMENT_SECRET: ClusterSecret = ClusterSecret(*b"ringway development only: public");

/// 32 random bytes shared by the nodes of one cluster.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("ClusterSecret(..)")]
pub struct ClusterSecret([u8; LEN]);

impl ClusterSecret {
    pub fn from_entropy(bytes: [u8; LEN]) -> Self {
        Self(bytes)
    }

    /// Derives a 32-byte key for one `purpose` in one `cluster`. Different pairs give independent keys.
    pub fn derive(&self, purpose: &str, cluster: &str) -> [u8; 32] {
        let mut out = [0; 32];
        hkdf::Salt::new(hkdf::HKDF_SHA256, b"ringway/1")
            .extract(&self.0)
            .expand(&[purpose.as_bytes(), b"|", cluster.as_bytes()], hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut out))
            .expect("32 bytes are within HKDF's limit of 255 hashes");
        out
    }

    /// Returns eight hex digits of a one-way digest, which identify the secret in logs and metrics without revealing
    /// it.
    pub fn fingerprint(&self) -> String {
        HEXLOWER.encode(&self.fingerprint_number().to_be_bytes())
    }

    pub(super) fn fingerprint_number(&self) -> u32 {
        let [a, b, c, d, ..] = self.derive("fingerprint", "");
        u32::from_be_bytes([a, b, c, d])
    }

    /// The secret as `ringway secret` prints it.
    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&self.0))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a cluster secret: expected {PREFIX} and 43 characters, as `ringway secret` prints")]
pub struct BadSecret;

impl FromStr for ClusterSecret {
    type Err = BadSecret;

    fn from_str(text: &str) -> Result<Self, BadSecret> {
        let body = text.trim().strip_prefix(PREFIX).ok_or(BadSecret)?;
        let bytes = BASE64URL_NOPAD.decode(body.as_bytes()).map_err(|_| BadSecret)?;
        Ok(Self(bytes.try_into().map_err(|_| BadSecret)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_round_trips_and_is_redacted_in_debug() {
        let secret = ClusterSecret::from_entropy([7; 32]);
        assert_eq!(secret.to_text().parse::<ClusterSecret>(), Ok(secret.clone()));
        assert_eq!(format!("{secret:?}"), "ClusterSecret(..)");
        for bad in ["", "rwsec1.", "rwsec1.AAAA", "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc"] {
            assert_eq!(bad.parse::<ClusterSecret>(), Err(BadSecret), "{bad}");
        }
    }

    #[test]
    fn fingerprint_matches_golden_value_and_hides_secret() {
        let secret = ClusterSecret::from_entropy([7; 32]);
        assert_eq!(secret.fingerprint(), GOLDEN, "operators compare it between nodes of two versions");
        assert!(!secret.to_text().contains(&secret.fingerprint()));
        assert_ne!(ClusterSecret::from_entropy([8; 32]).fingerprint(), secret.fingerprint());
    }
    const GOLDEN: &str = "d61d961c";

    #[test]
    fn purposes_and_clusters_get_unrelated_keys() {
        let secret = ClusterSecret::from_entropy([7; 32]);
        assert_ne!(secret.derive("seal", "ringway"), secret.derive("tls", "ringway"));
        assert_ne!(secret.derive("seal", "ringway"), secret.derive("seal", "other"));
    }
}
