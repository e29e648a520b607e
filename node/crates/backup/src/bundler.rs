//! Uploads the chunks of a version that the repository lacks, and builds the version's table.

use crate::catalog::{CARRIED, Generation, ObjectUse, Snapshot};
use crate::download::Index;
use crate::error::Result;
use crate::format::{self, BlockRef, Keys, Location, ObjectId};
use crate::repository::Tip;
use crate::source::SourceVersion;
use crate::writer::Context;
use proto::wire::{ChunkHash, Lineage};
use std::collections::{BTreeMap, HashMap, HashSet};

pub(crate) const BUNDLE_LEN: usize = 4 * 1024 * 1024;
/// Limit on the data that is stored in the commit itself. It is small, because every reader of the catalog downloads
/// it.
const INLINE_LEN_MAX: usize = 128 * 1024;
/// A commit stays as long as a snapshot needs its data, and so does its catalog. Data is therefore stored in the commit
/// only if the catalog is abridged, below this size, or smaller than the data. Otherwise n snapshots would take n² bytes.
pub(crate) const SMALL_CATALOG_LEN: usize = 512;
/// How many chunks are read from the disk at once. Together they take at most 2 MiB.
const CHUNKS_PER_READ: usize = 32;
/// How much old data an upload may copy into new objects, in addition to one average chunk for each new chunk.
const REPACK_LEN: u64 = 256 * 1024;
const CHUNK_LEN_AVERAGE: u64 = 16 * 1024;
/// A version that needs more small objects than this has them merged, because a restore sends one request per object.
const SMALL_OBJECTS_MAX: usize = 16;

/// The commit, snapshot and lineage for which a set of [`KnownBlocks`] is valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Basis {
    pub(crate) tip: u64,
    pub(crate) snapshot: Option<Snapshot>,
    /// A deletion changes the lineage, so that bundles with the deleted data are not reused.
    pub(crate) lineage: Lineage,
}

/// The blocks that the next commit may refer to. They are kept after a failed upload, so that the next attempt can
/// continue that upload.
pub(crate) struct KnownBlocks {
    pub(crate) basis: Basis,
    locations: HashMap<ChunkHash, Location>,
    /// The sizes of the bundles that were written for the next commit.
    new_bundles: BTreeMap<ObjectId, u64>,
}

/// The blocks of an object that is not written yet.
#[derive(Default)]
pub(crate) struct Buffer {
    pub(crate) bytes: Vec<u8>,
    blocks: Vec<BlockRef>,
}

impl Buffer {
    pub(crate) fn add(&mut self, keys: &Keys, object: ObjectId, hash: ChunkHash, data: &[u8]) -> Location {
        let offset = self.bytes.len() as u64;
        keys.seal(&hash, data, &mut self.bytes);
        let location = Location { object, offset, len: self.bytes.len() as u64 - offset };
        self.blocks.push(BlockRef { location, hash });
        location
    }
}

impl KnownBlocks {
    pub(crate) async fn load(context: &Context, tip: &Tip, basis: Basis) -> Result<Self> {
        let index = match context.repository.read_index(tip, basis.snapshot.as_slice()).await {
            Err(error) if error.is_damage() => Index::default(), // upload everything
            index => index?,
        };
        Ok(Self::new(basis, index.pages.into_iter().chain(index.chunks)))
    }

    fn new(basis: Basis, blocks: impl Iterator<Item = BlockRef>) -> Self {
        let locations = blocks.map(|block| (block.hash, block.location)).collect();
        Self { basis, locations, new_bundles: BTreeMap::new() }
    }

    /// Adds a snapshot of `version` to `generation`. Returns the blocks for the next commit, and the blocks that are
    /// known once that commit is the tip.
    pub(crate) async fn add_snapshot(
        &mut self,
        context: &Context,
        tip: &Tip,
        generation: &mut Generation,
        version: &dyn SourceVersion,
        root: ChunkHash,
    ) -> Result<(Vec<u8>, Self)> {
        // Date the snapshot by the start of its upload, but never before an earlier snapshot.
        let time_s =
            tip.catalog.snapshots().map(|other| other.time_s).fold(context.repository.now_s(), u64::max);
        let mut seen = HashSet::new();
        let chunks: Vec<_> = version.chunks().iter().copied().filter(|hash| seen.insert(*hash)).collect();
        // Don't reuse the objects of snapshots that a move has copied, because they expire with those snapshots.
        let is_carried = |object: &ObjectId| {
            generation.objects.get(object).is_some_and(|used| used.last_commit == CARRIED)
        };
        self.locations
            .retain(|_, Location { object, .. }| !tip.missing.contains(&*object) && !is_carried(object));
        self.forget_scattered(&chunks, generation);
        let mut buffer = self.upload_chunks(context, tip, version, &chunks).await?;

        let keys = &context.repository.keys;
        let commit = tip.commit + 1;
        let is_inline = tip.may_abridge
            || format::encode(&tip.catalog).len() <= buffer.bytes.len().max(SMALL_CATALOG_LEN);
        let own = if is_inline { ObjectId::of_commit(commit) } else { ObjectId::new_bundle(commit) };
        let relocate = |block: &BlockRef| (block.hash, Location { object: own, ..block.location });
        let inline: HashMap<_, _> = buffer.blocks.iter().map(relocate).collect();
        let locate =
            |hash| BlockRef { hash, location: *inline.get(&hash).unwrap_or_else(|| &self.locations[&hash]) };
        let entries: Vec<_> = chunks.into_iter().map(locate).collect();

        // The hashes decide where a page ends, on average after 256 entries, so a change leaves most pages the same.
        let mut pages = Vec::new();
        for page in entries.split_inclusive(|entry| entry.hash[0] == 0) {
            let page = format::encode(&page);
            let hash = blake3::hash(&page).into();
            let location =
                self.locations.get(&hash).copied().unwrap_or_else(|| buffer.add(keys, own, hash, &page));
            pages.push(BlockRef { location, hash });
        }
        let table = buffer.add(keys, own, format::table_hash(&root), &format::encode(&pages));

        generation.objects.insert(own, ObjectUse { len: buffer.bytes.len() as u64, last_commit: commit });
        for object in entries.iter().chain(&pages).map(|block| block.location.object) {
            let new_bundle = || ObjectUse { len: self.new_bundles[&object], last_commit: commit };
            generation.objects.entry(object).or_insert_with(new_bundle).last_commit = commit;
        }
        if !is_inline {
            context.put_bundle(tip, own, std::mem::take(&mut buffer.bytes)).await?;
        }
        let snapshot = Snapshot { commit, time_s, len: version.head().len, root, table, is_pinned: false };
        generation.snapshots.push(snapshot);
        let basis = Basis { tip: commit, snapshot: Some(snapshot), ..self.basis };
        Ok((buffer.bytes, Self::new(basis, entries.into_iter().chain(pages))))
    }

    /// Writes the unknown chunks in bundles, and returns a remainder that fits into the commit.
    async fn upload_chunks(
        &mut self,
        context: &Context,
        tip: &Tip,
        version: &dyn SourceVersion,
        chunks: &[ChunkHash],
    ) -> Result<Buffer> {
        let unknown: Vec<_> =
            chunks.iter().copied().filter(|hash| !self.locations.contains_key(hash)).collect();
        let commit = ObjectId::of_commit(tip.commit + 1);
        let mut buffer = Buffer::default();
        let mut permit = None;
        let mut batches = unknown.chunks(CHUNKS_PER_READ).peekable();
        while let Some(batch) = batches.next() {
            if permit.is_none() && unknown.len() > CHUNKS_PER_READ {
                permit = context.bundle_permits.acquire().await.ok();
            }
            for (data, hash) in version.read(batch).await?.iter().zip(batch) {
                buffer.add(&context.repository.keys, commit, *hash, data);
            }

            let len_max = if batches.peek().is_some() { BUNDLE_LEN } else { INLINE_LEN_MAX };
            if buffer.bytes.len() > len_max {
                let Buffer { bytes, blocks } = std::mem::take(&mut buffer);
                let object = ObjectId::new_bundle(commit.commit);
                self.new_bundles.insert(object, context.put_bundle(tip, object, bytes).await?);
                self.locations
                    .extend(blocks.iter().map(|block| (block.hash, Location { object, ..block.location })));
                permit = None;
            }
        }
        Ok(buffer)
    }

    /// Forgets some chunks of mostly unused or small objects, so that they are uploaded again and those objects expire.
    fn forget_scattered(&mut self, chunks: &[ChunkHash], generation: &Generation) {
        let mut budget = REPACK_LEN;
        let mut used = BTreeMap::<ObjectId, (u64, Vec<ChunkHash>)>::new();
        for hash in chunks {
            if let Some(location) = self.locations.get(hash) {
                let (len, hashes) = used.entry(location.object).or_default();
                *len += location.len;
                hashes.push(*hash);
            } else {
                budget += CHUNK_LEN_AVERAGE;
            }
        }

        let is_small = |len: u64| len < REPACK_LEN / 2;
        let has_many_small = used.values().filter(|(len, _)| is_small(*len)).count() > SMALL_OBJECTS_MAX;
        used.retain(|object, (used_len, _)| {
            generation.objects.get(object).is_some_and(|whole| {
                (!is_small(whole.len) && *used_len < whole.len / 2) || (has_many_small && is_small(*used_len))
            })
        });
        let mut scattered: Vec<_> = used.into_values().collect();
        scattered.sort_unstable();
        for hash in scattered.iter().flat_map(|(_, hashes)| hashes) {
            let Some(left) = budget.checked_sub(self.locations[hash].len) else { break };
            budget = left;
            self.locations.remove(hash);
        }
    }
}
