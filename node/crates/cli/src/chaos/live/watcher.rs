//! Follows a running cluster through its faults, and causes them if asked to.

use super::nodes::NodeWatch;
use super::stop;
use crate::chaos::args::ChaosArgs;
use crate::chaos::load::Load;
use crate::chaos::preflight;
use crate::chaos::report::print_progress;
use crate::chaos::session::{FULL_LOAD_NODES_MAX, Session};
use crate::chaos::tally::{Outcome, Period, Tally};
use crate::chaos::traffic::Traffic;
use crate::chaos::web::{Site, VISITORS_PER_SESSION, Visitor};
use crate::chaos::workload::Workload;
use crate::connector::{McpClient, close};
use crate::runtime::CliError;
use crate::survey::Gateway;
use crate::timers::{WATCH_EVERY, WATCH_TIMEOUT};
use anyhow::{Context, anyhow, ensure};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringway_chaos::dice::SeededRng;
use ringway_chaos::schedule::{Fault, FaultKind};
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// A caller's state ties all its sessions to one node, so no number of attempts is certain to succeed.
const PLACEMENT_ATTEMPTS: usize = 20;

pub(super) struct Watcher<'a> {
    args: &'a ChaosArgs,
    gateway: &'a Gateway,
    watch: NodeWatch,
    signal: JoinHandle<()>,
    rng: SeededRng,
    traffic: Arc<Traffic>,
    load: Load,
    workloads: Vec<Arc<Workload>>,
    /// Sessions open beside the watch, since the next fault does not wait for them.
    openings: FuturesUnordered<LocalBoxFuture<'a, anyhow::Result<Session>>>,
    /// The incarnations at which sessions were opened.
    populated: BTreeSet<(String, u64)>,
    /// Only rounds after this time count. Set when the serving nodes change.
    changed_at: Instant,
}

impl<'a> Watcher<'a> {
    pub(super) fn new(
        args: &'a ChaosArgs,
        gateway: &'a Gateway,
        watch: NodeWatch,
        seed: u64,
        signal: JoinHandle<()>,
    ) -> Self {
        let traffic = Traffic { timeout: gateway.connector.timeout, ..Traffic::default() };
        traffic.tally.locked().held = Some(Vec::new());
        Self {
            args,
            gateway,
            watch,
            signal,
            rng: SeededRng::new(seed),
            traffic: Arc::new(traffic),
            load: Load::default(),
            workloads: Vec::new(),
            openings: FuturesUnordered::new(),
            populated: BTreeSet::new(),
            changed_at: Instant::now(),
        }
    }

    pub(super) async fn run(
        &mut self,
        workloads: Vec<Arc<Workload>>,
        sites: &[Site],
    ) -> Result<(), CliError> {
        self.workloads = workloads;
        self.update_rotation();
        self.add_visitors(sites).await?;
        let count = self.watch.serving().count();
        self.settle(count).await?;
        self.load.renew_snapshots().await;
        print_progress(&format!("watching {} sessions at {count} nodes", self.tally().sessions.len()));

        if !self.args.live.stop {
            let began = Instant::now();
            while !self.signal.is_finished()
                && self.args.live.duration.is_none_or(|limit| began.elapsed() < limit)
            {
                self.step().await;
            }
            return Ok(());
        }
        for _ in 0..self.args.rounds {
            // A replacement may have another name.
            for name in Vec::from_iter(self.watch.serving().map(|(name, _)| name.clone())) {
                self.stop_node(&name).await?;
                self.settle(count).await?;
            }
        }
        Ok(())
    }

    /// Ends all sessions, and returns what they have seen.
    pub(super) async fn finish(mut self) -> Tally {
        while let Some(opened) = self.openings.next().await {
            self.add_session(opened);
        }
        if let Err(error) = self.load.check_bindings(&self.watch.admin, &self.traffic).await {
            self.tally().errors.push(format!("{error:#}"));
        }
        let left = self.load.stop().await;
        if left > 0 {
            print_progress(&format!(
                "{left} sessions could not be ended; `ringway sessions` lists them until they expire"
            ));
        }
        let mut tally = std::mem::take(&mut *self.traffic.tally.locked());
        tally.release_until(Instant::now());
        tally
    }

    async fn stop_node(&mut self, name: &str) -> Result<(), CliError> {
        let pause_end = Instant::now() + self.args.pause;
        let mut shown_risks = BTreeSet::new();
        self.wait_until(async |this| {
            let survival = this.watch.admin.status().await?.survival;
            if !survival.may_drain.iter().any(|node| node == name) {
                let risk = survival.drain_risks.get(name).map_or("it does not serve", String::as_str);
                if shown_risks.insert(risk.to_owned()) {
                    print_progress(&format!("waiting to stop {name}: {risk}"));
                }
                anyhow::bail!("{name} was not stopped: {risk}");
            }
            ensure!(Instant::now() >= pause_end, "--pause is longer than --recovery-timeout");
            Ok(())
        })
        .await?;

        let words = stop::words_for(&self.args.server.command, &self.watch.nodes[name].listed)?;
        print_progress(&format!("running {words:?}"));
        let earlier_periods = self.tally().periods().count();
        let mut command = stop::spawn(&words)?;
        let status =
            self.wait_until(async |_| command.try_wait()?.context("the command has not ended")).await?;

        let has_stopped = |this: &Self| {
            let tally = this.tally();
            let mut faults = tally.periods().skip(earlier_periods).flat_map(|period| &period.fault);
            faults.any(|fault| fault.nodes.iter().any(|node| node == name))
        };
        // `ssh` fails if its host goes down, so the node's fate decides.
        self.step().await;
        if !status.success() && !has_stopped(self) {
            return Err(anyhow!("the command for {name} has failed with {status}").into());
        }
        self.wait_until(async |this| {
            has_stopped(this).then_some(()).with_context(|| format!("the command has not stopped {name}"))
        })
        .await
    }

    /// A new session writes in its first round, and reads in the second. Before that, it can't notice a loss.
    async fn settle(&mut self, count: usize) -> Result<(), CliError> {
        self.wait_for_round(count).await?;
        self.changed_at = Instant::now();
        self.wait_for_round(count).await
    }

    /// Waits until `count` nodes serve, and every session has been served since.
    async fn wait_for_round(&mut self, count: usize) -> Result<(), CliError> {
        self.wait_until(async |this| {
            let serving = this.watch.serving().count();
            ensure!(
                serving >= count,
                "only {serving} of {count} nodes serve; something must restart a stopped node"
            );
            ensure!(this.openings.is_empty() && this.are_all_served(), "not all sessions are served");
            let tally = this.tally();
            let has_sessions = |workload: &Arc<Workload>| {
                tally.sessions.iter().any(|session| session.path == workload.listing.path)
            };
            ensure!(this.workloads.iter().all(has_sessions), "a route has no session");
            Ok(())
        })
        .await
    }

    /// Keeps watching until `condition` succeeds. Gives up at the sessions' first failure.
    async fn wait_until<T>(
        &mut self,
        mut condition: impl AsyncFnMut(&Self) -> anyhow::Result<T>,
    ) -> Result<T, CliError> {
        let limit = self.args.live.recovery_timeout;
        let began = Instant::now();
        loop {
            let result = condition(self).await;
            self.step().await;
            if self.signal.is_finished() {
                return Err(CliError::Interrupted);
            }
            if self.has_failure() {
                return Err(
                    anyhow!("the test has ended at the first failure; check that all nodes run").into()
                );
            }
            if result.is_ok() || began.elapsed() >= limit {
                return Ok(result.with_context(|| format!("after {limit:?}"))?);
            }
        }
    }

    fn has_failure(&self) -> bool {
        let tally = self.tally();
        // A loss counts once the fault's row is complete.
        let has_loss = |period: &Period| !period.lost_state.is_empty() || !period.lost_visitors.is_empty();
        !tally.errors.is_empty()
            || tally.periods().any(|period| period.failed > 0 || (period.has_recovered && has_loss(period)))
    }

    async fn step(&mut self) {
        let began = Instant::now();
        let was_served = self.are_all_served();
        let faults = self.watch.look().await;
        self.begin_periods(faults);
        self.update_rotation();
        self.tally().release_until(began);
        if was_served && self.changed_at < began {
            self.record_recovery().await;
        }

        self.open_missing_sessions();
        tokio::select! {
            Some(opened) = self.openings.next() => self.add_session(opened),
            () = sleep(WATCH_EVERY) => {}
        }
    }

    fn begin_periods(&mut self, faults: Vec<(String, FaultKind)>) {
        let mut by_kind = BTreeMap::<_, Vec<_>>::new();
        for (name, kind) in faults {
            by_kind.entry(kind).or_default().push(name);
        }
        // A drain comes first, so that an abrupt fault beside it explains the interrupted calls.
        for (kind, nodes) in by_kind.into_iter().rev() {
            let fault = Fault { kind, nodes };
            print_progress(&format!("noticed {fault}"));
            self.changed_at = Instant::now();
            let mut tally = self.tally();
            tally.begin(&fault);
            tally.current.struck = Some(self.changed_at);
        }
    }

    fn update_rotation(&mut self) {
        let rotation = self.watch.rotation();
        let faulty = self.watch.nodes.iter().filter(|(_, node)| node.fault.is_some_and(FaultKind::is_abrupt));
        let lost = faulty.map(|(name, _)| name).filter(|name| !rotation.contains_key(*name));
        let lost = BTreeSet::from_iter(lost.cloned());
        if *self.traffic.rotation.locked() != rotation {
            *self.traffic.rotation.locked() = rotation;
            self.changed_at = Instant::now();
        }
        self.tally().absent.clone_from(&lost);
        self.traffic.frozen.send_replace(lost);
    }

    async fn record_recovery(&mut self) {
        let recovered = {
            let period = &self.tally().current;
            period.fault.clone().filter(|_| !period.has_recovered)
        };
        if let Some(fault) = recovered {
            // The next fault may keep the node from answering. The check at the end must succeed.
            let _ = timeout(WATCH_TIMEOUT, self.load.check_bindings(&self.watch.admin, &self.traffic)).await;
            print_progress(&format!("all sessions are served after {fault}"));
        }
        self.tally().mark_recovered();
    }

    /// Sessions that a draining node still serves have yet to move.
    fn are_all_served(&self) -> bool {
        let rotation = self.watch.rotation();
        let tally = self.tally();
        let is_serving = |owner: &String| rotation.contains_key(owner);
        tally.count_outcomes(self.changed_at, Some(Outcome::Served)) == tally.sessions.len()
            && tally.sessions.iter().flat_map(|session| &session.owner).all(is_serving)
    }

    fn open_missing_sessions(&mut self) {
        let per_node = usize::from(self.args.sessions).div_ceil(self.watch.serving().count().max(1));
        for (name, node) in self.watch.serving() {
            let is_new = self.populated.insert((name.clone(), node.listed.incarnation));
            if !is_new {
                continue;
            }
            for workload in self.workloads.iter().flat_map(|workload| vec![workload.clone(); per_node]) {
                let (gateway, origin, traffic) = (self.gateway, node.origin.clone(), self.traffic.clone());
                let rng = SeededRng::new(self.rng.next_u64());
                let failure = format!("{}: can't open a session at {name}", workload.listing.path);
                let name = name.clone();
                let opening = async move {
                    let client = open_at(gateway, &workload, &name, &origin).await.context(failure)?;
                    Ok(Session::new(client, workload, traffic, rng))
                };
                self.openings.push(opening.boxed_local());
            }
        }
    }

    fn add_session(&mut self, opened: anyhow::Result<Session>) {
        match opened {
            Ok(session) => self.load.add(session, self.interval()),
            Err(error) => self.tally().errors.push(format!("{error:#}")),
        }
    }

    async fn add_visitors(&mut self, sites: &[Site]) -> anyhow::Result<()> {
        for site in sites {
            for _ in 0..u32::from(self.args.sessions) * VISITORS_PER_SESSION {
                let rng = SeededRng::new(self.rng.next_u64());
                let visitor =
                    Box::pin(Visitor::arrive(self.gateway, site, self.traffic.clone(), rng)).await?;
                self.load.add_visitor(visitor, self.interval());
            }
        }
        Ok(())
    }

    fn interval(&self) -> Duration {
        let factor = self.watch.serving().count().div_ceil(FULL_LOAD_NODES_MAX).max(1);
        self.args.interval * factor as u32
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.traffic.tally.locked()
    }
}

/// The cluster chooses a session's node, so this tries again until that node is the named one.
async fn open_at(
    gateway: &Gateway,
    workload: &Workload,
    name: &str,
    origin: &str,
) -> anyhow::Result<McpClient> {
    let mut attempts = 0;
    loop {
        let mut client = preflight::open(gateway, &workload.listing, origin, 0).await?;
        attempts += 1;
        if client.node().is_none_or(|owner| owner == name) || attempts == PLACEMENT_ATTEMPTS {
            return Ok(client);
        }
        close(&mut client).await;
    }
}
