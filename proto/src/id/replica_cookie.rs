//! The sealed part of the cookie that names a web client's replica.
//!
//! The format is base64url of `version and key id (1) | nonce (12) | sealed`, where the sealed part is
//! `visitor (8) | replica (8) | server (8)`, and then `node (4)` if only one node reaches the replica. The route is not
//! authenticated, because the routes of one application read each other's cookies.

use super::{SealKeys, Tag, UpstreamTag};
use data_encoding::BASE64URL_NOPAD;

/// Keeps these values apart from the other kinds of [wrapped values](super::WrapKind).
const CONTEXT: &[u8] = b"c";

/// Where a web session lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaPlace {
    pub replica: UpstreamTag,
    /// Identifies the replica's address, which other routes may have with other paths.
    pub server: UpstreamTag,
    /// The node on the replica's host, if other nodes can't reach the replica.
    pub node: Option<Tag>,
}

impl ReplicaPlace {
    pub fn is_same_server(self, other: Self) -> bool {
        (self.server, self.node) == (other.server, other.node)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaCookie {
    /// A uniformly distributed number by which nodes count a client once.
    pub visitor: u64,
    pub place: ReplicaPlace,
}

impl SealKeys {
    pub fn seal_replica_cookie(&self, cookie: ReplicaCookie) -> String {
        let ReplicaCookie { visitor, place } = cookie;
        let mut plain = [visitor, place.replica.0, place.server.0].map(u64::to_be_bytes).concat();
        if let Some(node) = place.node {
            plain.extend_from_slice(&node.0.to_be_bytes());
        }
        BASE64URL_NOPAD.encode(&self.seal_deterministically(CONTEXT, &plain))
    }

    /// Returns the content of `text`, and the index of the secret that has sealed it.
    pub fn open_replica_cookie(&self, text: &[u8]) -> Option<(ReplicaCookie, usize)> {
        let (index, plain) = self.open_deterministic(CONTEXT, &BASE64URL_NOPAD.decode(text).ok()?)?;
        let (visitor, rest) = plain.split_first_chunk()?;
        let (replica, rest) = rest.split_first_chunk()?;
        let (server, rest) = rest.split_first_chunk()?;
        let place = ReplicaPlace {
            replica: UpstreamTag(u64::from_be_bytes(*replica)),
            server: UpstreamTag(u64::from_be_bytes(*server)),
            node: rest.first_chunk().map(|node| Tag(u32::from_be_bytes(*node))),
        };
        Some((ReplicaCookie { visitor: u64::from_be_bytes(*visitor), place }, index))
    }

    /// Returns a number for cookies' names, so that two clusters behind one host name keep their cookies apart.
    pub fn cookie_name_salt(&self) -> u32 {
        self.wraps[0].cookie_name_salt
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ClusterSecret;

    fn keys(seeds: &[u8]) -> SealKeys {
        let secrets: Vec<_> = seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])).collect();
        SealKeys::new(&secrets, "ringway")
    }

    fn cookie(node: Option<Tag>) -> ReplicaCookie {
        ReplicaCookie {
            visitor: 1,
            place: ReplicaPlace { replica: UpstreamTag(2), server: UpstreamTag(3), node },
        }
    }

    #[test]
    fn sealed_cookie_matches_golden_value() {
        assert_eq!(keys(&[1]).seal_replica_cookie(cookie(Some(Tag(4)))), GOLDEN);
    }
    const GOLDEN: &str = "GCBMn9eazvvSY4iag5Q8ar_JxS4D8Tf0ID7jmuuMcD0nOU_QuzD40Ur-9_E0Ixa8QrYRM3AzVEP6";

    #[test]
    fn opens_with_rotated_secret_but_not_foreign_one() {
        for cookie in [cookie(None), cookie(Some(Tag(4)))] {
            let text = keys(&[1]).seal_replica_cookie(cookie);
            assert_eq!(keys(&[2, 1]).open_replica_cookie(text.as_bytes()), Some((cookie, 1)));
            assert_eq!(keys(&[2]).open_replica_cookie(text.as_bytes()), None);
        }
    }

    #[test]
    fn rejects_any_bit_flip_or_truncation() {
        let keys = keys(&[1]);
        let text = keys.seal_replica_cookie(cookie(None)).into_bytes();
        for bit in 0..text.len() * 8 {
            let mut altered = text.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(keys.open_replica_cookie(&altered), None);
            assert_eq!(keys.open_replica_cookie(&text[..bit / 8]), None);
        }
    }
}
