//! A short hash for comparing values that all nodes should agree on, such as a view.

use serde::{Deserialize, Serialize};

/// A 64-bit XXH3 hash of a value's canonical bytes. Detects disagreement, but is not secure against an adversary.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("{_0:016x}")]
pub struct Fingerprint(pub u64);

impl Fingerprint {
    pub fn from_bytes(canonical: &[u8]) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64(canonical))
    }
}
