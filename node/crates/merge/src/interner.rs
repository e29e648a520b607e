//! Stores equal values once in this process.
//!
//! A value is found only by the hash of its content, so a session gets nothing that it did not have already.

use crate::list_items::ListKind;
use bytes::Bytes;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, Weak};

/// A response's list begins within this many bytes, unless the request's id is unusually long.
const HEAD_LEN_MAX: usize = 128;

/// The values that are in use, by their digests.
pub(crate) struct Interner<T>(LazyLock<Mutex<HashMap<blake3::Hash, Weak<T>>>>);

impl<T> Interner<T> {
    pub(crate) const fn new() -> Self {
        Self(LazyLock::new(Mutex::default))
    }

    /// Returns the value in use that has `digest`, or else `value`.
    pub(crate) fn intern(&self, digest: blake3::Hash, value: T) -> Arc<T> {
        let mut values = self.0.locked();
        if let Some(known) = values.get(&digest).and_then(Weak::upgrade) {
            return known;
        }
        if values.len() == values.capacity() {
            values.retain(|_, value| value.strong_count() > 0);
            // Room for as many insertions as this sweep has kept values, so that sweeps take constant time on average.
            let kept = values.len();
            values.reserve(kept);
        }
        let value = Arc::new(value);
        values.insert(digest, Arc::downgrade(&value));
        value
    }
}

struct SharedBytes(Arc<Bytes>);

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

pub(crate) fn share_bytes(bytes: Bytes) -> Bytes {
    static TEXTS: Interner<Bytes> = Interner::new();
    Bytes::from_owner(SharedBytes(TEXTS.intern(blake3::hash(&bytes), bytes)))
}

/// Splits a response with a list into its head, which has the request's id, and the rest, which equal responses share.
/// Returns `None` for other messages.
pub fn share_list(response: &Bytes) -> Option<(&[u8], Bytes)> {
    let head = &response[..response.iter().take(HEAD_LEN_MAX).position(|byte| *byte == b'[')?];
    let field = head.rsplit(|byte| *byte == b'"').nth(1)?;
    let is_list = ListKind::ALL.iter().any(|kind| kind.field().as_bytes() == field);
    is_list.then(|| (head, share_bytes(response.slice(head.len()..))))
}
