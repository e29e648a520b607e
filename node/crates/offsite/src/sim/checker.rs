//! Remembers what the production cluster has written and deleted, and checks what it reads.

use super::site::id_of;
use proto::wire::ChunkHash;
use ringway_backup::test_util::MemoryBucket;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) const CALLERS: u8 = 3;
/// The second cluster writes numbers from here on.
pub(super) const FOREIGN: u64 = 1_000_000;

/// The crate's invariants, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Invariant {
    ReadsNewest,
    SparesLivingCluster,
    StaysDeleted,
    SuccessIsTrue,
    /// Without faults, calls and uploads succeed.
    Recovers,
}

pub(super) type Checked = Result<(), (Invariant, String)>;

pub(super) struct Checker {
    bucket: Arc<MemoryBucket>,
    ledgers: BTreeMap<u8, Ledger>,
}

/// One caller's state. Its numbers ascend.
#[derive(Default)]
struct Ledger {
    /// The number of each version. An empty one has 0.
    numbers: BTreeMap<ChunkHash, u64>,
    /// The numbers that a caller must not fall behind, if the backup has them.
    binding: BTreeSet<u64>,
    /// The numbers up to this one are deleted.
    deleted: u64,
    /// The numbers up to this one were deleted before a moment without lag.
    erased: u64,
}

pub(super) fn ensure(holds: bool, invariant: Invariant, describe: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err((invariant, describe())) }
}

impl Checker {
    pub(super) fn new(bucket: &Arc<MemoryBucket>) -> Self {
        Self {
            bucket: bucket.clone(),
            ledgers: (0..CALLERS).map(|caller| (caller, Ledger::default())).collect(),
        }
    }

    fn ledger(&mut self, caller: u8) -> &mut Ledger {
        self.ledgers.get_mut(&caller).expect("a caller")
    }

    pub(super) fn record_write(
        &mut self,
        caller: u8,
        root: Option<ChunkHash>,
        number: u64,
        is_acknowledged: bool,
    ) {
        let ledger = self.ledger(caller);
        if let Some(root) = root {
            ledger.numbers.entry(root).or_insert(number);
        }
        ledger.binding.extend(is_acknowledged.then_some(number));
    }

    /// A deletion that has failed may still take effect, but need not.
    pub(super) fn record_deletion(&mut self, caller: u8, last_number: u64, is_acknowledged: bool) {
        let ledger = self.ledger(caller);
        ledger.binding.clear();
        if is_acknowledged {
            ledger.deleted = last_number;
        }
    }

    pub(super) fn record_no_lag(&mut self) {
        self.ledgers.values_mut().for_each(|ledger| ledger.erased = ledger.deleted);
    }

    /// Gives up the changes that the backup lacks now. A late request may still deliver some.
    pub(super) async fn record_loss_of_disks(&mut self) {
        for caller in 0..CALLERS {
            let newest = self.newest_in_backup(caller).await;
            let ledger = self.ledger(caller);
            ledger.binding.retain(|number| Some(*number) <= newest);
            ledger.deleted = ledger.erased;
        }
    }

    /// Returns production's highest number in any generation, whichever is the default.
    pub(super) async fn newest_in_backup(&self, caller: u8) -> Option<u64> {
        let lookup = self.bucket.repository().look_up(id_of(caller)).await.expect("no fault");
        let last_roots =
            (1..100).filter_map(|generation| Some(lookup.select(Some(generation), None).ok()?.root()));
        let Ledger { numbers, binding, .. } = &self.ledgers[&caller];
        last_roots.filter_map(|root| binding.get(numbers.get(&root)?).copied()).max()
    }

    /// Returns the number that each caller would read in a new cluster. [`FOREIGN`] stands for any unknown one.
    pub(super) async fn defaults_in_backup(&self) -> Vec<Option<u64>> {
        let mut defaults = Vec::new();
        for (caller, Ledger { numbers, .. }) in &self.ledgers {
            let lookup = self.bucket.repository().look_up(id_of(*caller)).await.expect("no fault");
            let selection = lookup.select(None, None).ok();
            let number =
                selection.map(|selection| numbers.get(&selection.root()).copied().unwrap_or(FOREIGN));
            defaults.push(number.filter(|number| *number > 0));
        }
        defaults
    }

    /// Checks a number that production has read, given what the backup had before.
    pub(super) fn check_read(&self, caller: u8, read: Option<u64>, newest: Option<u64>) -> Checked {
        let describe = || format!("caller {caller} reads {read:?}, and the backup has {newest:?}");
        ensure(read < Some(FOREIGN), Invariant::SparesLivingCluster, describe)?;
        ensure(
            read.is_none_or(|read| read > self.ledgers[&caller].deleted),
            Invariant::StaysDeleted,
            describe,
        )?;
        ensure(read >= newest, Invariant::ReadsNewest, describe)
    }
}
