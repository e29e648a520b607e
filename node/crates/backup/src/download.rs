//! Reads snapshots, to restore or to verify them.

use crate::catalog::Snapshot;
use crate::error::{BackupError, Result};
use crate::format::{self, BlockRef};
use crate::repository::{Repository, Tip};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use proto::wire::StateId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Limit on concurrent requests for one state. Each reads at most one bundle.
const READS_MAX: usize = 4;
/// Limit on attempts to verify a state. An attempt can fail because a running cluster may drop snapshots while they are
/// verified.
const VERIFY_ATTEMPTS: usize = 5;

/// A block with its data.
type ReadBlock = (BlockRef, Vec<u8>);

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

impl Repository {
    /// Reads and authenticates all data of all snapshots of a state, except those that remain for another cluster.
    pub async fn verify(&self, id: StateId) -> Result<Verified> {
        self.open().await?;
        let (mut intact, mut attempts) = (BTreeSet::new(), 1);
        let mut tip = self.read_tip(id).await?;
        loop {
            let (catalog, claims) = (&tip.catalog, self.claims());
            let needed = (0..catalog.generations.len()).filter(|index| {
                !catalog.is_obsolete(*index, &claims)
                    && !claims.disowns(catalog.generations[*index].label.writer)
            });
            let snapshots: Vec<_> =
                needed.flat_map(|index| catalog.generations[index].snapshots.iter().copied()).collect();
            let verified = match tip.damage.take() {
                Some(damage) => Err(damage),
                None => self.verify_snapshots(&tip, &snapshots, &mut intact).await,
            };
            let Err(error) = verified else {
                let bytes = intact.iter().map(|chunk| chunk.location.len).sum();
                return Ok(Verified { snapshots: snapshots.len(), bytes });
            };

            let failed = std::mem::replace(&mut tip, self.read_tip(id).await?);
            if failed.commit == tip.commit || attempts == VERIFY_ATTEMPTS {
                return Err(error);
            }
            attempts += 1;
        }
    }

    /// Verifies the chunks of `snapshots`, except those that are known to be `intact`.
    pub(crate) async fn verify_snapshots(
        &self,
        tip: &Tip,
        snapshots: &[Snapshot],
        intact: &mut BTreeSet<BlockRef>,
    ) -> Result<()> {
        let mut unread = &self.read_index(tip, snapshots).await?.chunks - intact;
        let mut batches = self.read_blocks(tip, &unread);
        while let Some(batch) = batches.try_next().await? {
            for data in batch {
                let chunk = unread.pop_first().expect("one block for each reference");
                if blake3::hash(&data) != chunk.hash {
                    return Err(BackupError::Damaged(chunk.location.object.name_in(&tip.folder)));
                }
                intact.insert(chunk);
            }
        }
        Ok(())
    }

    /// Reads a snapshot's index, and one chunk of each of its objects.
    pub(crate) async fn sample_snapshot(&self, tip: &Tip, snapshot: Snapshot) -> Result<()> {
        let groups = group_by_object(&self.read_index(tip, &[snapshot]).await?.chunks);
        let pick =
            |group: Vec<BlockRef>| group[usize::from(u16::from_le_bytes(format::random())) % group.len()];
        self.read_blocks(tip, &groups.into_iter().map(pick).collect()).try_for_each(async |_| Ok(())).await
    }

    pub(crate) async fn read_index(&self, tip: &Tip, snapshots: &[Snapshot]) -> Result<Index> {
        let tables = snapshots.iter().map(Snapshot::table_block).collect();
        let pages = self.read_entries(tip, &tables).await?;
        Ok(Index { chunks: self.read_entries(tip, &pages).await?, pages })
    }

    async fn read_entries(&self, tip: &Tip, lists: &BTreeSet<BlockRef>) -> Result<BTreeSet<BlockRef>> {
        let mut entries = BTreeSet::new();
        let mut batches = self.read_blocks(tip, lists);
        while let Some(batch) = batches.try_next().await? {
            for list in batch {
                entries.extend(format::decode::<Vec<BlockRef>>(&list).ok_or(BackupError::LaterFormat)?);
            }
        }
        Ok(entries)
    }

    /// Reads blocks in order, with one request for each object.
    pub(crate) fn read_blocks<'a>(
        &'a self,
        tip: &'a Tip,
        blocks: &BTreeSet<BlockRef>,
    ) -> BoxStream<'a, Result<Vec<Vec<u8>>>> {
        let reads = stream::iter(group_by_object(blocks)).map(|blocks| self.read_object(tip, blocks));
        reads.buffered(READS_MAX).boxed()
    }

    /// Like [`Self::read_blocks`], but leaves out the blocks of missing and damaged objects.
    pub(crate) fn read_intact_blocks<'a>(
        &'a self,
        tip: &'a Tip,
        blocks: &BTreeSet<BlockRef>,
    ) -> BoxStream<'a, Result<Vec<ReadBlock>>> {
        let batches = self.read_blocks(tip, blocks).zip(stream::iter(group_by_object(blocks)));
        let intact = batches.map(|(batch, blocks)| match batch {
            Err(error) if error.is_damage() => Ok(Vec::new()),
            batch => Ok(blocks.into_iter().zip(batch?).collect()),
        });
        intact.boxed()
    }

    async fn read_object(&self, tip: &Tip, blocks: Vec<BlockRef>) -> Result<Vec<Vec<u8>>> {
        let (first, last) = (blocks[0].location, blocks[blocks.len() - 1].location);
        let name = first.object.name_in(&tip.folder);
        let (start, bytes) = match tip.cached.as_ref().filter(|(object, _)| *object == first.object) {
            Some((_, bytes)) => (0, bytes.clone()),
            None => (first.offset, self.bucket.get(&name, Some(first.offset..last.offset + last.len)).await?),
        };
        let open = |BlockRef { location, hash }| {
            let start = (location.offset - start) as usize;
            self.keys.open(&hash, bytes.get(start..start + location.len as usize)?)
        };
        blocks.into_iter().map(open).collect::<Option<_>>().ok_or(BackupError::Damaged(name))
    }
}

fn group_by_object(blocks: &BTreeSet<BlockRef>) -> Vec<Vec<BlockRef>> {
    let blocks: Vec<_> = blocks.iter().copied().collect();
    blocks.chunk_by(|one, other| one.location.object == other.location.object).map(<[_]>::to_vec).collect()
}
