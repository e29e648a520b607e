//! Serves one request of a session that this node owns.

use super::abandoned::PendingResponse;
use super::admission::Admission;
use super::deps::SessionDeps;
use super::record_updates::RecordUpdater;
use super::recovery::observe::{SendResult, observe};
use super::recovery::{Prober, SessionRecovery, should_migrate};
use super::responses::{buffered_body, is_call, mask_not_found, with_client_session_id};
use super::saving::StateSaver;
use super::stream_readers::{ReadPermit, SessionStream};
use super::table::live::{LiveSession, SessionGuard};
use super::{event_ids, losses, members, memory, sole_reader};
use crate::backends::sidecar_work::is_sidecar;
use crate::backends::upstream_session::UpstreamSession;
use crate::routed_request::{AcceptsPriming, RoutedRequest};
use crate::timers::FAILED_START_PAUSE;
use hyper::{Method, StatusCode};
use proto::id::{Nonce, SessionId};
use proto::wire::{GoneReason, Reason, Refusal, RequestKind, StateContent};
use ringway_bridge::is_translated;
use ringway_decisions::link::{AfterAttempt, AfterRepair, CallRetry, LinkRules, Observation};
use ringway_http::body::{BodyError, full, until, with_guard};
use ringway_http::headers::Headers;
use ringway_http::response::{DelayedByTakeover, Response};
use ringway_log::SESSION;
use ringway_mcp as mcp;
use ringway_runtime::{MutexExt, out_of_line};
use ringway_upstream::Replica;
use std::ops::ControlFlow;
use std::sync::Arc;

const MOVED: Refusal = Refusal::not_run(Reason::Moved);

#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) deps: SessionDeps,
    pub(super) recovery: Arc<SessionRecovery>,
    pub(super) record_updater: Arc<RecordUpdater>,
    pub(super) saver: Arc<StateSaver>,
}

enum Attempt {
    Served(Response),
    /// The session needs a repair. Includes the request's result if it was sent.
    NeedsRepair(Observation, Option<SendResult>),
}

impl Exchange {
    pub(super) fn new(deps: SessionDeps, admission: &Arc<Admission>, saver: &Arc<StateSaver>) -> Self {
        Self {
            recovery: SessionRecovery::new(deps.clone(), admission.clone(), saver.clone()),
            record_updater: RecordUpdater::new(&deps.metrics, &deps.table),
            saver: saver.clone(),
            deps,
        }
    }

    pub(super) async fn serve(&self, request: &RoutedRequest, id: &SessionId) -> SendResult {
        // A drain holds a follower's calls at its merged session, which can't move while such a call waits here.
        let moves_alone = || !self.deps.table.is_follower(id.nonce);
        if self.deps.table.is_too_late_for_call(id.nonce) && starts_unsafe_work(request) && moves_alone() {
            let handover = || self.deps.table.hold_late_call(id.nonce);
            return match out_of_line(|| self.deps.waiting.unless_withdrawn(request, id.nonce, handover()))
                .await
            {
                Ok(()) => Err(MOVED),
                Err(withdrawn) => Ok(withdrawn),
            };
        }
        if self.deps.table.drain.holds_new_calls()
            && is_call(request)
            && !self.deps.table.has_open_work(id.nonce)
            && moves_alone()
        {
            self.deps.table.hand_over_first(id.nonce);
            return Err(MOVED); // the session is about to move
        }

        if let Some(scope) = request.route.account().filter(|_| request.method != Method::DELETE) {
            super::accounts::follow(&self.deps, scope, request, id).await;
        }

        let mut call = CallRetry::new(LinkRules::ALL);
        let mut is_inherited = false;
        let is_stream = request.method == Method::GET && request.kind != RequestKind::Resumes;
        loop {
            let guard = self.deps.table.acquire(id.nonce, is_stream).ok_or(MOVED)?;
            if request.is_unsafe_to_repeat() {
                guard.live.mark_changed();
            }
            if request.sent.may_have_run() {
                if !self.record_updater.may_run_again(request, id.nonce) {
                    return Err(Refusal::maybe_run(Reason::OwnerLost));
                }
                if !self.deps.has_authority() {
                    return Err(MOVED);
                }
            }

            if request.method == Method::DELETE {
                out_of_line(|| self.deps.announce_closing(&guard)).await;
            }

            let live = guard.live.clone();
            if self.deps.table.drain.holds_calls_of(&live) && is_call(request) {
                return Err(MOVED); // the session is about to move
            }
            if is_stream {
                live.record_listener(&request.headers);
            }
            live.record_credentials(&request.headers);
            live.record_protocol(&request.headers);
            live.record_request(request);
            is_inherited |= live.is_unconfirmed();
            if let Some(loss) = losses::unknown_loss(&live, request)
                && let Some(refusal) = out_of_line(|| losses::refuse(&self.deps, request, &live, &loss)).await
            {
                return Ok(refusal);
            }
            match self.attempt(request, id, &mut call, &live, guard).await? {
                Attempt::Served(mut response) => {
                    if call.has_new_session() && is_inherited {
                        self.deps.metrics.record_takeover_time(id.birth.opener);
                        response.extensions_mut().insert(DelayedByTakeover);
                    }
                    return Ok(response);
                }
                Attempt::NeedsRepair(cause, response) => {
                    // A merged session keeps listening to its members, but must start no server for a removed user.
                    if is_stream && self.deps.backends.is_caller_removed(request) {
                        return self.pause_stream(&live, tokio::time::Instant::now() + FAILED_START_PAUSE);
                    }
                    let restarts =
                        is_stream && cause == Observation::Exited && request.route.command().is_some();
                    if restarts && let Err(due) = live.recovery().try_restart(&request.route.path) {
                        return self.pause_stream(&live, due);
                    }
                    let repairing = out_of_line(|| {
                        let repair = self.repair(request, &live, &mut call, cause, response);
                        self.deps.waiting.unless_withdrawn(request, id.nonce, repair)
                    });
                    let repaired =
                        repairing.await.unwrap_or_else(|withdrawn| ControlFlow::Break(Ok(withdrawn)));
                    if let ControlFlow::Break(sent) = repaired {
                        // SDKs give their stream up for good after a few refusals.
                        if restarts
                            && matches!(sent, Err(Refusal::Undelivered { reason, .. }) if reason != Reason::Moved)
                        {
                            return self
                                .pause_stream(&live, tokio::time::Instant::now() + FAILED_START_PAUSE);
                        }
                        return sent.map(|response| with_client_session_id(request, response));
                    }
                }
            }
        }
    }

    fn may_repeat(&self, request: &RoutedRequest, nonce: Nonce) -> bool {
        let is_allowed = self.deps.has_authority() || request.method == Method::GET;
        is_allowed && self.record_updater.may_run_again(request, nonce)
    }

    /// Returns a stream that its entry node reopens at `due`, or when a call has started the server.
    #[cold]
    pub(super) fn pause_stream(&self, live: &Arc<LiveSession>, due: tokio::time::Instant) -> SendResult {
        let stream =
            sole_reader::silent_stream(live, self.deps.table.acquire(live.nonce, true).ok_or(MOVED)?)?;
        if !self.deps.table.is_current(live) {
            return Err(MOVED);
        }
        Ok(stream.map(|body| until(body, tokio::time::sleep_until(due), Some(BodyError::Moved))))
    }

    /// Returns the upstream session to send the request to, or the obstacle that requires a repair.
    fn usable_upstream<'a>(
        &self,
        request: &RoutedRequest,
        live: &'a LiveSession,
        call: &CallRetry,
    ) -> Result<&'a UpstreamSession, Observation> {
        match (&live.upstream, live.link().blocked_by()) {
            // The replica's address has left DNS. A translator switches replicas by itself.
            (Some(upstream), _)
                if upstream.replica().is_abandoned() && !is_translated(upstream.session.as_bytes()) =>
            {
                Err(Observation::LeftDns)
            }
            // A busy server may be waiting for this cancellation, or for this response to its own request.
            (Some(upstream), Some(Observation::GatewayError))
                if request.method == Method::POST && !is_call(request) =>
            {
                Ok(upstream)
            }
            (_, Some(cause)) => Err(cause),
            // A session that may not stay leaves its replica between two calls.
            (Some(_), None)
                if should_migrate(&self.deps.backends, live)
                    && live.calls() <= 1
                    && call.is_first_attempt() =>
            {
                Err(Observation::Retired)
            }
            (upstream, None) => upstream.as_ref().ok_or(Observation::Retired),
        }
    }

    async fn attempt(
        &self,
        request: &RoutedRequest,
        id: &SessionId,
        call: &mut CallRetry,
        live: &Arc<LiveSession>,
        mut guard: SessionGuard,
    ) -> Result<Attempt, Refusal> {
        let upstream = match self.usable_upstream(request, live, call) {
            Ok(upstream) => upstream,
            Err(Observation::Asleep)
                if request.method == Method::GET && request.kind != RequestKind::Resumes =>
            {
                let stream = sole_reader::silent_stream(live, guard)?;
                let waking = self.recovery.wake_for_listener(live, request);
                return Ok(Attempt::Served(stream.map(|body| with_guard(body, waking))));
            }
            Err(cause) => return Ok(Attempt::NeedsRepair(cause, None)),
        };
        if upstream.ledger().is_some_and(|ledger| !ledger.is_bound()) {
            out_of_line(|| members::bind_ledger(id.nonce, upstream)).await;
        }
        if let Some(link) = upstream.memory() {
            memory::bind(&self.deps, live, link);
        }

        let replica = upstream.replica();
        let mut headers = request.headers.clone_to_extend();
        upstream.apply_headers(&mut headers);
        let stream = event_ids::requested_stream(live, request, &mut headers)?;
        let mut permit = match request.method {
            Method::GET => Some(live.readers().admit(stream).ok_or(MOVED)?),
            _ => None,
        };
        if leaves_record_unchanged(request) {
            guard.unpin();
        }

        let sent = match &mut permit {
            // A bridge keeps the events of an absent client by itself.
            Some(permit)
                if request.route.rechecks_streams && request.route.jwt().is_some() && !live.is_bridged() =>
            {
                let send = || self.request_stream(request, live, replica, stream, &headers);
                out_of_line(|| sole_reader::continue_or_request(send, &headers, permit)).await
            }
            Some(permit) => {
                out_of_line(|| {
                    sole_reader::request_exclusive(
                        || self.request_stream(request, live, replica, stream, &headers),
                        permit,
                    )
                })
                .await
            }
            None => {
                let pending = PendingResponse::new(request, live);
                let sent = self.send(request, live, replica, headers).await;
                pending.finish();
                sent
            }
        };
        let mut response = match sent {
            Ok(response) if response.status().is_success() => response,
            failed => {
                let (observation, sent) = out_of_line(|| {
                    observe(upstream, &request.method, &request.headers, buffered_body(request), failed)
                })
                .await;
                let is_safe = self.may_repeat(request, id.nonce);
                let next = call.on_attempt(&mut live.recovery().link.locked(), observation, is_safe);
                match next {
                    AfterAttempt::PassOn => sent?,
                    AfterAttempt::Repair => return Ok(Attempt::NeedsRepair(observation, Some(sent))),
                }
            }
        };

        upstream.record_response();
        // On an error, a balancer may set the cookie of a replica that does not have the session.
        if response.status().is_success() {
            if live.link().is_in_doubt() && is_call(request) {
                live.recovery().link.locked().on_served_call();
            }
            if upstream.update_cookies(response.headers()) {
                self.deps.table.change_if_current(live, |record| upstream.write_to(record));
            }
            if !permit.as_ref().is_some_and(ReadPermit::has_ended) && live.confirm() {
                self.deps.metrics.count_takeover("reattach", "served");
                self.deps.metrics.record_takeover_time(id.birth.opener);
                tracing::debug!(target: SESSION, "this node continues the session, which another node owned");
                response.extensions_mut().insert(DelayedByTakeover);
            }
            if losses::is_first_use(&self.record_updater, request, live) {
                out_of_line(|| losses::record_use(&self.deps, live)).await;
            }
            if request.method == Method::DELETE {
                out_of_line(|| self.delete_session(live)).await?;
                *response.status_mut() = StatusCode::OK; // the Python SDK treats any other success as a failure
            }
        }

        if mcp::work::may_concern_task(buffered_body(request)) && is_sidecar(replica, &self.deps.cluster) {
            let work = live.recovery().sidecar_work.get_or_init(Arc::default);
            response = out_of_line(|| work.track(request, response, live.renewals > 0)).await?;
        }
        self.mark_accepts_priming(request, id.nonce, &mut response);

        let response =
            self.record_updater.observe(request, id.nonce, with_client_session_id(request, response));
        let response = event_ids::with_id_marks(live, stream, response);
        Ok(Attempt::Served(attach_guards(response, guard, permit)))
    }

    /// Tells the entry node if the client accepts priming events although its server speaks an older revision.
    fn mark_accepts_priming(&self, request: &RoutedRequest, nonce: Nonce, response: &mut Response) {
        let table = &self.deps.table;
        if request.method == Method::POST
            && mcp::is_event_stream(response.headers())
            && !mcp::has_priming_events(&request.headers)
            && table.record(nonce).is_some_and(|record| mcp::offers_priming_events(&record.initialize))
        {
            response.extensions_mut().insert(AcceptsPriming);
        }
    }

    async fn request_stream(
        &self,
        request: &RoutedRequest,
        live: &LiveSession,
        replica: &Arc<Replica>,
        stream: Option<SessionStream>,
        headers: &Headers,
    ) -> SendResult {
        sole_reader::resume_or_reopen(|headers| self.send(request, live, replica, headers), stream, headers)
            .await
    }

    /// Sends a request after rechecking the lease, because this process may have been paused.
    async fn send(
        &self,
        request: &RoutedRequest,
        live: &LiveSession,
        replica: &Arc<Replica>,
        headers: Headers,
    ) -> SendResult {
        if !self.deps.may_send(live) {
            return Err(MOVED);
        }
        self.deps.backends.send(request, replica, headers).await
    }

    /// Waits for a repair. Breaks with the client's response, unless the request should be resent.
    async fn repair(
        &self,
        request: &RoutedRequest,
        live: &Arc<LiveSession>,
        call: &mut CallRetry,
        cause: Observation,
        response: Option<SendResult>,
    ) -> ControlFlow<SendResult> {
        let has_no_server = matches!(cause, Observation::Exited | Observation::Asleep);
        if request.method == Method::DELETE {
            self.deps.backends.spawn_deletes(live.delete_request().filter(|_| response.is_none()));
            return ControlFlow::Break(self.delete_session(live).await.map(|()| Response::new(full(""))));
        }
        if has_no_server && request.kind == RequestKind::Resumes && !event_ids::has_ticket(request) {
            return ControlFlow::Break(Err(Refusal::maybe_run(Reason::OwnerLost))); // the stream ended with its server
        }
        if has_no_server && call.has_new_session() {
            return ControlFlow::Break(Err(Refusal::not_run(Reason::UpstreamBroke)));
        }

        let prober = Prober::new(&self.deps.backends, live.route(), request);
        let repairing = self.recovery.repair(live, &prober, cause, call.is_last_session());
        // No host has the call yet, so only this node knows that it has not run. The repair outlives the call.
        let is_unsent = has_no_server && is_call(request) && !matches!(response, Some(Err(_)));
        let repaired = match request.route.call_timeout {
            Some(limit) if is_unsent => tokio::time::timeout(limit, repairing).await.ok(),
            Some(_) | None => Some(repairing.await),
        };
        let Some(repaired) = repaired else {
            let may_have_run = request.sent.may_have_run(); // at a former owner
            return ControlFlow::Break(Err(Refusal::Undelivered {
                reason: Reason::CallTimeout,
                may_have_run,
            }));
        };
        let of_unknown = *live.recovery().rejection_of_unknown.locked();
        ControlFlow::Break(match (call.on_repair(repaired.outcome, of_unknown), response) {
            (AfterRepair::Send, _) => return ControlFlow::Continue(()),
            (AfterRepair::PassOn, Some(Ok(response))) => mask_not_found(request, response).await,
            (AfterRepair::PassOn | AfterRepair::Fail { may_have_run: true }, Some(sent)) => sent,
            (AfterRepair::PassOn | AfterRepair::Fail { .. }, _) => repaired.failure,
        })
    }

    /// Ends a session at its client's request, and waits briefly until its standbys know.
    ///
    /// # Errors
    /// If the deletion of the session's saved state is not confirmed.
    async fn delete_session(&self, live: &Arc<LiveSession>) -> Result<(), Refusal> {
        let state = self.deps.table.record(live.nonce).and_then(|record| record.state());
        let ended = self.deps.table.end(live.nonce, GoneReason::Deleted);
        // Another request may have reinitialized the session meanwhile.
        self.deps.backends.spawn_deletes(
            ended.filter(|ended| !Arc::ptr_eq(ended, live)).and_then(|other| other.delete_request()),
        );
        self.deps.replicator.replicate_end(live.nonce, GoneReason::Deleted).await;
        if let Some(state) = state.filter(|state| state.content != StateContent::RecordOnly) {
            return self.saver.delete(&state).await;
        }
        self.saver.finish_ended().await;
        Ok(())
    }
}

/// Keeps the session in use, and the `permit` to read its stream, until the response's body ends.
#[inline]
fn attach_guards(response: Response, mut guard: SessionGuard, permit: Option<ReadPermit>) -> Response {
    let is_buffered = response.body().as_full().is_some();
    if !is_buffered && mcp::is_event_stream(response.headers()) {
        guard.set_resumable();
    }

    match permit {
        Some(permit) if mcp::is_event_stream(response.headers()) => {
            let is_compressed = mcp::is_compressed(response.headers());
            response.map(|body| sole_reader::exclusive_body(permit, body, guard, is_compressed))
        }
        Some(_) | None if is_buffered => response,
        Some(_) | None => response.map(|body| body.through(guard)),
    }
}

/// Returns whether a request is a call that can't be repeated, and that continues no task or request state.
fn starts_unsafe_work(request: &RoutedRequest) -> bool {
    request.is_unsafe_to_repeat()
        && is_call(request)
        && mcp::work::WorkRequest::read(buffered_body(request)).is_none()
}

/// Returns whether the response to a request changes nothing in its session's record.
fn leaves_record_unchanged(request: &RoutedRequest) -> bool {
    match request.kind {
        RequestKind::NotRepeatable | RequestKind::Repeatable => request.method == Method::POST,
        RequestKind::Resumes => true,
        RequestKind::ListsTools
        | RequestKind::SetsLevel
        | RequestKind::Subscribes
        | RequestKind::Unsubscribes
        | RequestKind::Listens => false,
    }
}
