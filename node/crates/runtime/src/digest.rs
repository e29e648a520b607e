//! Recognizes bytes that this process has seen before, at about the speed of copying them.

use std::array;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_128_with_secret;

/// XXH3 is not cryptographic. With a random secret, nobody can prepare two inputs that collide.
static SECRET: LazyLock<[[u8; 8]; 24]> = LazyLock::new(|| {
    let random = RandomState::new();
    array::from_fn(|index| random.hash_one(index).to_le_bytes())
});

/// A hash that holds only within this process. Never store, send or show one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Digest([u8; 16]);

impl Digest {
    pub fn of(bytes: &[u8]) -> Self {
        Self(xxh3_128_with_secret(bytes, SECRET.as_flattened()).to_le_bytes())
    }
}

impl std::fmt::Debug for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Digest")
    }
}
