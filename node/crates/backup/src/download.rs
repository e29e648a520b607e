//! Reads snapshots, to restore or to verify them.

use crate::catalog::{Catalog, Snapshot};
use crate::error::{BackupError, Result};
use crate::format::{self, BlockRef};
use crate::repository::Repository;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use proto::wire::{ChunkHash, RestoreMark, StateHead, StateId, StateLabel, StateVersion};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Limit on concurrent requests for one state. Each reads at most one bundle.
const READS_MAX: usize = 4;
/// Limit on attempts to verify a state. An attempt can fail because a running cluster may drop snapshots while they are
/// verified.
const VERIFY_ATTEMPTS: usize = 5;

/// A block with its data.
type ReadBlock = (BlockRef, Vec<u8>);

/// The snapshot that a restore has chosen.
pub struct Selection {
    pub label: StateLabel,
    folder: String,
    catalog: Catalog,
    generation: usize,
    snapshot: Snapshot,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Verified {
    pub snapshots: usize,
    /// The size of the chunks that were read.
    pub bytes: u64,
}

/// The blocks that tables refer to.
#[derive(Default)]
pub(crate) struct Index {
    pub(crate) pages: BTreeSet<BlockRef>,
    pub(crate) chunks: BTreeSet<BlockRef>,
}

impl Selection {
    pub fn root(&self) -> ChunkHash {
        self.snapshot.root
    }

    pub fn len(&self) -> u64 {
        self.snapshot.len
    }

    pub fn time_s(&self) -> u64 {
        self.snapshot.time_s
    }

    /// Returns the mark for a restore that replaces the version `after`.
    pub fn restore_mark(&self, after: StateVersion) -> RestoreMark {
        let from = self.catalog.generations[self.generation].lineage_id;
        RestoreMark { from, generation: self.generation.try_into().ok(), after }
    }

    /// Returns whether a cluster with this head has written the snapshot, or has restored its generation.
    pub fn is_continued_by(&self, head: &StateHead) -> bool {
        let is_behind = self.catalog.find_own(head) == Some(self.generation)
            && self.catalog.generations[self.generation].version > head.version;
        !is_behind && self.catalog.is_continued_by(self.generation, head)
    }
}

impl Repository {
    /// Chooses the last snapshot up to `at_s`. Generations are numbered from 1; the default is the main one.
    pub async fn select(
        &self,
        id: StateId,
        generation: Option<usize>,
        at_s: Option<u64>,
    ) -> Result<Selection> {
        let tip = self.read_tip(id).await?;
        let index = generation.map_or(tip.catalog.main, |number| number.wrapping_sub(1));
        let generation = tip.catalog.generations.get(index);
        let generation =
            generation.filter(|found| !found.snapshots.is_empty()).ok_or(BackupError::NoSuchState)?;
        let snapshot =
            generation.snapshots.iter().rfind(|snapshot| at_s.is_none_or(|at_s| snapshot.time_s <= at_s));
        let snapshot = *snapshot.ok_or(BackupError::NoSnapshot)?;
        let label = serde_json::from_str(&generation.label).map_err(|_| BackupError::LaterFormat)?;
        Ok(Selection { label, folder: tip.folder, catalog: tip.catalog, generation: index, snapshot })
    }

    /// Returns the snapshot's chunks, in batches of a few megabytes.
    pub async fn download<'a>(
        &'a self,
        selection: &'a Selection,
    ) -> Result<BoxStream<'a, Result<Vec<Vec<u8>>>>> {
        let index = self.read_index(&selection.folder, &[selection.snapshot]).await?;
        Ok(self.read_blocks(&selection.folder, &index.chunks))
    }

    /// Reads and authenticates all data of all snapshots of a state.
    pub async fn verify(&self, id: StateId) -> Result<Verified> {
        let mut tip = self.read_tip(id).await?;
        let mut intact = BTreeSet::new();
        let mut attempts = 1;
        while let Err(error) = self.verify_catalog(&tip.folder, &tip.catalog, &mut intact).await {
            let failed = std::mem::replace(&mut tip, self.read_tip(id).await?);
            if failed.commit == tip.commit || attempts == VERIFY_ATTEMPTS {
                return Err(error);
            }
            attempts += 1;
        }
        let bytes = intact.iter().map(|chunk| chunk.location.len).sum();
        Ok(Verified { snapshots: tip.catalog.snapshots().count(), bytes })
    }

    async fn verify_catalog(
        &self,
        folder: &str,
        catalog: &Catalog,
        intact: &mut BTreeSet<BlockRef>,
    ) -> Result<()> {
        let snapshots: Vec<_> = catalog.snapshots().copied().collect();
        let mut unread = &self.read_index(folder, &snapshots).await?.chunks - intact;
        let mut batches = self.read_blocks(folder, &unread);
        while let Some(batch) = batches.try_next().await? {
            for data in batch {
                let chunk = unread.pop_first().expect("one block for each reference");
                if blake3::hash(&data) != chunk.hash {
                    return Err(BackupError::Damaged(chunk.location.object.name_in(folder)));
                }
                intact.insert(chunk);
            }
        }
        Ok(())
    }

    pub(crate) async fn read_index(&self, folder: &str, snapshots: &[Snapshot]) -> Result<Index> {
        let tables = snapshots.iter().map(Snapshot::table_block).collect();
        let pages = self.read_entries(folder, &tables).await?;
        Ok(Index { chunks: self.read_entries(folder, &pages).await?, pages })
    }

    async fn read_entries(&self, folder: &str, lists: &BTreeSet<BlockRef>) -> Result<BTreeSet<BlockRef>> {
        let mut entries = BTreeSet::new();
        let mut batches = self.read_blocks(folder, lists);
        while let Some(batch) = batches.try_next().await? {
            for list in batch {
                entries.extend(format::decode::<Vec<BlockRef>>(&list).ok_or(BackupError::LaterFormat)?);
            }
        }
        Ok(entries)
    }

    /// Reads blocks in order, with one request for each object.
    fn read_blocks<'a>(
        &'a self,
        folder: &'a str,
        blocks: &BTreeSet<BlockRef>,
    ) -> BoxStream<'a, Result<Vec<Vec<u8>>>> {
        let reads = stream::iter(group_by_object(blocks)).map(|blocks| self.read_object(folder, blocks));
        reads.buffered(READS_MAX).boxed()
    }

    /// Like [`Self::read_blocks`], but leaves out the blocks of missing and damaged objects.
    pub(crate) fn read_intact_blocks<'a>(
        &'a self,
        folder: &'a str,
        blocks: &BTreeSet<BlockRef>,
    ) -> BoxStream<'a, Result<Vec<ReadBlock>>> {
        let batches = self.read_blocks(folder, blocks).zip(stream::iter(group_by_object(blocks)));
        let intact = batches.map(|(batch, blocks)| match batch {
            Err(BackupError::Missing(_) | BackupError::Damaged(_)) => Ok(Vec::new()),
            batch => Ok(blocks.into_iter().zip(batch?).collect()),
        });
        intact.boxed()
    }

    async fn read_object(&self, folder: &str, blocks: Vec<BlockRef>) -> Result<Vec<Vec<u8>>> {
        let (first, last) = (blocks[0].location, blocks[blocks.len() - 1].location);
        let name = first.object.name_in(folder);
        let bytes = self.bucket.get(&name, Some(first.offset..last.offset + last.len)).await?;
        let open = |BlockRef { location, hash }| {
            let start = (location.offset - first.offset) as usize;
            self.keys.open(&hash, bytes.get(start..start + location.len as usize)?)
        };
        blocks.into_iter().map(open).collect::<Option<_>>().ok_or(BackupError::Damaged(name))
    }
}

fn group_by_object(blocks: &BTreeSet<BlockRef>) -> Vec<Vec<BlockRef>> {
    let blocks: Vec<_> = blocks.iter().copied().collect();
    blocks.chunk_by(|one, other| one.location.object == other.location.object).map(<[_]>::to_vec).collect()
}
