//! Runs one world: creates states, injects faults under load, repairs the faults, and reads every state.

use super::membership::STEP;
use super::world::{RETENTION, World};
use super::{clients, faults, history};
use crate::rng::Rng;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

/// The result of one run.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) violations: Vec<String>,
    pub(super) acknowledged: usize,
    /// The number of random draws, which differs between runs that took different courses.
    pub(super) draws: u64,
}

impl World {
    pub(super) fn run(seed: u64, is_traced: bool) -> Outcome {
        Self::run_script(Rng::new(seed), is_traced, async |world| {
            world.machines().history = (seed >= history::FIRST_SEED).then_some(RETENTION);
            world.run_phases().await;
        })
    }

    pub(super) fn run_script(rng: Rng, is_traced: bool, script: impl AsyncFnOnce(&Arc<Self>)) -> Outcome {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("a runtime").block_on(async {
            let world = Self::new(rng, is_traced);
            script(&world).await;
            let processes: Vec<_> =
                world.machines().all.iter_mut().map(|machine| machine.process.take()).collect();
            drop(processes);
            let ledger = world.ledger.locked();
            Outcome {
                violations: ledger.violations.clone(),
                acknowledged: ledger.acknowledged,
                draws: world.rng.draws(),
            }
        })
    }

    /// Starts all nodes and writes the first states. The membership is updated until the result is dropped.
    pub(super) async fn boot(self: &Arc<Self>) -> AbortOnDropHandle<()> {
        let world = self.clone();
        let membership = AbortOnDropHandle::new(tokio::spawn(async move {
            let mut announced = world.summarize_views();
            loop {
                // The step may renew a lease that has just lapsed.
                let before = world.summarize_views();
                world.machines().step_membership();
                let after = world.summarize_views();
                if before != announced || after != announced {
                    world.changes.notify_waiters();
                }
                announced = after;
                sleep(STEP).await;
            }
        }));
        self.start_all();
        sleep(Duration::from_secs(2)).await;
        clients::populate(self).await;
        membership
    }

    async fn run_phases(self: &Arc<Self>) {
        let _membership = self.boot().await;

        let mut workers: JoinSet<_> = (0..2).map(|_| clients::work(self.clone())).collect();
        workers.spawn(clients::operate(self.clone()));
        faults::inject(self).await;
        workers.shutdown().await;
        self.ledger.locked().abandon_resets();

        faults::repair(self).await;
        clients::read_all(self).await;
        history::check_erasure(self);
    }
}
