//! The identity of a node: its configured name, and its incarnation.

use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::sync::Arc;

/// The configured name of a node, unique in its cluster: 1 to 64 of `A-Z a-z 0-9 . _ -`.
#[derive(
    Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(Arc<str>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("node name {0:?} is not 1 to 64 of the characters A-Z a-z 0-9 . _ -")]
pub struct BadNodeName(String);

impl NodeName {
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for NodeName {
    type Err = BadNodeName;

    fn from_str(text: &str) -> Result<Self, BadNodeName> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if (1..=64).contains(&text.len()) && text.chars().all(allowed) {
            Ok(Self(text.into()))
        } else {
            Err(BadNodeName(text.to_owned()))
        }
    }
}

impl TryFrom<String> for NodeName {
    type Error = BadNodeName;

    fn try_from(text: String) -> Result<Self, BadNodeName> {
        text.parse()
    }
}

impl From<NodeName> for String {
    fn from(name: NodeName) -> Self {
        name.0.as_ref().to_owned()
    }
}

/// A number that increases with every start of a node, and whenever a running process continues after being declared
/// dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// An upper bound on the rebirths of a process that peers may have missed. Each takes 1.5 s of silence, so 1,000 in a
/// row are never missed.
const MISSED_REBIRTHS_MAX: u64 = 1_000;

impl Incarnation {
    /// Returns the incarnation for a starting process: the wall clock in milliseconds, but above any that a `known`
    /// predecessor can have reached.
    pub fn at_start(wall_ms: u64, known: Option<Self>) -> Self {
        Self(wall_ms.max(known.map_or(0, |known| known.0.saturating_add(MISSED_REBIRTHS_MAX))))
    }

    /// Returns the next incarnation in the same process.
    pub fn reborn(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// A four-byte hash of a node's name, used in ids and on the ring. If two names in a cluster collide (1 in 2^32 per
/// pair), the second node can't join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Tag(pub u32);

impl Tag {
    /// Computes the first four bytes of SHA-256 over `cluster|name`.
    pub fn from_name(cluster: &str, name: &NodeName) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, format!("{cluster}|{name}").as_bytes());
        let first = digest.as_ref().first_chunk::<4>().expect("a SHA-256 digest has 32 bytes");
        Self(u32::from_be_bytes(*first))
    }
}

/// One incarnation of a node.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{:08x}.{}", self.tag.0, self.inc.0)]
pub struct NodeRef {
    pub tag: Tag,
    pub inc: Incarnation,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_name_length_and_characters() {
        for good in ["a", "node-1", "ringway-0.ringway", "A_b"] {
            assert_eq!(good.parse::<NodeName>().expect(good).as_str(), good);
        }
        let long = "x".repeat(65);
        for bad in ["", "a b", "a/b", "ä", long.as_str()] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn new_incarnation_exceeds_earlier_ones_despite_clock_reset() {
        let first = Incarnation::at_start(5_000_000, None);
        assert_eq!(first, Incarnation(5_000_000));
        let unheard = first.reborn().reborn();
        assert!(Incarnation::at_start(1, Some(first)) > unheard);
        assert_eq!(Incarnation::at_start(9_000_000, Some(first)), Incarnation(9_000_000));
    }

    #[test]
    fn tag_matches_golden_value() {
        let name: NodeName = "a".parse().expect("a plain name");
        assert_eq!(Tag::from_name("ringway", &name), Tag(1_699_657_714));
        assert_ne!(Tag::from_name("other", &name), Tag::from_name("ringway", &name));
    }
}
