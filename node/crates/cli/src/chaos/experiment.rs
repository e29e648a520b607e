//! Connects the fault runner to the local cluster, the sessions and the tally.

use super::args::ChaosArgs;
use super::host_locks;
use super::load::Load;
use super::preflight;
use super::report::print_progress;
use super::saved_states;
use super::session::Session;
use super::tally::{Outcome, Tally};
use super::testbed::Testbed;
use super::web::{Site, VISITORS_PER_SESSION, Visitor};
use super::workload::Workload;
use crate::survey::Gateway;
use crate::timers::{FAULT_DELAY, FAULT_HOLD_TIME, SETTLE_TIME};
use anyhow::{Context, ensure};
use ringway_chaos::dice::SeededRng;
use ringway_chaos::nodes::{self, DrainBy, Nodes};
use ringway_chaos::runner::{self, Experiment, Timing};
use ringway_chaos::schedule::{Fault, Schedule};
use ringway_runtime::MutexExt;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Recovery may take the current round of calls and the next one, of about five requests each.
const REQUESTS_TO_RECOVER: u32 = 10;

pub(super) struct ServerExperiment<'a> {
    pub(super) args: &'a ChaosArgs,
    pub(super) gateway: &'a Gateway,
    pub(super) testbed: &'a mut Testbed,
    pub(super) load: &'a mut Load,
    /// The route with the user's calls comes first.
    pub(super) workloads: Vec<Arc<Workload>>,
    pub(super) sites: &'a [Site],
    pub(super) rng: SeededRng,
    /// When the current fault began, or was reverted.
    pub(super) since: Instant,
}

impl ServerExperiment<'_> {
    pub(super) async fn run(&mut self) -> anyhow::Result<()> {
        let names = self.testbed.names();
        let schedule = Schedule::new(self.rng.next_u64(), &self.args.faults, &names, 1, 1);
        self.testbed.settle().await?;
        for workload in self.workloads.clone() {
            print_progress(&format!("{}: opening sessions", workload.listing.path));
            for name in names.iter().cycle().take(self.args.sessions.into()) {
                self.open_session(&workload, name).await?;
            }
        }

        for site in self.sites {
            for _ in 0..u32::from(self.args.sessions) * VISITORS_PER_SESSION {
                let rng = SeededRng::new(self.rng.next_u64());
                let visitor =
                    Box::pin(Visitor::arrive(self.gateway, site, self.testbed.traffic.clone(), rng));
                self.load.add_visitor(visitor.await?, self.args.interval);
            }
        }

        let timing = Timing {
            count: Some(self.args.faults.len() * usize::from(self.args.rounds)),
            pause: self.args.pause,
            down: FAULT_HOLD_TIME,
            hold: Some(FAULT_HOLD_TIME),
            recovery_timeout: self.recovery_timeout(),
            ..Timing::default()
        };
        Box::pin(runner::run(timing, schedule, self)).await;
        self.wait_for_round_of_calls().await
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.testbed.traffic.tally.locked()
    }

    fn recovery_timeout(&self) -> Duration {
        self.gateway.connector.timeout * REQUESTS_TO_RECOVER
            + self.args.interval * VISITORS_PER_SESSION
            + SETTLE_TIME
    }

    async fn open_session(&mut self, workload: &Arc<Workload>, node: &str) -> anyhow::Result<()> {
        let origin = self.testbed.cluster.node(node)?.origin();
        let caller = self.tally().sessions.len();
        let client = Box::pin(preflight::open(self.gateway, &workload.listing, &origin, caller)).await;
        let client = client.with_context(|| format!("{}: can't open a session", workload.listing.path))?;
        let rng = SeededRng::new(self.rng.next_u64());
        self.load.add(
            Session::new(client, workload.clone(), self.testbed.traffic.clone(), rng),
            self.args.interval,
        );
        Ok(())
    }

    /// Waits until every session has made a new round of calls.
    async fn wait_for_round_of_calls(&mut self) -> anyhow::Result<()> {
        self.since = Instant::now();
        let mut rounds = self.testbed.traffic.round_ended.subscribe();
        let completed = async { while self.awaiting_service() > 0 && rounds.changed().await.is_ok() {} };
        let result = timeout(self.recovery_timeout(), completed).await;
        ensure!(result.is_ok(), "timed out waiting for all sessions to complete a round of calls");
        Ok(())
    }

    async fn check_bindings(&mut self) -> anyhow::Result<()> {
        // A restarted node may have other ports than at the start.
        let admin = self.testbed.cluster.nodes.values().next().context("the cluster has no node")?.admin();
        self.load.check_bindings(&admin, &self.testbed.traffic).await
    }

    /// Makes sure that the fault hits sessions that have state. Earlier faults may have emptied the node.
    async fn prepare(&mut self, fault: &mut Fault) -> anyhow::Result<()> {
        if let Some(victim) = fault.nodes.first_mut() {
            for (index, workload) in self.workloads.clone().iter().enumerate() {
                if !self.tally().owners(&workload.listing.path).contains(victim) {
                    self.open_session(workload, victim).await?;
                }
                // With state per caller, the cluster chooses a session's node.
                let mut owners = self.tally().owners(&workload.listing.path);
                if index == 0
                    && !owners.contains(victim)
                    && let Some(owner) = owners.pop()
                {
                    *victim = owner;
                }
            }
        }

        self.load.renew_snapshots().await;
        // A new session writes in its first round, and reads in the second.
        if !self.args.read.is_empty() {
            self.wait_for_round_of_calls().await?;
        }

        self.wait_for_round_of_calls().await?;
        let states = saved_states::list(&self.testbed.cluster, &self.gateway.routes).await?;
        let locks = host_locks::find(&self.testbed.cluster, &states)?;
        self.tally().host_locks.extend(locks);
        // A round has just ended, so wait for the next one. The fault should hit running calls.
        sleep(self.args.interval + FAULT_DELAY).await;
        Ok(())
    }
}

impl Experiment for ServerExperiment<'_> {
    async fn begin(&mut self, fault: &mut Fault) {
        let prepared = self.prepare(fault).await;
        self.check(&format!("before {fault}"), prepared);
        self.tally().begin(fault);
        self.since = Instant::now();
    }

    async fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        nodes::inject(self.testbed, fault, DrainBy::Signal).await?;
        // Wait for a full round of calls, so that the other nodes must serve the sessions without this node and its
        // disk.
        self.wait_for_round_of_calls().await
    }

    async fn revert(&mut self, fault: &Fault) -> anyhow::Result<()> {
        nodes::revert(self.testbed, fault).await
    }

    fn record_healing(&mut self) {
        self.since = Instant::now();
    }

    async fn end(&mut self, fault: &Fault, is_settled: bool) {
        let checked = self.check_bindings().await;
        self.check(&format!("after {fault}"), checked);

        let mut tally = self.tally();
        let unserved =
            tally.count_outcomes(self.since, None) + tally.count_outcomes(self.since, Some(Outcome::Failed));
        tally.current.has_recovered = is_settled && unserved == 0 && tally.current.lost_sessions.is_empty();
    }

    fn awaiting_takeover(&self) -> usize {
        let tally = self.tally();
        let is_waiting =
            |session: &&usize| tally.outcome_since(**session, self.since) != Some(Outcome::Served);
        tally.current.hit.iter().filter(is_waiting).count()
    }

    fn awaiting_service(&self) -> usize {
        self.tally().count_outcomes(self.since, None)
    }

    fn lost_sessions(&self) -> usize {
        let tally = self.tally();
        let is_lost = |session: &usize| {
            tally.current.lost_state.contains(session)
                || tally.current.lost_visitors.contains_key(session)
                || matches!(
                    tally.outcome_since(*session, self.since),
                    Some(Outcome::Failed | Outcome::SessionLost)
                )
        };
        (0..tally.sessions.len()).filter(is_lost).count()
    }

    async fn wait_until_settled(&self) -> anyhow::Result<()> {
        self.testbed.settle().await
    }

    fn record_error(&self, error: String) {
        self.tally().errors.push(error);
    }

    fn log(&self, line: &str) {
        print_progress(line);
    }
}
