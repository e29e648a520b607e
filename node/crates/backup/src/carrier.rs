//! Copies the snapshots of a move's source to its target, because the move deletes the source with its snapshots.

use crate::bundler::{BUNDLE_LEN, Buffer};
use crate::catalog::{CARRIED, Generation, ObjectUse, Snapshot};
use crate::error::{BackupError, Result};
use crate::format::{self, BlockRef, ObjectId};
use crate::repository::Tip;
use crate::writer::Context;
use futures_util::TryStreamExt;
use proto::wire::{ChunkHash, MoveMark};
use std::collections::{BTreeMap, BTreeSet};

/// Tables or pages, each with its entries.
type Lists = BTreeMap<BlockRef, Vec<BlockRef>>;

/// Writes bundles for the commit that follows `tip`.
struct Carrier<'a> {
    context: &'a Context,
    tip: &'a Tip,
    generation: &'a mut Generation,
    bundle: ObjectId,
    buffer: Buffer,
    /// The source's blocks, each with its copy.
    copies: BTreeMap<BlockRef, BlockRef>,
}

/// Adds the source's intact snapshots to `generation`. Damage in the source must not stop the target's backup.
pub(crate) async fn carry(
    context: &Context,
    tip: &Tip,
    generation: &mut Generation,
    mark: MoveMark,
) -> Result<()> {
    let source = context.repository.read_tip(mark.source).await?;
    if let Some(error) = &source.damage {
        tracing::warn!(state = %tip.catalog.id, %error, "can't keep the last snapshots of a moved state");
    }
    // A later history means that the source was deleted and is used again. The new data is not the target's.
    let [.., history] = mark.histories;
    let is_source = |found: &Generation| found.has_any_of(mark.histories) && found.version.history <= history;
    let Some(index) = source.catalog.find_latest(is_source) else { return Ok(()) };
    let mut snapshots = source.catalog.generations[index].snapshots.clone();
    snapshots.retain(|snapshot| {
        !generation.snapshots.iter().any(|own| (own.time_s, own.root) == (snapshot.time_s, snapshot.root))
    });

    let _permit = context.bundle_permits.acquire().await;
    let bundle = ObjectId::new_bundle(tip.commit + 1);
    let mut carrier =
        Carrier { context, tip, generation, bundle, buffer: Buffer::default(), copies: BTreeMap::new() };
    let carried = carrier.copy_snapshots(&source, &snapshots).await?;
    if carried.len() < snapshots.len() {
        let count = snapshots.len() - carried.len();
        tracing::warn!(state = %tip.catalog.id, count, "can't keep the damaged snapshots of a moved state");
    }
    generation.add_carried(carried);
    Ok(())
}

impl Carrier<'_> {
    async fn copy_snapshots(&mut self, source: &Tip, snapshots: &[Snapshot]) -> Result<Vec<Snapshot>> {
        let tables = self.read_lists(source, &snapshots.iter().map(Snapshot::table_block).collect()).await?;
        let pages = self.read_lists(source, &entries_of(&tables)).await?;
        let context = self.context;
        let mut batches = context.repository.read_intact_blocks(source, &entries_of(&pages));
        while let Some(batch) = batches.try_next().await? {
            for (chunk, data) in batch {
                self.add(chunk, chunk.hash, &data).await?;
            }
        }

        for (page, chunks) in pages {
            if let Some(data) = self.translate(&chunks) {
                self.add(page, blake3::hash(&data).into(), &data).await?;
            }
        }
        for (table, pages) in tables {
            if let Some(data) = self.translate(&pages) {
                self.add(table, table.hash, &data).await?;
            }
        }
        self.flush().await?;

        let copy_of = |snapshot: &Snapshot| {
            let table = self.copies.get(&snapshot.table_block())?.location;
            Some(Snapshot { commit: CARRIED, table, ..*snapshot })
        };
        Ok(snapshots.iter().filter_map(copy_of).collect())
    }

    async fn read_lists(&self, source: &Tip, blocks: &BTreeSet<BlockRef>) -> Result<Lists> {
        let read = self.context.repository.read_intact_blocks(source, blocks).try_concat().await?;
        let decode = |(block, data): (BlockRef, Vec<u8>)| Some((block, format::decode(&data)?));
        read.into_iter().map(decode).collect::<Option<_>>().ok_or(BackupError::LaterFormat)
    }

    /// Encodes a table or page that refers to the copies of `entries`. Returns `None` if an entry has no copy.
    fn translate(&self, entries: &[BlockRef]) -> Option<Vec<u8>> {
        let copies: Option<Vec<_>> = entries.iter().map(|entry| self.copies.get(entry)).collect();
        Some(format::encode(&copies?))
    }

    async fn add(&mut self, original: BlockRef, hash: ChunkHash, data: &[u8]) -> Result<()> {
        let location = self.buffer.add(&self.context.repository.keys, self.bundle, hash, data);
        self.copies.insert(original, BlockRef { location, hash });
        if self.buffer.bytes.len() > BUNDLE_LEN { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<()> {
        let bytes = std::mem::take(&mut self.buffer).bytes;
        if !bytes.is_empty() {
            let len = self.context.put_bundle(self.tip, self.bundle, bytes).await?;
            self.generation.objects.insert(self.bundle, ObjectUse { len, last_commit: CARRIED });
            self.bundle = ObjectId::new_bundle(self.bundle.commit);
        }
        Ok(())
    }
}

fn entries_of(lists: &Lists) -> BTreeSet<BlockRef> {
    lists.values().flatten().copied().collect()
}
