//! Opens a session at the first replica that accepts `initialize`.
//!
//! `initialize` is safe to repeat, so the next replica is tried if one refuses, and in parallel if one is slow. The first
//! acceptance wins, and the other sessions are deleted. Attempts run to completion even if the client gives up, so that
//! replica health is always recorded.

use super::choice::{Choice, OverdueGuard};
use super::faults;
use super::logins::check_challenge;
use super::remote::TranslatorReplicas;
use super::requests::SessionToDelete;
use super::results::await_first_data;
use super::routes::Backends;
use super::translation::{InitializeOutcome, Translation};
use super::upstream_session::{UpstreamSession, response_cookies};
use super::upstreams::accounts::mark_session;
use crate::routed_request::{Directive, RoutedRequest};
use crate::timers::{HEDGE_DELAY, OPEN_TIMEOUT, OPTIONAL_TRANSLATION_TIMEOUT, SLOW_OPEN_TIME};
use bytes::Bytes;
use hyper::{Method, StatusCode, header};
use proto::id::{Birth, Principal};
use proto::protocol::OnLoss;
use proto::wire::{Reason, Refusal, StateRef};
use ringway_accounts::Enrollment;
use ringway_cluster::random_u64;
use ringway_config::Route;
use ringway_http::headers::FieldValue;
use ringway_http::headers::{ACCOUNT, CALLER_VALUES, Headers, SESSION_ID, name};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_log::request_context::with_current;
use ringway_mcp as mcp;
use ringway_os::clock;
use ringway_upstream::Replica;
use ringway_upstream::request::{MergerStart, StartReason, UpstreamRequest};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Candidates {
    /// Fails if all replicas have failed recently, so that the entry node can try another node.
    Healthy,
    All,
}

/// A client's `initialize`, which may be sent to several replicas.
#[derive(Debug)]
pub(crate) struct InitializeRequest {
    pub(crate) route: Arc<Route>,
    target: String,
    pub(crate) headers: Headers,
    body: Bytes,
    caller: Principal,
    /// Durable state saved by the session's previous servers.
    pub(crate) state: Option<StateRef>,
    pub(crate) merger: MergerStart,
    pub(crate) translation: Translation,
    pub(crate) start: StartReason,
}

impl InitializeRequest {
    pub(crate) fn new(
        route: &Arc<Route>,
        target: &str,
        mut headers: Headers,
        body: Bytes,
        caller: Principal,
    ) -> Self {
        headers.remove(SESSION_ID); // no session exists yet
        headers.remove(header::ACCEPT_ENCODING); // the response is read here, so it must not be compressed
        let translation = if mcp::is_modern(&headers) { Translation::Never } else { Translation::IfRefused };
        Self {
            route: route.clone(),
            target: target.to_owned(),
            headers,
            body,
            caller,
            state: None,
            merger: MergerStart::default(),
            translation,
            start: StartReason::Request,
        }
    }

    pub(crate) fn from_request(request: &RoutedRequest) -> Result<Self, Refusal> {
        let RequestBody::Buffered(body) = &request.body else {
            return Err(Refusal::not_run(Reason::UpstreamInvalid)); // never on an MCP route
        };
        let RoutedRequest { route, target, headers, caller, client_ip, .. } = request;
        let mut handshake = Self::new(route, target, headers.clone(), body.clone(), caller.principal());
        handshake.merger.client_ip = *client_ip;
        if matches!(request.directive, Some(Directive::TranslateIfStateless | Directive::OpenBeside(_)))
            && handshake.translation == Translation::IfRefused
            && route.on_loss == OnLoss::Reinitialize
        {
            handshake.translation = Translation::IfStateless;
        }
        Ok(handshake)
    }
}

/// An upstream's response to `initialize`.
#[derive(Debug)]
pub(crate) struct OpenResponse {
    pub(crate) response: Response,
    pub(crate) replica: Arc<Replica>,
    pub(crate) cleanup: SessionCleanup,
    /// Whether the server has answered with an error, which may be the client's fault or its own.
    is_refused: bool,
}

impl OpenResponse {
    /// Returns whether the refusal concerns the client's credential. Replicas may know different tokens.
    fn is_denial(&self) -> bool {
        matches!(self.response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
    }

    /// Records a refusal as the replica's failure, since another replica has accepted the same request.
    fn blame_replica(&self) {
        if self.is_denial() {
            return;
        }
        // A diagnosed fault has a better description.
        if self.replica.takes_new_work(clock::now) {
            let status = self.response.status();
            self.replica.record_error(format!(
                "it refused an initialize with {status} that another replica accepted"
            ));
        }
        self.replica.record_failure(clock::now());
        self.replica.set_faulty(true);
    }
}

/// One response to `initialize`, with the start of its body.
struct InitializeResponse {
    response: Response,
    first_data: Bytes,
    cleanup: SessionCleanup,
}

impl InitializeResponse {
    fn has_session(&self) -> bool {
        self.cleanup.session.is_some()
    }
}

/// Deletes a newly opened upstream session on drop, unless disarmed.
#[derive(Debug)]
pub(crate) struct SessionCleanup {
    backends: Arc<Backends>,
    session: Option<SessionToDelete>,
}

impl SessionCleanup {
    /// Leaves the upstream session open.
    pub(crate) fn disarm(mut self) {
        self.session = None;
    }
}

impl Drop for SessionCleanup {
    fn drop(&mut self) {
        if let (Some(session), Ok(_)) = (self.session.take(), Handle::try_current()) {
            self.backends.spawn_deletes([session]);
        }
    }
}

/// The attempts in flight. They are detached on drop, not aborted.
#[derive(Default)]
struct OpenAttempts(JoinSet<Result<OpenResponse, Refusal>>);

impl OpenAttempts {
    async fn first_success(&mut self) -> Option<OpenResponse> {
        loop {
            if let Ok(Ok(opened)) = self.0.join_next().await? {
                return Some(opened);
            }
        }
    }
}

impl Drop for OpenAttempts {
    fn drop(&mut self) {
        self.0.detach_all();
    }
}

impl Backends {
    /// Opens a session at a replica that is not in `tried`. Returns the first refusal if no replica accepts.
    ///
    /// `rank` is this node's index on the ring, which keeps the first sessions of all nodes from landing on one replica.
    pub(crate) async fn open_hedged(
        self: &Arc<Self>,
        handshake: &Arc<InitializeRequest>,
        tried: &mut Vec<Arc<Replica>>,
        candidates: Candidates,
        rank: usize,
    ) -> Result<OpenResponse, Refusal> {
        let backend = self.backend(&handshake.route);
        backend.replicas.wait_resolved().await;
        let turn = backend.next_session_turn().wrapping_add(rank);
        let mut deadline = Instant::now() + OPEN_TIMEOUT;
        let mut refused = Vec::<OpenResponse>::new();
        let mut attempts = OpenAttempts::default();
        let mut refusal = Refusal::not_run(Reason::UpstreamUnreachable);
        // Recently failed replicas are tried only after all healthy ones.
        let mut allow_failed = candidates == Candidates::All;
        loop {
            // A canary must not get the sessions of replicas that are only slow.
            let is_awaited = |replica: &&Arc<Replica>| {
                let has_refused = refused.iter().any(|refused| Arc::ptr_eq(&refused.replica, replica));
                !attempts.0.is_empty() && !has_refused && replica.is_healthy()
            };
            let weight_min =
                tried.iter().filter(is_awaited).map(|replica| replica.weight()).max().unwrap_or(0);
            let is_skipped = |replica: &Arc<Replica>| {
                replica.weight() < weight_min || tried.iter().any(|other| Arc::ptr_eq(other, replica))
            };
            // A client with a bad token must not wait for replicas that are down.
            let next =
                backend.next_to_open(turn, is_skipped, allow_failed && refused.is_empty(), clock::now());
            let is_last = next.is_none();
            let wake_at = match next {
                Some((replica, choice)) => {
                    tried.push(replica.clone());
                    if replica.upstream.is_local() {
                        // A child process or a merger has its own timeout, and cancelling its start stops it.
                        return self.clone().open_at(handshake.clone(), replica).await;
                    }
                    attempts
                        .0
                        .spawn(with_current(self.clone().open_with_timeout(handshake.clone(), replica)));
                    allow_failed |= choice == Choice::Healthy;
                    if choice == Choice::Trial {
                        continue; // don't wait for a recently failed replica: try the next in parallel
                    }
                    deadline.min(Instant::now() + HEDGE_DELAY)
                }
                None if attempts.0.is_empty() => break,
                None => deadline.min(Instant::now() + HEDGE_DELAY),
            };
            match timeout_at(wake_at, attempts.0.join_next()).await {
                Ok(Some(Ok(Ok(opened)))) if opened.is_refused => {
                    deadline = deadline.min(Instant::now() + SLOW_OPEN_TIME);
                    refused.push(opened);
                }
                Ok(Some(Ok(Ok(opened)))) => {
                    refused.iter().for_each(OpenResponse::blame_replica);
                    return Ok(opened);
                }
                Ok(Some(Ok(Err(why)))) => refusal = why,
                Ok(Some(Err(_)) | None) => {}
                // If only failed replicas were tried, another node may have healthier ones.
                Err(_) if wake_at == deadline || (is_last && !allow_failed) => break,
                Err(_) => {}
            }
        }

        let status = refused.first().ok_or(refusal)?.response.status().as_u16();
        let may_be_own_fault =
            refused.iter().any(|own| !own.is_denial() && !self.has_common_address(&own.replica));
        // If another node's sidecar accepts, the entry node should try other nodes.
        if may_be_own_fault
            && candidates == Candidates::Healthy
            && Box::pin(self.opens_remotely(handshake)).await
        {
            refused.iter().for_each(OpenResponse::blame_replica);
            return Err(Refusal::not_run(Reason::UpstreamStatus(status)));
        }
        Ok(refused.swap_remove(0))
    }

    async fn opens_remotely(self: &Arc<Self>, handshake: &Arc<InitializeRequest>) -> bool {
        let opened = timeout(SLOW_OPEN_TIME, self.open_remote(handshake)).await;
        matches!(opened, Ok(Some(opened)) if !opened.is_refused)
    }

    /// Opens a session at the first remote replica that responds. For sessions that already have this node as their owner.
    pub(crate) async fn open_remote(
        self: &Arc<Self>,
        handshake: &Arc<InitializeRequest>,
    ) -> Option<OpenResponse> {
        let mut attempts = OpenAttempts::default();
        for replica in self.remote_replicas(&handshake.route, random_u64()).await {
            let opening = self.clone().open_with_timeout(handshake.clone(), replica);
            attempts.0.spawn(with_current(opening));
            if let Ok(Some(opened)) = timeout(HEDGE_DELAY, attempts.first_success()).await {
                return Some(opened);
            }
        }
        attempts.first_success().await
    }

    /// Opens a session at one replica and records the replica's health and slowness.
    pub(crate) async fn open_with_timeout(
        self: Arc<Self>,
        handshake: Arc<InitializeRequest>,
        replica: Arc<Replica>,
    ) -> Result<OpenResponse, Refusal> {
        let overdue = async {
            sleep(HEDGE_DELAY).await;
            let _overdue = OverdueGuard::new(replica.clone());
            sleep(SLOW_OPEN_TIME - HEDGE_DELAY).await;
            record_slow_open(&handshake.route, &replica);
            sleep(OPEN_TIMEOUT - SLOW_OPEN_TIME).await;
        };
        let opened = tokio::select! {
            biased;
            opened = self.open_at(handshake.clone(), replica.clone()) => opened,
            () = overdue => Err(Refusal::not_run(Reason::UpstreamUnreachable)),
        };
        match &opened {
            Ok(opened) if opened.response.headers().contains_key(ACCOUNT) => {} // not the server's response
            Ok(opened) if opened.is_refused => replica.record_response(),
            Ok(_) => replica.record_open(),
            // This node is overloaded, which is not the replica's fault.
            Err(Refusal::Undelivered { reason: Reason::Overloaded, .. }) => {}
            Err(Refusal::Undelivered {
                reason: Reason::UpstreamUnreachable | Reason::StateUnavailable(_),
                ..
            }) => {
                replica.record_unreachable(clock::now());
            }
            Err(_) => {
                replica.record_failure(clock::now());
                replica.set_faulty(true);
            }
        }
        opened
    }

    /// Opens a session at one replica: the server's own, or else a translated one.
    pub(super) async fn open_at(
        self: Arc<Self>,
        handshake: Arc<InitializeRequest>,
        replica: Arc<Replica>,
    ) -> Result<OpenResponse, Refusal> {
        // Read first, so that a change during the handshake leaves the session outdated.
        let enrollment = match handshake.route.account() {
            Some(scope) => Some(
                self.accounts.enrollment(scope, handshake.caller).await.unwrap_or(Enrollment::UNCONNECTED),
            ),
            None => None,
        };
        let InitializeResponse { mut response, first_data, mut cleanup } = match enrollment {
            Some(Enrollment::UNCONNECTED) => {
                Box::pin(self.send_initialize(&handshake, &replica, false)).await?
            }
            Some(_) | None => self.negotiate(&handshake, &replica).await?,
        };
        if let Some(enrollment) = enrollment {
            mark_session(&mut response, &first_data, enrollment, handshake.start != StartReason::Request);
        }
        if response.headers().contains_key(ACCOUNT) {
            cleanup.session = None;
            return Ok(OpenResponse { response, replica, cleanup, is_refused: false });
        }

        let InitializeRequest { route, target, headers, body, .. } = &*handshake;
        let is_challenge = response.status() == StatusCode::UNAUTHORIZED && !replica.upstream.is_local();
        if is_challenge {
            check_challenge(&replica, headers, response.headers());
        }
        if faults::is_endpoint(route, target) {
            faults::record_initialize(route, &replica, headers, body, &response, &first_data);
            if is_challenge {
                self.check_need_for_account(route, &replica, headers, response.headers());
            }
        }
        let is_refused = faults::is_refusal(&response, &first_data);
        Ok(OpenResponse { response, replica, cleanup, is_refused })
    }

    async fn negotiate(
        self: &Arc<Self>,
        handshake: &InitializeRequest,
        replica: &Arc<Replica>,
    ) -> Result<InitializeResponse, Refusal> {
        let translate = || {
            Box::pin(async {
                replica.set_refuses_sessions(true); // now, since the client may give up during a slow start
                let translated = self.send_initialize(handshake, replica, true).await;
                replica.set_refuses_sessions(translated.as_ref().is_ok_and(InitializeResponse::has_session));
                translated
            })
        };

        let mut failed = None;
        if handshake.translation == Translation::Again || replica.refuses_sessions() {
            match translate().await {
                Ok(translated) if translated.has_session() => return Ok(translated),
                other => failed = Some(other),
            }
        }

        let direct = self.send_initialize(handshake, replica, false).await?;
        let reception = InitializeOutcome::classify(&handshake.body, &direct.response, &direct.first_data);
        let translated = match (reception, handshake.translation, failed) {
            (InitializeOutcome::Other, ..) | (_, Translation::Never, _) => return Ok(direct),
            (_, _, Some(failed)) => failed?,
            (InitializeOutcome::RefusesSessions, _, None) => translate().await?,
            (InitializeOutcome::Stateless, Translation::IfStateless, None) => {
                let translated = timeout(OPTIONAL_TRANSLATION_TIMEOUT, translate()).await;
                let translated = translated.ok().and_then(Result::ok);
                return Ok(translated.filter(InitializeResponse::has_session).unwrap_or(direct));
            }
            (InitializeOutcome::Stateless, Translation::IfRefused | Translation::Again, None) => {
                return Ok(direct);
            }
        };
        let is_challenge =
            matches!(translated.response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        Ok(if translated.has_session() || is_challenge { translated } else { direct })
    }

    /// Sends `initialize` to one replica, or to a translator for it. Delivery errors are reported as safe to retry.
    async fn send_initialize(
        self: &Arc<Self>,
        handshake: &InitializeRequest,
        replica: &Arc<Replica>,
        translates: bool,
    ) -> Result<InitializeResponse, Refusal> {
        let as_retryable = |refusal| match refusal {
            Refusal::Undelivered { reason, .. } => Refusal::not_run(reason),
            Refusal::Gone(why) => Refusal::Gone(why),
        };

        let InitializeRequest { route, target, headers, body, caller, state, merger, .. } = handshake;
        let request = UpstreamRequest {
            route,
            method: Method::POST,
            target,
            headers: headers.clone_to_extend(),
            body: &RequestBody::Buffered(body.clone()),
            is_valid_json: false,
            caller: Some(*caller),
            key_derivation: None,
            state: state.as_ref(),
            merger: Some(merger),
            start: handshake.start,
            client_link: None,
            client: None,
        };

        let sent = if translates {
            let turn = self.backend(route).next_round_robin_index();
            let others = Box::new(TranslatorReplicas { backends: self.clone(), route: route.clone(), turn });
            self.upstreams.open_translated(route, replica, others, request).await
        } else {
            self.send_upstream(replica, request).await
        };
        let response = sent.map_err(as_retryable)?;
        let status = response.status();
        if status.is_server_error() && faults::suspect_token(replica, headers, status).is_none() {
            replica.record_error(format!("it answered initialize with {status}"));
            return Err(Refusal::not_run(Reason::UpstreamStatus(status.as_u16())));
        }

        let session =
            response.headers().get(SESSION_ID).filter(|_| status.is_success()).map(FieldValue::to_value);
        let session = session.map(|session| {
            let cookies = response_cookies(replica, response.headers());
            let upstream = UpstreamSession::new(replica.clone(), session, cookies, None);
            upstream.count_guard.release();
            let credentials = [name::AUTHORIZATION, name::COOKIE, CALLER_VALUES]
                .into_iter()
                .filter_map(|name| Some((name, headers.get_owned(name)?)));
            SessionToDelete {
                route: route.clone(),
                path: route.mcp_path(target).to_owned(),
                upstream,
                headers: credentials.collect(),
            }
        });
        let cleanup = SessionCleanup { backends: self.clone(), session };
        self.check_session_len(replica, &response)?;
        let (response, first_data) = await_first_data(response)
            .await
            .inspect_err(|_| replica.record_error("its response to initialize broke off"))
            .map_err(as_retryable)?;
        Ok(InitializeResponse { response, first_data, cleanup })
    }

    pub(super) fn session_len_max(&self) -> usize {
        Birth::upstream_session_len_max(!self.cluster.is_isolated())
    }

    fn check_session_len(&self, replica: &Replica, response: &Response) -> Result<(), Refusal> {
        let len = response.headers().get(SESSION_ID).map_or(0, |id| id.as_bytes().len());
        let len_max = self.session_len_max();
        if len <= len_max {
            return Ok(());
        }
        replica.diagnose(
            &format!("its session ids are longer than the limit of {len_max} bytes"),
            "have the server issue shorter ids; a gateway's ids grow with its targets",
        );
        Err(Refusal::not_run(Reason::LongSessionId(len_max as u32)))
    }
}

fn record_slow_open(route: &Route, replica: &Replica) {
    let message = format!("no answer to initialize within {SLOW_OPEN_TIME:?}");
    tracing::warn!(route = route.path, upstream = %replica, "{message}; new sessions go to other upstreams first");
    replica.record_error(message);
    replica.record_failure(clock::now());
}
