//! Executes the actions of one [`Repair`].

use super::SessionRecovery;
use super::observe::SendResult;
use super::replay::{self, HandshakeReplay, INCOMPATIBLE, OpenFailure, SpareSession, inconclusive_failure};
use super::search::Prober;
use crate::backends::sidecar_work::is_sidecar;
use crate::backends::upstream_session::{UpstreamSession, was_translated};
use crate::sessions::deps::NEEDS_OWNER;
use crate::sessions::recovery_state::SleepCause;
use crate::sessions::shared_repair::{RepairResult, UNREACHABLE};
use crate::sessions::table::live::LiveSession;
use crate::timers::MCP_HANDSHAKE_TIMEOUT;
use hyper::header;
use proto::protocol::OnLoss;
use proto::wire::{GoneReason, MemoryLoss, MemoryUse, Ms, Reason, Record, Refusal};
use ringway_accounts::session_id::MarkedId;
use ringway_cluster::placement;
use ringway_config::Route;
use ringway_decisions::link::{
    Evidence, LinkRules, Observation, Rejection, Repair, RepairAction, RepairOutcome, RepairPolicy,
};
use ringway_host::Durability;
use ringway_http::cookies::Cookies;
use ringway_http::headers::AsFieldValue;
use ringway_mcp::{Message, Method, format_event, loss};
use ringway_metrics::LossLabels;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use ringway_upstream::{Replica, UNREACHABLE_ADDRESS};
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const MOVED: Refusal = Refusal::not_run(Reason::Moved);
const DELETED: Refusal = Refusal::Gone(GoneReason::Deleted);

/// Where a new session is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Anywhere,
    /// The session's address, where a balancer chooses the server.
    SameAddress,
    SameServer,
}

pub(super) struct RepairRun {
    recovery: Arc<SessionRecovery>,
    live: Arc<LiveSession>,
    record: Arc<Record>,
    prober: Prober,
    /// The recorded upstream session, if the session was detached from its replica.
    former: Option<UpstreamSession>,
    /// The same upstream session, as found at another address.
    found: Option<UpstreamSession>,
    spare: Option<SpareSession>,
    /// Whether this node has had the authority over the session since the repair began.
    has_authority: bool,
}

impl RepairRun {
    pub(super) fn new(
        recovery: Arc<SessionRecovery>,
        live: Arc<LiveSession>,
        record: Arc<Record>,
        prober: Prober,
    ) -> Self {
        let recorded = || recovery.deps.backends.session_from_record(&prober.route, &record);
        let former = live.upstream.is_none().then(recorded).flatten();
        let has_authority = recovery.deps.has_authority();
        Self { recovery, live, record, prober, former, found: None, spare: None, has_authority }
    }

    /// Runs the repair. `is_last` means that the request gets no further session if the upstream has forgotten this one.
    pub(super) async fn repair(mut self, cause: Observation, is_last: bool) -> RepairResult {
        let cause = if cause == Observation::Retired { self.detach_cause() } else { cause };
        let is_inherited = self.live.recovery().sleep_cause() == Some(SleepCause::Inherited);
        let cause = if is_inherited { Observation::Exited } else { cause };
        let is_futile = is_last && !self.live.is_bridged();
        let keeps_losing_sessions = is_futile && cause.is_rejection();
        let is_past_deadline = self.replica().is_some_and(|replica| replica.passed_deadline_ms().is_some());
        let must_end = is_past_deadline && self.route().on_loss == OnLoss::Expire && self.has_authority;
        let policy = RepairPolicy {
            reinitializes: self.route().on_loss == OnLoss::Reinitialize
                && !self.record.initialize.is_empty()
                && !keeps_losing_sessions
                && self.has_authority,
            can_stay: matches!(cause, Observation::Retired | Observation::SettingsChanged)
                && self.current_upstream().is_some()
                && !must_end,
        };
        let (outcome, failure) = match self.drive(cause, policy).await {
            Ok(finished) => finished,
            Err(DELETED) => {
                self.recovery.deps.table.end(self.live.nonce, GoneReason::Deleted);
                (RepairOutcome::Ended, Err(DELETED))
            }
            Err(refusal) => (RepairOutcome::Unavailable, Err(refusal)),
        };
        let is_inconsistent = outcome == RepairOutcome::Intact
            && self.spare.is_none() // the first ping has passed
            && failure.as_ref().is_ok_and(|pong| pong.status().is_success())
            && self.was_rejected_as_unknown(cause).await;
        if (is_inconsistent || (keeps_losing_sessions && outcome == RepairOutcome::Ended))
            && let Some(replica) = self.replica()
        {
            replica.record_lost_session(clock::now());
        }

        self.live.recovery().link.locked().on_repair(outcome);
        let failure = match failure {
            Ok(response) if outcome == RepairOutcome::Denied => Ok(response),
            Ok(_) => Err(UNREACHABLE),
            Err(Refusal::Undelivered { reason, .. }) => Err(Refusal::not_run(reason)), // only Ringway's own requests ran
            Err(gone) => Err(gone),
        };
        RepairResult { outcome, failure }
    }

    /// Returns the outcome, and the result of the last request to the upstream.
    async fn drive(
        &mut self,
        cause: Observation,
        policy: RepairPolicy,
    ) -> Result<(RepairOutcome, SendResult), Refusal> {
        let began = Instant::now();
        let now = || Ms::try_from(began.elapsed().as_millis()).unwrap_or(Ms::MAX);
        let (mut repair, mut action) = Repair::start(cause, policy, LinkRules::ALL, now());
        let mut last = Err(UNREACHABLE);
        // A process that exits in its handshake would do so again.
        let mut may_begin_again = !self.live.is_bridged() && self.route().command().is_none();
        loop {
            *self.live.recovery().rejection_of_unknown.locked() = repair.rejection_of_unknown();
            if !self.recovery.deps.table.is_current(&self.live) || !self.recovery.deps.may_send(&self.live) {
                return Err(MOVED);
            }
            self.has_authority &= self.recovery.deps.has_authority();
            let observation;
            match action {
                RepairAction::Reinitialize(evidence) | RepairAction::End(evidence) if !self.has_authority => {
                    tracing::warn!(
                        route = self.route().path,
                        evidence = evidence.as_str(),
                        "the server has lost a session, which only an owner with a quorum can reinitialize or end"
                    );
                    return Err(NEEDS_OWNER);
                }
                RepairAction::Probe { .. } if self.is_id_reused() => {
                    observation = Observation::SessionUnknown
                }
                RepairAction::Probe { is_brief } => (observation, last) = self.probe(is_brief).await?,
                RepairAction::ProbeMadeUp => {
                    observation = self.prober.ping_made_up(self.current_upstream().ok_or(MOVED)?).await
                }
                RepairAction::ProbeControl => observation = self.probe_control().await,
                RepairAction::TryOthers => {
                    (observation, self.found) =
                        self.prober.try_others(&self.record, self.current_upstream()).await
                }
                RepairAction::Open { at_own_address } => {
                    let destination =
                        if at_own_address { Destination::SameAddress } else { Destination::Anywhere };
                    (observation, last) = self.open(destination).await;
                    if matches!(last, Err(DELETED)) {
                        return Err(DELETED); // the saved state records a DELETE that this node has missed
                    }
                }
                RepairAction::OpenAtSameServer => observation = self.open_control(&mut last).await,
                RepairAction::OpenAndProbe => observation = self.open_and_probe().await,
                RepairAction::Wait(pause) => {
                    self.spare = None;
                    self.recovery.deps.backends.backend(self.route()).replicas.refresh_dns();
                    sleep(Duration::from_millis(pause)).await;
                    action = repair.resume();
                    continue;
                }
                RepairAction::Move => return Ok((self.move_to_found()?, last)),
                // The deadline was withdrawn meanwhile.
                RepairAction::Reinitialize(_)
                    if policy.can_stay && self.replica().is_none_or(|replica| replica.keeps_users()) =>
                {
                    return Ok((self.keep_session(RepairOutcome::Restored), last));
                }
                RepairAction::Reinitialize(evidence) => {
                    let limit = replay::replay_timeout(self.route());
                    match timeout(limit, self.reinitialize(evidence)).await.unwrap_or(Err(UNREACHABLE)) {
                        // The new server, or its node, was lost before the session could move there.
                        Err(Refusal::Undelivered { reason: Reason::UpstreamBroke, .. })
                            if may_begin_again =>
                        {
                            may_begin_again = false;
                            (repair, action) = Repair::start(cause, policy, LinkRules::ALL, now());
                            continue;
                        }
                        result => return result.map(|()| (RepairOutcome::Reinitialized, last)),
                    }
                }
                RepairAction::End(evidence) => return Ok((RepairOutcome::Ended, Err(self.end(evidence)))),
                RepairAction::Keep(outcome) => return Ok((self.keep_session(outcome), last)),
            }
            repair.set_running_call(self.live.calls() > 0);
            action = repair.observe(observation, now());
        }
    }

    /// Returns whether the request that led to this repair was rejected as one in an unknown session is.
    async fn was_rejected_as_unknown(&self, cause: Observation) -> bool {
        // Some servers restore a session on a POST, such as a ping, but not on a GET.
        if !cause.is_rejection() || cause.is_deliberate() || self.prober.is_for_stream {
            return false;
        }
        let Some(upstream) = self.current_upstream() else { return false };
        self.prober.ping_made_up(upstream).await == cause
    }

    /// Determines why a session has no usable replica.
    fn detach_cause(&self) -> Observation {
        let upstreams = &self.route().upstreams;
        match self.replica() {
            _ if self.record.current_upstream.is_none() || was_translated(&self.record) => {
                Observation::Exited
            }
            None if upstreams.iter().all(|upstream| upstream.is_bridged()) => Observation::Exited,
            Some(replica) if replica.is_abandoned() => Observation::LeftDns,
            Some(replica) if replica.keeps_users() => Observation::GatewayError, // a probe decides
            Some(replica) if replica.passed_deadline_ms().is_some() => Observation::Retired,
            Some(replica) if upstreams.contains(&replica.upstream) || replica.remote_node().is_some() => {
                Observation::Retired
            }
            Some(_) | None => Observation::SettingsChanged,
        }
    }

    async fn probe(&self, is_brief: bool) -> Result<(Observation, SendResult), Refusal> {
        let upstream = self.current_upstream().ok_or(MOVED)?;
        // The server may reject the client's version instead of its session, so both sessions get the same version.
        let control = self.spare.as_ref().filter(|spare| !spare.is_compatible);
        let adapted = control.map(|control| control.with_version(&self.prober));
        Ok(adapted.as_ref().unwrap_or(&self.prober).ping(upstream, is_brief).await)
    }

    async fn open(&mut self, destination: Destination) -> (Observation, SendResult) {
        let recovery = self.recovery.clone();
        // Processes wait for their permits instead, where calls go first.
        let _permit =
            if self.route().command().is_none() { recovery.opening.acquire().await.ok() } else { None };
        let opened = timeout(replay::open_timeout(self.route()), self.open_spare(destination)).await;
        match opened.unwrap_or(Err(inconclusive_failure(UNREACHABLE))) {
            Ok(spare) => {
                let opened = if spare.is_compatible {
                    (Observation::Answered, Err(UNREACHABLE))
                } else {
                    INCOMPATIBLE
                };
                self.spare = Some(spare);
                opened
            }
            Err(open_failure) => open_failure,
        }
    }

    /// Opens a session at the same server. A denial replaces `last`, the response that the client may get.
    async fn open_control(&mut self, last: &mut SendResult) -> Observation {
        self.spare = None;
        match self.open(Destination::SameServer).await {
            (Observation::Unauthorized, denial) => {
                *last = denial;
                Observation::Unauthorized
            }
            (_, Err(Refusal::Undelivered { reason: Reason::UpstreamStatus(status @ 400..500), .. })) => {
                Observation::Rejected(Rejection::bare(status))
            }
            (observation, _) => observation,
        }
    }

    async fn open_and_probe(&mut self) -> Observation {
        self.spare = None;
        let (opened, _) = self.open(Destination::Anywhere).await;
        if opened == Observation::Answered { self.probe_control().await } else { opened }
    }

    async fn probe_control(&mut self) -> Observation {
        let Some(spare) = &mut self.spare else { return Observation::Incompatible };
        timeout(MCP_HANDSHAKE_TIMEOUT, spare.ping(&self.prober)).await.unwrap_or(Observation::Silent)
    }

    async fn open_spare(&self, destination: Destination) -> Result<SpareSession, OpenFailure> {
        // The old session's cookies would lead a balancer to the server that has failed.
        let cookies = self.current_upstream().map(UpstreamSession::cookies).unwrap_or_default();
        let mut headers = self.prober.headers.clone();
        let client_cookies = headers.take(header::COOKIE);
        if let Some(others) = client_cookies
            .and_then(|client_cookies| cookies.without_overridden(client_cookies.as_field_value()))
        {
            headers.insert(header::COOKIE, others);
        }

        let SessionRecovery { saver, deps, .. } = &*self.recovery;
        let mut state = None;
        if self.route().command().is_some() {
            state = saver.state_of(&self.live).await.map_err(inconclusive_failure)?;
        }

        let cookies = if destination == Destination::SameServer { cookies } else { Cookies::default() };
        let replay = HandshakeReplay::new(&self.prober, &self.record, headers, cookies, state);
        if let Some(replica) = self.replica().filter(|_| destination != Destination::Anywhere) {
            return replay.open_at(replica).await;
        }
        if let Some(replica) = self.replica_of_translator() {
            match replay.open_at(replica).await {
                Ok(spare) if spare.is_compatible => return Ok(spare),
                Err(denial @ (Observation::Unauthorized, _)) => return Err(denial),
                Ok(_) | Err(_) => {}
            }
        }
        replay.open_anywhere(placement::rank(&deps.cluster)).await
    }

    /// Returns the HTTP server that a translated session has used, if it may stay there. The translator ends with its node,
    /// but the server still has the client's work.
    fn replica_of_translator(&self) -> Option<&Arc<Replica>> {
        let is_usable = |replica: &&Arc<Replica>| {
            !replica.upstream.is_bridged() && replica.keeps_users() && !replica.is_down(clock::now())
        };
        self.replica().filter(is_usable).filter(|_| was_translated(&self.record))
    }

    fn keep_session(&mut self, outcome: RepairOutcome) -> RepairOutcome {
        if outcome == RepairOutcome::Unavailable {
            self.recovery.deps.metrics.count_takeover("reinitialize", "failed");
        } else if let Some(former) = self.former.take() {
            self.recovery.deps.table.move_to(&self.live, former);
        }
        outcome
    }

    fn move_to_found(&self) -> Result<RepairOutcome, Refusal> {
        let found = self.found.as_ref().ok_or(MOVED)?;
        let replica = found.replica();
        self.recovery.deps.table.move_to(&self.live, found.with_replica(replica)).ok_or(MOVED)?;
        self.live.readers().end(); // their entry nodes reopen them at the new address
        tracing::info!(route = self.route().path, upstream = %replica, "session found at another address");
        Ok(RepairOutcome::Restored)
    }

    async fn reinitialize(&mut self, evidence: Evidence) -> Result<(), Refusal> {
        let mut spare = self.spare.take().ok_or(MOVED)?;
        let Self { recovery, live, record, .. } = &*self;
        let fatal_replays = &live.recovery().fatal_replays;
        spare.complete(&self.prober, record, fatal_replays).await?;
        let SpareSession { upstream, cleanup, list_changes, .. } = spare;
        upstream.mark_replacement();
        if let Some(state) = upstream.state() {
            // Storing the same record again would delay the waking by two commits.
            let is_unchanged = evidence == Evidence::Slept && recovery.saver.has_stored(record, state);
            if !is_unchanged {
                recovery.saver.rebind(record, state).await?;
            }
        }
        // The former server may have answered its last call since the repair began.
        let recorded = recovery.deps.table.record(live.nonce).and_then(|record| record.memory_use());
        let used = recorded.unwrap_or_else(|| self.assumed_use(upstream.replica()));

        // While a session sleeps, only a shared server can change, the route's command, or the account.
        let is_revised =
            live.recovery().slept_on.get().is_some_and(|old| **old != upstream.replica().upstream);
        let may_have_changed = evidence != Evidence::Slept
            || is_revised
            || self.route().has_shared_state()
            || self.route().account().is_some();
        let mut changes = if may_have_changed { list_changes } else { Vec::new() };
        if may_have_changed || live.recovery().sleep_cause() == Some(SleepCause::Evicted) {
            // No server has watched the subscribed resources for a while.
            let update = |uri| Message::notification(Method::ResourceUpdated, json!({ "uri": uri }));
            changes.extend(record.subscriptions.iter().map(update));
        }
        if replay::skips_subscriptions(fatal_replays) {
            tracing::warn!(
                route = self.route().path,
                "the server exits on a session's subscriptions, and now runs without them"
            );
            changes.push(loss::warning(
                "The server was restarted without this session's subscriptions, on which it exits.",
            ));
        }
        let events: Vec<_> = changes.iter().map(|change| format_event(change)).collect();
        let changes = (!events.is_empty()).then(|| events.concat().into());
        let note_memory = |record: &mut Record| {
            if self.route().command().is_some() {
                record.set_memory_use(used);
            }
        };
        let loss = used.loss.filter(|_| !self.route().is_stateless);
        let renewed =
            recovery.deps.table.replace_upstream(live, upstream, changes, loss, note_memory).ok_or(MOVED)?;
        cleanup.disarm();
        if live.recovery().pace.locked().is_pausing() {
            live.readers().end();
        }
        if self.prober.is_for_listener {
            // The session is as idle as before, so a call can take its room at once.
            let called_at = live.recovery().called_at.load(Ordering::Relaxed);
            renewed.recovery().called_at.store(called_at, Ordering::Relaxed);
        }
        if loss.is_some() && !record.has_state() {
            self.report_loss(evidence, "session reinitialized at an upstream");
        } else {
            tracing::info!(route = self.route().path, "session reinitialized at an upstream");
        }

        recovery.deps.metrics.count_takeover("reinitialize", "served");
        if let Some(old) = self.current_upstream().filter(|old| !old.replica().upstream.is_bridged()) {
            live.readers().end();
            if old.replica().is_retired() {
                let to_delete = live.delete_request_for(old);
                recovery.deps.backends.spawn_deletes([to_delete]);
            }
        }
        Ok(())
    }

    /// Returns what the client may rely on, if no host has reported on the former server.
    fn assumed_use(&self, next: &Replica) -> MemoryUse {
        let loss = self.possible_loss(next);
        if loss.is_none() && !self.record.has_state() {
            return MemoryUse::default();
        }
        MemoryUse { loss, ..MemoryUse::UNKNOWN }
    }

    fn possible_loss(&self, next: &Replica) -> Option<MemoryLoss> {
        if self.route().is_merged() && !self.record.members().is_empty() {
            return None; // the members keep their sessions, and report their own losses
        }
        let mark =
            self.record.current_upstream.as_ref().and_then(|it| MarkedId::parse(it.session.as_bytes()));
        if (was_translated(&self.record) && self.route().command().is_none() && self.is_former_server(next))
            || mark.is_some_and(MarkedId::is_stateless)
        {
            return None; // only a translator or a stand-in has ended
        }
        if !self.record.has_state() {
            return self.record.current_upstream.as_ref().and(Durability::Unsaved.loss());
        }
        Durability::when_changed(self.route().command()?, true).loss()
    }

    fn is_former_server(&self, next: &Replica) -> bool {
        // Each node has another server at a sidecar's address.
        let is_new_sidecar = self.live.is_unconfirmed() && is_sidecar(next, &self.recovery.deps.cluster);
        let place = |replica: &Replica| (replica.upstream.name(), replica.address, replica.remote_node());
        !is_new_sidecar && self.replica().is_some_and(|former| place(former) == place(next))
    }

    fn end(&self, evidence: Evidence) -> Refusal {
        self.recovery.deps.table.end(self.live.nonce, GoneReason::LostUpstream);
        if self.live.is_unconfirmed() || self.live.is_bridged() {
            self.recovery.deps.metrics.count_takeover("reattach", "lost");
        }
        self.report_loss(evidence, "session ended");
        Refusal::Gone(GoneReason::LostUpstream)
    }

    fn report_loss(&self, evidence: Evidence, consequence: &str) {
        let is_removed = self.replica().is_some_and(|replica| replica.is_removed());
        let evidence =
            if evidence == Evidence::LeftDns && is_removed { Evidence::NotConfigured } else { evidence };
        let route = &self.route().path;
        let labels = LossLabels { route: route.clone(), evidence: evidence.as_str() };
        self.recovery.deps.metrics.state_losses.get_or_create(&labels).inc();
        let lost_at = self
            .replica()
            .filter(|replica| replica.address != Some(UNREACHABLE_ADDRESS))
            .map(ToString::to_string);
        tracing::warn!(route, lost_at, evidence = evidence.as_str(), "{consequence}; server state is lost");
    }

    /// Returns whether the new session has the old one's id, as after the restart of a server that numbers its
    /// sessions.
    fn is_id_reused(&self) -> bool {
        self.spare.as_ref().zip(self.current_upstream()).is_some_and(|(spare, current)| {
            spare.upstream.session == current.session
                && Arc::ptr_eq(spare.upstream.replica(), current.replica())
        })
    }

    fn route(&self) -> &Arc<Route> {
        &self.prober.route
    }

    fn current_upstream(&self) -> Option<&UpstreamSession> {
        self.live.upstream.as_ref().or(self.former.as_ref())
    }

    fn replica(&self) -> Option<&Arc<Replica>> {
        self.current_upstream().map(|current| current.replica())
    }
}
