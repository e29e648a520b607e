//! Drains a node: it opens no new sessions, hands its sessions to their next owners, finishes the requests in flight,
//! and leaves.
//!
//! Each session is handed over as soon as it can move. Meanwhile requests are served until clients stop sending
//! them; then the client port closes, and clients' streams are ended one by one. When all that is done or the deadline
//! passes, the cluster agrees that this node has ended.

mod handovers;
mod progress;

use crate::membership::effects::EffectRunner;
use crate::timers::{DRAIN_NOTICE_TIME, KILL_TIMEOUT, LAST_RESPONSES_TIMEOUT, NEWCOMERS_TIMEOUT};
use handovers::{HandoverStatus, hand_over_sessions};
use progress::Progress;
use proto::wire::Phase;
use ringway_accounts::Accounts;
use ringway_cluster::Services;
use ringway_gateway::backends::Backends;
use ringway_gateway::events::{Event, Events};
use ringway_gateway::front::ConnectionTable;
use ringway_gateway::front::drain_signal::{DrainOutcome, DrainSchedule, DrainSignal};
use ringway_gateway::sessions::LeftoverSessionCounts;
use ringway_gossip::Gossip;
use ringway_host::Host;
use ringway_offsite::Offsite;
use ringway_peer::TurnStage;
use ringway_state::States;
use ringway_state::handover;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainCause {
    Signal,
    /// An operator's request, with its timeout.
    Operator(Duration),
    /// A [replacement](super::replacement). The admin port stays open afterwards, for the platform's probes.
    Successor,
}

/// The components that a drain needs.
pub struct Drain {
    /// Whether a cluster secret is configured.
    pub has_secret: bool,
    pub runner: Arc<EffectRunner>,
    pub gossip: Arc<Gossip>,
    pub backends: Arc<Backends>,
    pub services: Arc<Services>,
    pub host: Arc<Host>,
    pub states: Arc<States>,
    pub accounts: Arc<Accounts>,
    pub offsite: Option<Arc<Offsite>>,
    pub events: Arc<Events>,
    pub drain_signal: Arc<DrainSignal>,
    pub clients: RunningListener,
    pub connections: Arc<ConnectionTable>,
    pub operators: RunningListener,
    /// Client tasks that outlive their requests.
    pub background_tasks: TaskTracker,
    /// Requests in flight from other nodes.
    pub peer_requests: TaskTracker,
    /// Cancelling this ends the endless streams served to other nodes.
    pub peer_streams: CancellationToken,
}

/// A running client or admin listener that can be closed.
#[derive(Debug)]
pub struct RunningListener {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl RunningListener {
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(run: impl FnOnce(CancellationToken) -> F) -> Self {
        let stop = CancellationToken::new();
        Self { task: ringway_runtime::spawn(run(stop.clone())), stop }
    }

    /// Stops accepting, and waits until the last connection has ended.
    async fn close(&mut self) {
        self.stop.cancel();
        if !self.task.is_finished() {
            let _ = (&mut self.task).await;
        }
    }
}

impl Drain {
    /// Drains the node, giving its work the time that an operator has requested, or else `drain_timeout`. During an
    /// operator's drain, `signal` limits the remaining time to `drain_timeout`.
    ///
    /// # Errors
    /// If other nodes remain, and have not confirmed all of this node's states.
    pub async fn run(mut self, cause: DrainCause, signal: impl Future<Output = ()>) -> anyhow::Result<()> {
        self.runner.endpoint.turns.set_stage(TurnStage::Leaving);
        let requested_timeout = match cause {
            DrainCause::Operator(timeout) => Some(timeout),
            DrainCause::Signal | DrainCause::Successor => None,
        };
        let timeout = requested_timeout.unwrap_or_else(|| self.drain_signal.timeout());
        let deadline = Instant::now() + timeout;
        let _ = tokio::time::timeout(NEWCOMERS_TIMEOUT.min(timeout / 4), self.wait_for_newcomers()).await;
        let began = Instant::now();
        let schedule = DrainSchedule::new(began, deadline - began);
        let sessions = self.runner.cluster.sessions().load(Ordering::Relaxed);
        self.events.emit(Event::DrainBegan { deadline: timeout, sessions });

        let runner = self.runner.clone();
        let EffectRunner { cluster, peers, .. } = &*runner;
        // The seeds may know a joining node that does not know them yet.
        let was_joining = cluster.phase() == Phase::Joining;
        self.drain_signal.begin();
        cluster.set_phase(Phase::Draining);

        let is_alone = self.is_alone();
        if !is_alone {
            runner.sessions.takeover.hold_new_calls(true);
            self.gossip.announce_phase(Phase::Draining).await;
            let _ = tokio::time::timeout(NEWCOMERS_TIMEOUT.min(timeout / 4), self.wait_for_heir()).await;
        }

        let has_cut_work = self.wait_for_work(&schedule, is_alone, requested_timeout.map(|_| signal)).await;
        // The remaining sessions accept no more calls. New calls wait for the verdict on this node, and then go to the
        // heirs.
        runner.sessions.takeover.hold_new_calls(true);
        runner.sessions.takeover.set_cutoff_in(Some(Duration::ZERO));
        self.drain_signal.end_streams(Duration::ZERO);
        self.drain_signal.abort_requests();
        self.stop_accepting_clients();
        let _ = tokio::time::timeout(schedule.step, self.clients.close()).await;

        if !is_alone {
            tokio::time::sleep_until(began + DRAIN_NOTICE_TIME).await;
        }

        let handovers =
            async { tokio::join!(self.services.hand_over(), self.backends.kept_calls().hand_over()) };
        let _ = tokio::time::timeout(schedule.step, handovers).await;
        self.accounts.finish_writes().await;
        let states = &self.states;
        let _ = tokio::time::timeout(schedule.step, handover::finish(states)).await;
        if !is_alone
            && tokio::time::timeout(KILL_TIMEOUT, self.host.hubs.kill_shared_servers()).await != Ok(false)
        {
            let _ = tokio::time::timeout(schedule.step, handover::finish(states)).await;
        }
        let kept = handover::count_unconfirmed(states);
        let has_heir = handover::has_heir(states);
        let LeftoverSessionCounts { inherited, lost } = runner.sessions.takeover.count_leftover_sessions();
        let me = cluster.me();
        runner.execute(cluster.resign());

        let mut topology_rx = cluster.watch_topology();
        let verdict = topology_rx.wait_for(|topology| topology.succession.has_verdict(me));
        let _ = tokio::time::timeout(schedule.step, verdict).await;
        // A paused peer keeps sending requests to this node until that peer has the verdict.
        let decided = topology_rx.wait_for(|topology| {
            topology.succession.has_verdict(me) || topology.view.active().all(|info| info.node.tag == me.tag)
        });
        let time_max = cluster.takeover_after().unwrap_or_default().min(self.drain_signal.timeout());
        let _ = tokio::time::timeout_at(schedule.abort_at.min(Instant::now() + time_max), decided).await;
        if !is_alone {
            // Requests still on their way to this node are redirected meanwhile.
            tokio::time::sleep(schedule.step).await;
        }
        // The remaining time can go to the backup, since no call waits for this node any more.
        let time_left = (deadline - Instant::now()).min(self.drain_signal.timeout());
        if let Some(offsite) = &self.offsite {
            offsite.flush(time_left.max(schedule.step), has_heir).await;
        }
        self.events.emit(Event::DrainEnded { took: began.elapsed(), inherited, lost, kept });

        let is_standalone = !self.has_secret && cluster.topology().view.nodes().len() <= 1;
        self.drain_signal.end(DrainOutcome { lost, kept, is_standalone, has_cut_work });
        cluster.set_phase(Phase::Dead); // so that periodic gossip reports it too
        self.gossip.announce_phase(Phase::Dead).await;
        if !is_alone || was_joining {
            tokio::time::sleep(schedule.step).await;
        }
        self.gossip.stop();
        peers.close();

        // Children that take longer are stopped by their guardian after this node exits.
        let closing = async { tokio::join!(peers.closed(), self.backends.close_bridged()) };
        let last_responses = async {
            if cause != DrainCause::Successor {
                self.operators.close().await;
            }
        };
        let _ = tokio::join!(
            tokio::time::timeout(schedule.step, closing),
            tokio::time::timeout(LAST_RESPONSES_TIMEOUT, last_responses),
        );

        // Unconfirmed states are an error only if other nodes remain: the last node of a cluster can't hand them over.
        anyhow::ensure!(
            kept == 0 || !has_heir,
            "the drain has failed: no remaining node has confirmed {kept} of the saved states; keep state_dir, and start this node again"
        );
        Ok(())
    }

    /// Hands over sessions and waits for the work in progress, until none is left or the time is up. Returns whether
    /// work is left.
    async fn wait_for_work(
        &mut self,
        schedule: &DrainSchedule,
        is_alone: bool,
        signal: Option<impl Future<Output = ()>>,
    ) -> bool {
        let (runner, drain_signal) = (self.runner.clone(), self.drain_signal.clone());
        let status = watch::Sender::new(None);
        let abort_at = watch::Sender::new(schedule.abort_at);
        let progress = Progress {
            events: self.events.clone(),
            drain_signal: drain_signal.clone(),
            backends: self.backends.clone(),
            connections: self.connections.clone(),
            peer_requests: self.peer_requests.clone(),
            handovers: status.subscribe(),
            abort_at: abort_at.subscribe(),
        };

        let time_is_up = async {
            if let Some(signal) = signal
                && tokio::time::timeout_at(schedule.abort_at, signal).await.is_ok()
            {
                let shortened = DrainSchedule::new(Instant::now(), drain_signal.timeout());
                abort_at.send_replace(schedule.abort_at.min(shortened.abort_at));
            }
            let deadline = *abort_at.borrow();
            tokio::time::sleep_until(deadline).await;
        };

        let has_work = tokio::select! {
            () = hand_over_sessions(&runner, schedule, &status, abort_at.subscribe(), is_alone) => false,
            () = self.finish(schedule, status.subscribe(), is_alone) => false,
            () = progress.report() => false,
            () = time_is_up => progress.report_aborted_work(),
        };
        drain_signal.set_backlog(None);
        has_work
    }

    /// Completes when no client and no other node needs this node.
    async fn finish(
        &mut self,
        schedule: &DrainSchedule,
        mut remaining: watch::Receiver<Option<HandoverStatus>>,
        is_alone: bool,
    ) {
        if is_alone {
            // This is the only node, so wait until clients have fetched the results of their tasks.
            self.backends.wait_for_open_work().await;
        } else {
            self.drain_signal.wait_quiet(schedule).await;
        }

        self.stop_accepting_clients();
        let streams = u32::try_from(self.runner.metrics.streams.get()).unwrap_or(0);
        self.drain_signal.end_streams(schedule.stream_closing_period(streams));
        self.clients.close().await;
        self.background_tasks.close();
        self.background_tasks.wait().await;

        let is_done = |status: &Option<HandoverStatus>| status.is_some_and(|status| status.is_done);
        let _ = remaining.wait_for(is_done).await;
        self.backends.wait_for_open_work().await;
        self.peer_streams.cancel();
        self.peer_requests.close();
        self.peer_requests.wait().await;

        // The last forwarded calls may have created tasks.
        while !self.backends.open_work().is_empty() {
            self.backends.wait_for_open_work().await;
            self.peer_requests.wait().await;
        }

        // Wait once more, for a session opened at the last moment.
        remaining.mark_unchanged();
        let _ = remaining.changed().await;
        let _ = remaining.wait_for(is_done).await;
        self.runner.sessions.saver.drain().await;
        self.backends.kept_calls().hand_over().await;
    }

    fn stop_accepting_clients(&self) {
        self.clients.stop.cancel();
        self.runner.endpoint.turns.set_stage(TurnStage::Released);
    }

    /// Waits while this node seems alone, but gossips with a node that is not in its view yet. That node may
    /// already have this one in its own view, and would take a drain without notice for a death.
    async fn wait_for_newcomers(&self) {
        let is_in_view =
            |peer: &_| self.runner.cluster.topology().view.nodes().iter().any(|info| info.peer == *peer);
        let mut topology_rx = self.runner.cluster.watch_topology();
        // The view has the address of a restarted node, but with the former process.
        let has_newcomer = async || {
            !self.gossip.present_addresses().is_empty()
                || !self.gossip.peer_addresses().await.iter().all(is_in_view)
        };
        while self.is_alone() && has_newcomer().await {
            let _ = topology_rx.changed().await;
        }
    }

    /// Waits while the only possible heirs are joining. One that can't start a command joins once no peer is active.
    async fn wait_for_heir(&self) {
        let cluster = &self.runner.cluster;
        let has_other = |phase| {
            let topology = cluster.topology();
            topology.view.nodes().iter().any(|info| info.node != cluster.me() && info.phase == phase)
        };
        let mut topology_rx = cluster.watch_topology();
        while has_other(Phase::Joining) && !has_other(Phase::Active) {
            let _ = topology_rx.changed().await;
        }
    }

    fn is_alone(&self) -> bool {
        let cluster = &self.runner.cluster;
        let topology = cluster.topology();
        let mut nodes = topology.view.nodes().iter();
        !nodes.any(|info| info.node != cluster.me() && info.phase != Phase::Dead)
    }
}
