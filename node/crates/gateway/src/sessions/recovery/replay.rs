//! Opens a new upstream session from a session's record, as if the client had connected again.

use super::observe::SendResult;
use super::search::Prober;
use crate::backends::Backends;
use crate::backends::opening::{Candidates, InitializeRequest, OpenResponse, SessionCleanup};
use crate::backends::results::read_result;
use crate::backends::translation::Translation;
use crate::backends::upstream_session::{UpstreamSession, was_translated};
use crate::timers::{MCP_HANDSHAKE_TIMEOUT, OPEN_TIMEOUT, SETTINGS_WAIT};
use bytes::Bytes;
use futures_util::future::try_join_all;
use hyper::header::HeaderValue;
use proto::wire::{Reason, Record, Refusal, StateRef};
use ringway_bridge::MERGED_START_TIMEOUT;
use ringway_config::{Route, Upstream};
use ringway_decisions::link::Observation;
use ringway_http::cookies::Cookies;
use ringway_http::headers::FieldValue;
use ringway_http::headers::{Headers, PROTOCOL_VERSION, SESSION_ID};
use ringway_mcp::{self as mcp, Message};
use ringway_upstream::Replica;
use ringway_upstream::request::{MergerStart, StartReason};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Limit on rounds over the replicas. A balancer without health checks sends some attempts to dead ones.
const ROUNDS_MAX: usize = 6;
/// One exit during a subscription may have had another cause.
const FATAL_REPLAYS_MAX: u32 = 2;
/// The settings that a stdio server gets at once: half of what a shared server queues for a session.
const PIPELINED_MAX: usize = 128;

/// Why no session was opened, and the client's response if that is final.
pub(super) type OpenFailure = (Observation, SendResult);

pub(super) const INCOMPATIBLE: OpenFailure =
    (Observation::Incompatible, Err(Refusal::not_run(Reason::UpstreamInvalid)));

const EXITED: Refusal = Refusal::not_run(Reason::UpstreamBroke);

pub(super) struct HandshakeReplay<'a> {
    backends: &'a Arc<Backends>,
    handshake: Arc<InitializeRequest>,
    /// The protocol version that the client negotiated.
    negotiated: Option<HeaderValue>,
    /// The cookies with which the new session begins.
    cookies: Cookies,
}

/// A new upstream session, which ends when dropped.
pub(super) struct SpareSession {
    pub(super) upstream: UpstreamSession,
    pub(super) cleanup: SessionCleanup,
    /// The client's headers for requests in this session.
    headers: Headers,
    /// Whether the session has the protocol version that the client knows. Otherwise it only serves as a control.
    pub(super) is_compatible: bool,
    /// Whether the server has received `notifications/initialized`.
    is_initialized: bool,
    /// `list_changed` notifications for the client.
    pub(super) list_changes: Vec<Message>,
}

impl<'a> HandshakeReplay<'a> {
    pub(super) fn new(
        Prober { backends, route, target, client_ip, is_for_listener, .. }: &'a Prober,
        record: &Record,
        mut headers: Headers,
        cookies: Cookies,
        state: Option<StateRef>,
    ) -> Self {
        cookies.add_to_request(&mut headers);
        let negotiated = headers.take(PROTOCOL_VERSION);
        let body = match &*record.initialize {
            [] => substitute_initialize(negotiated.as_ref()),
            recorded => Bytes::copy_from_slice(recorded),
        };
        let mut handshake = InitializeRequest::new(route, target, headers, body, record.birth.principal);
        handshake.state = state;
        handshake.start = if *is_for_listener { StartReason::Listener } else { StartReason::Recovery };
        if was_translated(record) {
            handshake.translation = Translation::Again;
        }
        handshake.merger =
            MergerStart { session: Some(record.nonce), members: record.members(), client_ip: *client_ip };
        Self { backends, handshake: Arc::new(handshake), negotiated, cookies }
    }

    /// Opens a session at one replica, even one that is not [compatible](SpareSession::is_compatible).
    pub(super) async fn open_at(&self, replica: &Arc<Replica>) -> Result<SpareSession, OpenFailure> {
        let opened = self.backends.clone().open_with_timeout(self.handshake.clone(), replica.clone()).await;
        self.accept(opened.map_err(inconclusive_failure)?).await
    }

    /// Opens a session at one of this node's replicas, or else at another node.
    pub(super) async fn open_anywhere(&self, rank: usize) -> Result<SpareSession, OpenFailure> {
        let route = &self.handshake.route;
        // A hung replica would delay each of its sessions by a timeout.
        let is_healthy =
            self.backends.backend(route).replicas.current().iter().any(|replica| replica.is_healthy());
        if !is_healthy && let Some(opened) = self.backends.open_remote(&self.handshake).await {
            return self.accept_compatible(opened).await;
        }

        let failure = match self.open_at_own(rank).await {
            Err(failure @ (Observation::Inconclusive, _)) => failure,
            opened => return opened,
        };
        if self.backends.has_failed_only_here(route).await {
            return self.open_at_own(rank).await; // the host now chooses another node
        }
        if is_healthy && let Some(opened) = self.backends.open_remote(&self.handshake).await {
            return self.accept_compatible(opened).await;
        }
        Err(failure)
    }

    /// Tries this node's replicas until one opens a session. Otherwise returns the most informative failure.
    async fn open_at_own(&self, rank: usize) -> Result<SpareSession, OpenFailure> {
        let mut tried = Vec::new();
        let mut failure = None::<OpenFailure>;
        let mut rounds = 1..ROUNDS_MAX;
        loop {
            match self.backends.open_hedged(&self.handshake, &mut tried, Candidates::All, rank).await {
                Ok(opened) => match self.accept_compatible(opened).await {
                    Ok(spare) => return Ok(spare),
                    Err(next) if matches!(failure, None | Some((Observation::Inconclusive, _))) => {
                        failure = Some(next)
                    }
                    Err(_) => {}
                },
                Err(Refusal::Undelivered {
                    reason: Reason::UpstreamStatus(502..=504) | Reason::UpstreamBroke,
                    ..
                }) if !tried.iter().any(|replica| replica.upstream.is_bridged())
                    && rounds.next().is_some() =>
                {
                    tried.clear()
                }
                Err(refusal) => return Err(failure.unwrap_or_else(|| inconclusive_failure(refusal))),
            }
        }
    }

    async fn accept_compatible(&self, opened: OpenResponse) -> Result<SpareSession, OpenFailure> {
        let spare = self.accept(opened).await?;
        if spare.is_compatible { Ok(spare) } else { Err(INCOMPATIBLE) }
    }

    async fn accept(&self, opened: OpenResponse) -> Result<SpareSession, OpenFailure> {
        let OpenResponse { response, replica, cleanup, .. } = opened;
        match response.status().as_u16() {
            200..300 if mcp::is_compressed(response.headers()) => return Err(INCOMPATIBLE), // can't be parsed
            200..300 => {}
            400 => return Err(INCOMPATIBLE),
            401 | 403 => return Err((Observation::Unauthorized, Ok(response))),
            status => return Err(inconclusive_failure(Refusal::not_run(Reason::UpstreamStatus(status)))),
        }

        let mut cookies = self.cookies.clone();
        replica.update_cookies(&mut cookies, response.headers());
        let session = response.headers().get(SESSION_ID).map(FieldValue::to_value);
        // Held from here on, so that a failed or cancelled handshake leaves no child process behind.
        let upstream = session.map(|session| self.backends.attach_session(replica.clone(), session, cookies));

        let outcome = read_result(response).await;
        if let Some(Err(error)) = &outcome
            && let Some(reason) = mcp::read_host_reason(&error["data"])
        {
            return Err(inconclusive_failure(Refusal::not_run(reason)));
        }

        let Some(Ok(result)) = outcome else {
            tracing::warn!(
                route = self.handshake.route.path,
                "a server rejected initialize during session recovery; keeping the session"
            );
            return Err(inconclusive_failure(Refusal::not_run(Reason::UpstreamInvalid)));
        };

        let version = result["protocolVersion"].as_str().unwrap_or_default();
        let is_same_version = self.negotiated.as_ref().is_none_or(|negotiated| negotiated == version);
        // The stand-in for an unconnected server had to choose the revision without knowing the server.
        let has_account = self.handshake.route.account().is_some();
        let upstream = upstream.ok_or(INCOMPATIBLE)?;
        let mut headers = self.handshake.headers.clone();
        if let Ok(version) = HeaderValue::from_bytes(version.as_bytes()) {
            headers.insert(PROTOCOL_VERSION, version);
        }
        Ok(SpareSession {
            upstream,
            cleanup,
            headers,
            is_compatible: is_same_version || has_account,
            is_initialized: false,
            list_changes: list_changes(&result["capabilities"], has_account),
        })
    }
}

impl SpareSession {
    /// Pings the session after its handshake, since some servers accept no ping earlier.
    pub(super) async fn ping(&mut self, prober: &Prober) -> Observation {
        match self.finish_handshake(prober).await {
            Ok(prober) => prober.ping(&self.upstream, false).await.0,
            Err(_) => Observation::Inconclusive,
        }
    }

    /// Returns `prober` with this session's protocol version.
    pub(super) fn with_version(&self, prober: &Prober) -> Prober {
        let mut prober = prober.clone();
        if let Some(version) = self.headers.get(PROTOCOL_VERSION) {
            prober.headers.insert(PROTOCOL_VERSION, version);
        }
        prober
    }

    /// Completes the handshake, and restores the client's log level and subscriptions. Counts in `fatal_replays` if a stdio
    /// server exits on a subscription.
    pub(super) async fn complete(
        &mut self,
        prober: &Prober,
        record: &Record,
        fatal_replays: &AtomicU32,
    ) -> Result<(), Refusal> {
        let level = record.log_level.iter().map(|level| (mcp::Method::SetLevel, json!({"level": level})));
        let subscriptions = record
            .subscriptions
            .iter()
            .filter(|_| !skips_subscriptions(fatal_replays))
            .map(|uri| (mcp::Method::Subscribe, json!({"uri": uri})));
        let settings =
            Vec::from_iter(level.chain(subscriptions).enumerate().map(|(number, (method, params))| {
                Message::request(json!(format!("ringway-{number}")), method, params)
            }));

        let prober = self.finish_handshake(prober).await?;
        if prober.route.command().is_none() || settings.is_empty() {
            return restore(&prober, &self.upstream, settings, 1).await;
        }
        let subscribes = settings.iter().any(|setting| setting.method() == mcp::Method::Subscribe);
        // The task ends with the process at the latest.
        let (upstream, route) = (self.upstream.clone_without_load(), prober.route.clone());
        let (outcome, restoring) = tokio::sync::oneshot::channel();
        ringway_runtime::spawn(async move {
            if let Err(Err(refusal)) =
                outcome.send(restore(&prober, &upstream, settings, PIPELINED_MAX).await)
            {
                tracing::warn!(route = prober.route.path, %refusal, "can't restore a session's settings");
            }
        });
        let Ok(restored) = tokio::time::timeout(SETTINGS_WAIT, restoring).await else {
            tracing::warn!(
                route = route.path,
                "a new server has not confirmed a session's log level or subscriptions; calls follow them"
            );
            return Ok(());
        };
        let restored = restored.unwrap_or(Err(EXITED));
        if subscribes && restored == Err(EXITED) {
            fatal_replays.fetch_add(1, Relaxed);
        }
        restored
    }

    /// Sends `notifications/initialized` once. Returns the prober for this session.
    async fn finish_handshake(&mut self, prober: &Prober) -> Result<Prober, Refusal> {
        let mut prober = Prober { headers: self.headers.clone(), ..prober.clone() };
        if self.upstream.is_bridged() {
            // A bridge would put the server's own requests on these calls' event streams, which no client reads.
            prober.headers.insert(hyper::header::ACCEPT, ringway_http::headers::JSON);
        }
        if !self.is_initialized {
            send(&prober, &self.upstream, &Message::signal(mcp::Method::Initialized)).await?;
            self.is_initialized = true;
        }
        Ok(prober)
    }
}

async fn restore(
    prober: &Prober,
    upstream: &UpstreamSession,
    settings: Vec<Message>,
    at_once: usize,
) -> Result<(), Refusal> {
    for group in settings.chunks(at_once) {
        try_join_all(group.iter().map(|setting| send(prober, upstream, setting))).await?;
    }
    Ok(())
}

/// Returns once the server has processed the message, which must precede the client's own request.
async fn send(prober: &Prober, upstream: &UpstreamSession, message: &Message) -> Result<(), Refusal> {
    let is_stdio = prober.route.command().is_some();
    let response = match prober.post(upstream, Bytes::clone(message)).await {
        (Observation::Exited, _) | (_, Err(Refusal::Undelivered { reason: Reason::UpstreamBroke, .. }))
            if is_stdio =>
        {
            return Err(EXITED);
        }
        (Observation::GatewayError, Ok(response)) => {
            return Err(Refusal::not_run(Reason::UpstreamStatus(response.status().as_u16())));
        }
        (_, sent) => sent?,
    };
    if message.method() == mcp::Method::Initialized {
        return Ok(());
    }
    let is_broken = |error: Value| {
        error["code"] == mcp::NOT_SERVED && error["data"]["reason"] == Reason::UpstreamBroke.word()
    };
    let has_broken = read_result(response).await.is_none_or(|result| result.is_err_and(is_broken));
    if has_broken && is_stdio { Err(EXITED) } else { Ok(()) }
}

/// Returns whether the session's subscriptions would keep every server from serving its calls.
pub(super) fn skips_subscriptions(fatal_replays: &AtomicU32) -> bool {
    fatal_replays.load(Relaxed) >= FATAL_REPLAYS_MAX
}

pub(super) fn inconclusive_failure(refusal: Refusal) -> OpenFailure {
    (Observation::Inconclusive, Err(refusal))
}

/// Builds a substitute for an `initialize` that was not recorded. Its session only proves that sessions can be opened.
fn substitute_initialize(version: Option<&HeaderValue>) -> Bytes {
    let version = version.and_then(|version| version.to_str().ok()).unwrap_or("2025-03-26");
    let params = json!({"protocolVersion": version, "capabilities": {}, "clientInfo": mcp::own_info()});
    Message::request(0, mcp::Method::Initialize, params).into_bytes()
}

/// Returns the timeout of a replay: the server's start timeout plus the rest of the handshake.
pub(super) fn replay_timeout(route: &Route) -> Duration {
    let start_times = route.upstreams.iter().map(|upstream| match upstream {
        Upstream::Stdio(command) => command.start_timeout,
        Upstream::Http(_) | Upstream::HttpSse(_) => OPEN_TIMEOUT,
        Upstream::Merged => MERGED_START_TIMEOUT,
    });
    start_times.max().unwrap_or_default().saturating_add(MCP_HANDSHAKE_TIMEOUT)
}

/// Returns the timeout for opening a session, including a process's wait for its permit.
pub(super) fn open_timeout(route: &Route) -> Duration {
    replay_timeout(route)
        .saturating_add(route.command().map_or(Duration::ZERO, |_| ringway_host::QUEUE_TIME_MAX))
}

/// Builds a `list_changed` notification for each kind of list that the server says can change. With an account,
/// every list can.
fn list_changes(capabilities: &Value, has_account: bool) -> Vec<Message> {
    let announced = mcp::Method::LIST_CHANGES.into_iter().filter(|(kind, _)| {
        capabilities[kind]["listChanged"] == true || (has_account && capabilities[kind].is_object())
    });
    announced.map(|(_, change)| Message::signal(change)).collect()
}
