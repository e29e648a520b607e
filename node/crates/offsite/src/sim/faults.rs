//! What can happen to the production cluster. Each fault strikes right after writes, whatever the backup's lag.

use super::checker::{CALLERS, Checked, Checker, FOREIGN, Invariant, ensure};
use super::site::{self, NODES, Site, Visit, id_of, pass};
use crate::{RestoreOutcome, RestoreRequest};
use ringway_backup::test_util::{MemoryBucket, SeededRng};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    LostDisks,
    StaleSurvivor,
    OldDisks,
    SecondCluster,
    DamagedObject,
}

pub(super) const FAULTS: [Fault; 5] =
    [Fault::LostDisks, Fault::StaleSurvivor, Fault::OldDisks, Fault::SecondCluster, Fault::DamagedObject];

pub(super) struct Run {
    rng: SeededRng,
    bucket: Arc<MemoryBucket>,
    production: Site,
    checker: Checker,
    last_number: u64,
}

impl Run {
    /// Runs `count` of the `faults`, and then a last disaster without any lag.
    pub(super) async fn seeded(seed: u64, faults: &[Fault], count: usize) -> Checked {
        let bucket = MemoryBucket::new();
        let (production, checker) = (Site::new(&bucket, seed), Checker::new(&bucket));
        let mut run = Self { rng: SeededRng::new(!seed), bucket, production, checker, last_number: 0 };
        run.production.start(NODES).await;
        run.visit_all(true).await?;
        run.settle().await?;

        for _ in 0..count {
            run.work().await?;
            let fault = faults[run.rng.below(faults.len())];
            println!("seed {seed}: {fault:?}");
            match fault {
                Fault::LostDisks => run.lose_disks().await,
                Fault::StaleSurvivor => run.leave_stale_survivor().await,
                Fault::OldDisks => run.return_to_old_disks().await,
                Fault::SecondCluster => run.start_second_cluster().await,
                Fault::DamagedObject => run.damage_object().await,
            }?;
        }
        run.settle().await?;
        let before = run.visit_all(false).await?;
        run.production.replace().await;
        let after = run.visit_all(false).await?;
        ensure(before == after && !after.contains(&None), Invariant::Recovers, || {
            format!("{before:?} is {after:?}")
        })
    }

    /// Reads, writes and deletes, with or without faults of the store.
    async fn work(&mut self) -> Checked {
        self.disturb_store();
        for _ in 0..4 {
            let caller = self.rng.below(CALLERS.into()) as u8;
            if self.rng.below(5) == 0 {
                let deleted = site::delete(self.production.node(self.rng.below(3)), caller).await;
                self.checker.record_deletion(caller, self.last_number, deleted.is_ok());
            } else {
                self.visit(caller, true).await?;
            }
            tokio::time::sleep(self.rng.duration(Duration::from_secs(4))).await;
        }
        if self.rng.below(2) == 0 {
            self.settle().await?;
            self.visit(0, true).await?;
        }
        Ok(())
    }

    fn disturb_store(&mut self) {
        let (choice, mut network) = (self.rng.below(4), self.production.network());
        (network.is_down, network.is_faulty) = (choice == 0, choice == 1);
    }

    fn repair_store(&self) {
        let mut network = self.production.network();
        (network.is_down, network.is_faulty) = (false, false);
    }

    async fn settle(&mut self) -> Checked {
        self.repair_store();
        let is_uploaded = self.production.wait_for_uploads().await;
        self.checker.record_no_lag();
        ensure(is_uploaded, Invariant::Recovers, || "the lag stays".to_owned())
    }

    /// Returns what the caller has read, unless the visit was refused.
    async fn visit(&mut self, caller: u8, writes: bool) -> Result<Option<Option<u64>>, (Invariant, String)> {
        let newest = self.checker.newest_in_backup(caller).await;
        let Ok(mut visit) = Visit::begin(self.production.node(self.rng.below(3)), caller).await else {
            return Ok(None);
        };
        let read = visit.read();
        self.checker.check_read(caller, read, newest)?;
        self.checker.record_write(caller, visit.root(), read.unwrap_or(0), false);
        self.last_number += 1;
        if writes {
            let is_acknowledged = visit.write(self.last_number).await.is_ok();
            self.checker.record_write(caller, visit.root(), self.last_number, is_acknowledged);
        }
        Ok(Some(read))
    }

    async fn visit_all(&mut self, writes: bool) -> Result<Vec<Option<Option<u64>>>, (Invariant, String)> {
        let mut reads = Vec::new();
        for caller in 0..CALLERS {
            reads.push(self.visit(caller, writes).await?);
        }
        Ok(reads)
    }

    /// Starts the nodes after a loss. Callers come at once, or after an operator's restore.
    async fn restart(&mut self, names: &str) -> Checked {
        self.checker.record_loss_of_disks().await;
        self.production.start(names).await;
        if self.rng.below(3) == 0 {
            for caller in 0..CALLERS {
                self.restore(caller).await?;
            }
        }
        self.visit_all(false).await.map(drop)
    }

    async fn restore(&mut self, caller: u8) -> Checked {
        let newest = self.checker.newest_in_backup(caller).await;
        let node = self.production.node(self.rng.below(3));
        let outcome = site::restore(node, caller, RestoreRequest::default()).await;
        if let Ok(RestoreOutcome::Present | RestoreOutcome::Restored { fallback: None, .. }) = outcome
            && let Ok(visit) = Visit::begin(node, caller).await
        {
            let describe =
                || format!("after {outcome:?}, caller {caller} has {:?}, not {newest:?}", visit.read());
            ensure(visit.read() >= newest, Invariant::SuccessIsTrue, describe)?;
        }
        Ok(())
    }

    async fn lose_disks(&mut self) -> Checked {
        self.production.kill(NODES).await;
        self.production.cluster.wipe(NODES);
        self.disturb_store();
        self.restart(NODES).await
    }

    /// One node is down while the others go on, and lose their disks.
    async fn leave_stale_survivor(&mut self) -> Checked {
        self.production.kill("c").await;
        self.work().await?;
        self.production.kill("ab").await;
        self.production.cluster.wipe("ab");
        self.disturb_store();
        self.restart(NODES).await
    }

    /// All disks return to an earlier copy. Without the store, nothing could reveal that.
    async fn return_to_old_disks(&mut self) -> Checked {
        let copy = self.production.cluster.copy_disks();
        self.work().await?;
        self.production.kill(NODES).await;
        self.production.cluster.replace_disks(&copy, NODES);
        self.repair_store();
        self.restart(NODES).await
    }

    /// Another cluster starts with the same settings, and changes everything. Production may be cut off meanwhile.
    async fn start_second_cluster(&mut self) -> Checked {
        self.settle().await?;
        let (expected, defaults) = (self.backed_up().await, self.checker.defaults_in_backup().await);
        self.production.network().is_down = self.rng.below(2) == 0;
        let mut staging = Site::new(&self.bucket, self.rng.next_u64());
        staging.start("s").await;
        for caller in 0..CALLERS {
            let _ = site::restore(staging.node(0), caller, RestoreRequest::default()).await;
            pass(self.rng.below(15) as u64).await;
            if self.rng.below(2) == 0 {
                let _ = site::delete(staging.node(0), caller).await;
            } else if let Ok(mut visit) = Visit::begin(staging.node(0), caller).await {
                let _ = visit.write(FOREIGN + self.last_number).await;
            }
        }
        pass(40).await;
        if self.production.network().is_down {
            // The cluster is alive although each of its nodes restarts, in turn or at once.
            for names in [&[][..], &["a", "b", "c"], &[NODES]][self.rng.below(3)] {
                self.production.kill(names).await;
                self.production.start(names).await;
                pass(5).await;
            }
        }
        let remaining = self.backed_up().await;
        ensure(remaining == expected, Invariant::SparesLivingCluster, || {
            format!("{expected:?} is {remaining:?}")
        })?;

        // One poll must be enough, because production may be destroyed right after it.
        self.repair_store();
        pass(5).await;
        staging.kill("s").await;
        let found = self.checker.defaults_in_backup().await;
        ensure(found == defaults, Invariant::SparesLivingCluster, || format!("{found:?} hides {defaults:?}"))
    }

    async fn backed_up(&self) -> Vec<Option<u64>> {
        let mut numbers = Vec::new();
        for caller in 0..CALLERS {
            numbers.push(self.checker.newest_in_backup(caller).await);
        }
        numbers
    }

    /// An object is removed or has a flipped bit. Verification must not pass before the backup has healed.
    async fn damage_object(&mut self) -> Checked {
        self.settle().await?;
        let current = self.visit_all(false).await?;
        {
            let mut objects = self.bucket.objects.locked();
            let name = objects.keys().nth(self.rng.below(objects.len())).expect("an object").clone();
            let (data, time_s) = objects.remove(&name).expect("listed");
            let mut data = data.to_vec();
            if !data.is_empty() && self.rng.below(2) == 0 {
                let position = self.rng.below(data.len());
                data[position] ^= 1;
                objects.insert(name, (data.into(), time_s));
            }
        }

        for _ in 0..20 {
            if self.verify().await {
                let (found, current) =
                    (self.checker.defaults_in_backup().await, current.into_iter().map(Option::flatten));
                let mut is_whole = found.iter().copied().eq(current);
                for caller in 0..CALLERS {
                    is_whole &= self.bucket.repository().verify(id_of(caller)).await.is_ok();
                }
                ensure(is_whole, Invariant::SuccessIsTrue, || format!("verified, with {found:?}"))?;
                pass(70).await; // until a node has looked at the claims again
                return Ok(());
            }
            pass(5).await;
        }
        Err((Invariant::Recovers, "the backup does not heal".to_owned()))
    }

    async fn verify(&mut self) -> bool {
        let node = self.production.node(self.rng.below(3));
        let Ok(listing) = node.list(true).await else { return false };
        let mut is_intact = listing.problems.is_empty();
        for row in &listing.states {
            is_intact &= node.verify(row.id.parse().expect("an id")).await.is_ok();
        }
        is_intact
    }
}
