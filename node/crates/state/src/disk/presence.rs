//! Checks that a pack has all chunks of a version. Only the chunks that differ from the previous version are looked up.

use super::pages::Page;
use foldhash::HashSet;
use proto::wire::ChunkHash;
use std::sync::Arc;

/// The chunks of a version, in the order of its manifest. A chunk may occur more than once.
pub(crate) type ChunkList = Arc<Vec<ChunkHash>>;

/// The last version that was found complete. Must be reset whenever the pack loses a chunk.
#[derive(Debug, Default)]
pub(super) struct PresenceCache {
    chunks: ChunkList,
    /// A lower bound for the space that `chunks` take.
    pub(super) len_min: u64,
    /// The pages of the last manifest that was written or read.
    pub(super) pages: Vec<Arc<Page>>,
}

impl PresenceCache {
    /// Returns the chunks that the pack lacks, for which `len_of` returns `None`. If none is missing, caches `chunks`
    /// as complete.
    pub(super) fn missing_chunks(
        &mut self,
        chunks: &ChunkList,
        len_of: impl Fn(&ChunkHash) -> Option<u64>,
    ) -> Vec<ChunkHash> {
        if Arc::ptr_eq(chunks, &self.chunks) {
            return Vec::new();
        }
        let mut reported = HashSet::default();
        let is_missing = |hash: &&ChunkHash| len_of(hash).is_none() && reported.insert(**hash);
        let missing: Vec<_> = differing_chunks(chunks, &self.chunks).filter(is_missing).copied().collect();
        if missing.is_empty() {
            self.len_min =
                self.len_min.saturating_sub(differing_chunks(&self.chunks, chunks).filter_map(len_of).sum());
            self.chunks = chunks.clone();
        }
        missing
    }
}

/// Returns each chunk of `list` that `other` lacks, once. May include a few that `other` has elsewhere.
pub(crate) fn added_chunks<'a>(
    list: &'a [ChunkHash],
    other: &'a [ChunkHash],
) -> impl Iterator<Item = ChunkHash> {
    let mut skipped: HashSet<_> = differing_chunks(other, list).collect();
    differing_chunks(list, other).filter(move |hash| skipped.insert(*hash)).copied()
}

/// Returns the chunks of `list` that `other` does not have at the same position, counted from the start or from the
/// end.
fn differing_chunks<'a>(
    list: &'a [ChunkHash],
    other: &'a [ChunkHash],
) -> impl Iterator<Item = &'a ChunkHash> {
    let shift = other.len().wrapping_sub(list.len());
    let is_at = move |index, hash| other.get(index) == Some(hash);
    let is_displaced = move |(index, hash): &(usize, &'a ChunkHash)| {
        !is_at(*index, *hash) && !is_at(index.wrapping_add(shift), *hash)
    };
    list.iter().enumerate().filter(is_displaced).map(|(_, hash)| hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cache_agrees_with_a_full_lookup(lists in prop::collection::vec(prop::collection::vec(0..12_u8, 0..8), 1..8)) {
            let len_of = |hash: &ChunkHash| (hash[0] > 0).then_some(u64::from(hash[0]));
            let mut presence = PresenceCache::default();
            for list in lists {
                let list: ChunkList = Arc::new(list.into_iter().map(|byte| [byte; 32]).collect());
                let former = presence.chunks.clone();
                let added: Vec<_> = added_chunks(&list, &former).collect();
                prop_assert!(list.iter().all(|hash| added.contains(hash) || former.contains(hash)));
                let missing = presence.missing_chunks(&list, len_of);
                prop_assert_eq!(missing.len(), usize::from(list.contains(&[0; 32])));
                let len = presence.chunks.iter().collect::<HashSet<_>>().into_iter().filter_map(len_of).sum();
                prop_assert!(presence.len_min <= len);
                presence.len_min = len;
            }
        }
    }
}
