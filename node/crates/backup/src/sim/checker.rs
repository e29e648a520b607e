//! Checks the crate's invariants after each change of the bucket.

use crate::catalog::Catalog;
use crate::claims::Claims;
use crate::repository::Repository;
use proto::wire::{ChunkHash, StateHead, StateId};
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Mutex;

pub(super) struct Checker {
    /// Reads the bucket without faults or delays.
    pub(super) repository: Repository,
    /// Only these states are checked.
    pub(super) ledgers: Mutex<BTreeMap<StateId, Ledger>>,
    pub(super) violation: Mutex<Option<String>>,
}

/// What has happened to one state.
#[derive(Default)]
pub(super) struct Ledger {
    /// The lineage and the chunks of each root.
    pub(super) written: BTreeMap<ChunkHash, (u64, BTreeSet<ChunkHash>)>,
    /// Each tombstone, with the roots that it erases.
    pub(super) deletions: Vec<(StateHead, Vec<ChunkHash>)>,
    /// The roots that the cluster has lost by returning to an old disk.
    pub(super) abandoned: BTreeSet<ChunkHash>,
    pub(super) is_restored: bool,
    last_catalog: Option<Catalog>,
}

impl Checker {
    pub(super) async fn check_after_change(&self, name: &str) {
        let id = self
            .ledgers
            .locked()
            .keys()
            .copied()
            .find(|id| name.starts_with(&self.repository.keys.folder(*id)));
        if let Some(id) = id
            && let Err(violation) = self.check(id).await
        {
            self.violation.locked().get_or_insert(format!("after a change of {name}: {violation}"));
        }
    }

    async fn check(&self, id: StateId) -> Result<(), Box<dyn Error + Send + Sync>> {
        let tip = self.repository.read_tip(id).await?;
        self.repository.verify(id).await?;
        if let Some(new) = tip.catalog.snapshots().find(|snapshot| snapshot.commit == tip.commit).copied() {
            let chunks = self.repository.read_index(&tip, &[new]).await?.chunks;
            if self.ledgers.locked()[&id].written[&new.root].1
                != chunks.iter().map(|chunk| chunk.hash).collect()
            {
                return Err("a snapshot has other chunks than its version".into());
            }
        }
        Ok(self.ledgers.locked().entry(id).or_default().check_successor(tip.catalog)?)
    }
}

impl Ledger {
    fn check_successor(&mut self, catalog: Catalog) -> Result<(), &'static str> {
        let current =
            (0..catalog.generations.len()).filter(|index| !catalog.is_obsolete(*index, &Claims::default()));
        let listed = current.flat_map(|index| &catalog.generations[index].snapshots);
        for (tombstone, roots) in &self.deletions {
            let own =
                catalog.generations.iter().find(|generation| generation.lineage_id == tombstone.lineage_id());
            let is_known = own.is_some_and(|generation| generation.version >= tombstone.version);
            if is_known && listed.clone().any(|snapshot| roots.contains(&snapshot.root)) {
                return Err("a deleted version is listed");
            }
        }

        let Some(before) = self.last_catalog.replace(catalog.clone()) else { return Ok(()) };
        for (index, old) in before.generations.iter().enumerate() {
            let new = catalog.generations.get(index).filter(|new| new.version >= old.version);
            let new = new.ok_or("a generation has gone backwards")?;
            if self.is_restored {
                continue;
            }
            let [old_root, new_root] = [old, new].map(|generation| Some(generation.snapshots.last()?.root));
            let is_foreign = new_root.is_some_and(|root| self.written[&root].0 != new.lineage_id);
            if is_foreign || (new.version == old.version && new_root != old_root) {
                return Err("another cluster has changed a generation");
            }
            let is_abandoned =
                |root: Option<ChunkHash>| root.is_some_and(|root| self.abandoned.contains(&root));
            if is_abandoned(old_root) && !is_abandoned(new_root) {
                return Err("an old disk has superseded a newer snapshot");
            }
            let main = &catalog.generations[catalog.main];
            let has_deleted =
                self.deletions.iter().any(|(tombstone, _)| tombstone.lineage_id() == main.lineage_id);
            if index == before.main && index != catalog.main && new_root.is_some() && !has_deleted {
                return Err("another cluster has shadowed the main generation");
            }
        }
        Ok(())
    }
}
