//! A session that this node serves, and the guard that marks it as in use.

use crate::backends::SessionToDelete;
use crate::backends::upstream_session::UpstreamSession;
use crate::sessions::admission::ClientPermit;
use crate::sessions::http_sse::outbox::Outbox;
use crate::sessions::recovery_state::RecoveryState;
use crate::sessions::stream_readers::StreamReaders;
use crate::timers::RESUME_TIME;
use arc_swap::ArcSwap;
use bytes::Bytes;
use hyper::header::HeaderValue;
use proto::id::Nonce;
use proto::wire::{Ms, Record, SessionOrigin};
use ringway_config::Route;
use ringway_decisions::link::LinkState;
use ringway_host::{Clients, Idleness, ServerFacts};
use ringway_http::body::{Stage, StageEffect};
use ringway_http::headers::{CALLER_VALUES, Headers, KnownName, PROTOCOL_VERSION, name};
use ringway_mcp as mcp;
use ringway_mcp::CALL_RETENTION;
use ringway_mcp::channel::Usage;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use ringway_upstream::Replica;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// The reading of [`now_ms`] at boot: ten years, since a session from another node may have been idle since before then.
const CLOCK_START: Ms = 10 * 365 * 24 * 3_600 * 1_000;

/// Reads the clock for idle times.
pub(in crate::sessions) fn now_ms() -> Ms {
    CLOCK_START + clock::coarse_now()
}

#[derive(Debug)]
pub(in crate::sessions) struct LiveSession {
    pub(in crate::sessions) nonce: Nonce,
    /// The session's route, as currently configured.
    pub(super) route: ArcSwap<Route>,
    /// See [`Birth::path_below`](proto::id::Birth::path_below).
    pub(super) path_below: Option<Arc<String>>,
    /// The session at the upstream. `None` if the session is asleep, detached, or its upstream is unknown to this node.
    pub(in crate::sessions) upstream: Option<UpstreamSession>,
    /// Number of times the session was reinitialized.
    pub(in crate::sessions) renewals: u32,
    /// How the session came to this node.
    pub(in crate::sessions) origin: SessionOrigin,
    /// The MCP revision that the client uses.
    pub(in crate::sessions) protocol: OnceLock<mcp::Revision>,
    /// Created lazily by [`LiveSession::recovery`], since few sessions need it.
    pub(in crate::sessions) recovery: OnceLock<Box<RecoveryState>>,
    /// The client's newest [`Self::CREDENTIALS`], for ending an idle session at its upstream.
    credentials: OnceLock<Box<Mutex<[Option<HeaderValue>; 2]>>>,
    /// The messages for an HTTP+SSE client; created when first needed.
    pub(in crate::sessions) outbox: OnceLock<Arc<Outbox>>,
    /// Counts the session against its client's limit. Sessions from another node are not counted.
    pub(in crate::sessions) client_permit: OnceLock<Arc<ClientPermit>>,
    /// Time of last use, by [`now_ms`].
    pub(in crate::sessions) last_used_ms: AtomicU64,
    /// Time of the last request that [counts as a use](super::in_use) of the server, in seconds.
    pub(super) called_s: AtomicU32,
    /// Whether the session was in use at its handover, so that its former owner may still proxy a call.
    pub(super) may_be_proxied: AtomicBool,
    /// Whether no call is known to have left anything at the session's HTTP server. Changed only under the table's lock.
    pub(in crate::sessions) is_unused: AtomicBool,
    /// Managed by the table: when to check next whether the session is idle, and the last result.
    pub(in crate::sessions) next_check_s: AtomicU32,
    pub(in crate::sessions) is_idle: AtomicBool,
    pub(in crate::sessions) calls: AtomicU32,
    /// The calls that need this node to stay the owner; see [`SessionGuard::unpin`].
    pub(super) pinned_calls: AtomicU32,
    /// The duration of the longest finished call, in whole seconds.
    pub(super) longest_call_s: AtomicU8,
    pub(in crate::sessions) streams: AtomicU32,
    /// The readers of the session's event streams; created for the first one.
    pub(in crate::sessions) readers: OnceLock<Arc<StreamReaders>>,
}

impl LiveSession {
    const CREDENTIALS: [KnownName; 2] = [name::AUTHORIZATION, CALLER_VALUES];

    pub(in crate::sessions) fn new(
        nonce: Nonce,
        renewals: u32,
        origin: SessionOrigin,
        route: Arc<Route>,
        path_below: Option<Arc<String>>,
        upstream: Option<UpstreamSession>,
        recovery: Option<Box<RecoveryState>>,
    ) -> Self {
        Self {
            nonce,
            route: ArcSwap::new(route),
            path_below,
            upstream,
            renewals,
            origin,
            protocol: OnceLock::new(),
            recovery: recovery.map_or_else(OnceLock::new, OnceLock::from),
            credentials: OnceLock::new(),
            outbox: OnceLock::new(),
            client_permit: OnceLock::new(),
            last_used_ms: AtomicU64::new(now_ms()),
            called_s: AtomicU32::new(super::in_use::now_s()),
            may_be_proxied: AtomicBool::new(false),
            is_unused: AtomicBool::new(false),
            next_check_s: AtomicU32::new(0),
            is_idle: AtomicBool::new(false),
            calls: AtomicU32::new(0),
            pinned_calls: AtomicU32::new(0),
            longest_call_s: AtomicU8::new(0),
            streams: AtomicU32::new(0),
            readers: OnceLock::new(),
        }
    }

    pub(in crate::sessions) fn route(&self) -> Arc<Route> {
        self.route.load_full()
    }

    pub(in crate::sessions) fn replica(&self) -> Option<&Arc<Replica>> {
        self.upstream.as_ref().map(UpstreamSession::replica)
    }

    /// Returns whether the upstream is this node's child process, HTTP+SSE connection or translator, which may have ended.
    pub(in crate::sessions) fn is_bridged(&self) -> bool {
        self.upstream.as_ref().is_some_and(UpstreamSession::is_bridged)
    }

    /// Returns whether Ringway answers in place of the server, for lack of the caller's account.
    pub(in crate::sessions) fn has_stand_in(&self) -> bool {
        self.upstream.as_ref().and_then(UpstreamSession::mark).is_some_and(|mark| mark.is_stand_in())
    }

    /// Returns the state for replacing a lost upstream session.
    pub(in crate::sessions) fn recovery(&self) -> &RecoveryState {
        // A session without this state was opened here, so its upstream has responded.
        self.recovery.get_or_init(|| Box::new(RecoveryState::confirmed_state()))
    }

    /// Returns whether the session's server starts only on demand.
    pub(in crate::sessions) fn is_asleep(&self) -> bool {
        self.link() == LinkState::Asleep
    }

    pub(in crate::sessions) fn link(&self) -> LinkState {
        self.recovery.get().map_or(LinkState::Serving, |recovery| *recovery.link.locked())
    }

    /// Returns the client's headers, for requests that Ringway sends on its behalf.
    pub(in crate::sessions) fn client_headers(&self) -> Headers {
        let version = self.protocol.get().map(|revision| HeaderValue::from_static(revision.name()));
        let credentials = self.credentials.get().map(|stored| stored.locked().clone()).unwrap_or_default();
        let headers = Self::CREDENTIALS.into_iter().zip(credentials).chain([(PROTOCOL_VERSION, version)]);
        headers.filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// Stores the upstream session, if there is one, in the session's record.
    pub(super) fn write_upstream_to(&self, record: &mut Record) {
        if let Some(upstream) = &self.upstream {
            upstream.write_to(record);
        }
    }

    /// Returns the request that ends the upstream session.
    pub(in crate::sessions) fn delete_request(&self) -> Option<SessionToDelete> {
        Some(self.delete_request_for(self.upstream.as_ref()?))
    }

    pub(in crate::sessions) fn delete_request_for(&self, upstream: &UpstreamSession) -> SessionToDelete {
        let route = self.route();
        SessionToDelete {
            path: self.path_below.as_deref().unwrap_or(&route.path).clone(),
            route,
            upstream: upstream.clone_without_load(),
            headers: self.client_headers(),
        }
    }

    /// Records a call that may change a stdio server's in-memory state.
    pub(in crate::sessions) fn mark_changed(&self) {
        if let Some(recovery) = self.recovery.get() {
            recovery.is_changed.store(true, Ordering::Relaxed);
        }
    }

    /// Records who reads the stream that a request with these headers opens.
    pub(in crate::sessions) fn record_listener(&self, headers: &Headers) {
        if let Some(recovery) = self.recovery.get() {
            recovery.is_unattended.store(ringway_merge::is_unattended(headers), Ordering::Relaxed);
        }
    }

    /// Describes the session's stdio server.
    pub(in crate::sessions) fn server_facts(&self) -> ServerFacts {
        let (upstream, recovery) = (self.upstream.as_ref(), self.recovery());
        let has_calls = recovery.is_changed.load(Ordering::Relaxed);
        let memory = upstream.and_then(UpstreamSession::memory);
        ServerFacts {
            is_saved: upstream.is_some_and(|upstream| upstream.state().is_some()),
            has_helpers: memory.is_some_and(|memory| memory.has_helpers.load(Ordering::Relaxed)),
            is_renewable: memory.is_some_and(|memory| memory.is_renewable.get()),
            usage: Usage::of(has_calls, upstream.and_then(UpstreamSession::read_only_flag)),
            clients: Clients::Sessions,
            has_stream: self.streams.load(Ordering::Relaxed) > 0
                && !recovery.is_unattended.load(Ordering::Relaxed),
        }
    }

    pub(in crate::sessions) fn idleness(&self) -> Idleness {
        let memory = self.upstream.as_ref().and_then(UpstreamSession::memory);
        let is_relied_on = memory.is_some_and(|memory| memory.is_relied_on.load(Ordering::Relaxed));
        Idleness { is_unnoticed: !is_relied_on, time: self.recovery().time_since_call() }
    }

    /// Marks a new upstream session as unused. The host tracks that for stdio servers, and a merger's members for it.
    pub(super) fn begin_unused(&self) {
        let route = self.route.load();
        self.is_unused
            .store(route.command().is_none() && !route.is_merged() && !route.is_stateless, Ordering::Relaxed);
    }

    /// Returns whether the session was inherited, and its upstream has not responded to this node yet.
    pub(in crate::sessions) fn is_unconfirmed(&self) -> bool {
        self.recovery.get().is_some_and(|recovery| !recovery.confirmed.load(Ordering::Relaxed))
    }

    /// Records that the upstream has responded. Returns whether this was the first time.
    pub(in crate::sessions) fn confirm(&self) -> bool {
        let Some(recovery) = self.recovery.get() else { return false };
        !recovery.confirmed.load(Ordering::Relaxed) && !recovery.confirmed.swap(true, Ordering::Relaxed)
    }

    /// Records the client's MCP revision, which it sends with every request but the first.
    pub(in crate::sessions) fn record_protocol(&self, headers: &Headers) {
        if self.protocol.get().is_none()
            && let Some(version) = headers.get(mcp::PROTOCOL_VERSION).and_then(|value| value.to_str().ok())
            && let Some(revision) = mcp::Revision::from_name(version)
        {
            self.protocol.get_or_init(|| revision);
        }
    }

    pub(in crate::sessions) fn record_credentials(&self, headers: &Headers) {
        for (index, name) in Self::CREDENTIALS.into_iter().enumerate() {
            let Some(presented) = headers.get(name) else { continue };
            let stored = &mut self.credentials.get_or_init(Box::default).locked()[index];
            if stored.as_ref().is_none_or(|stored| *presented != *stored) {
                *stored = Some(presented.to_value());
            }
        }
    }

    /// Returns the number of calls in flight.
    pub(in crate::sessions) fn calls(&self) -> u32 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Returns whether the session has a call in flight or about to be resumed, or its bridged server or sidecar has a
    /// task or a pending question.
    pub(in crate::sessions) fn has_work(&self) -> bool {
        // Check the calls before the open work: a call ends only after the work that it has created is recorded.
        self.calls.load(Ordering::Acquire) > 0 || self.awaits_resume() || self.has_open_work()
    }

    pub(in crate::sessions) fn awaits_resume(&self) -> bool {
        let resume_by = self.recovery.get().map_or(0, |recovery| recovery.resume_by.load(Ordering::Relaxed));
        let now = clock::coarse_now();
        // A bridged call ends with its session, so it is awaited like any other call without a reader.
        let has_kept_call = || {
            now < resume_by + CALL_RETENTION.as_millis() as Ms
                && self.upstream.as_ref().is_some_and(UpstreamSession::has_resumable_call)
        };
        resume_by > 0 && (now < resume_by || has_kept_call())
    }

    pub(in crate::sessions) fn has_open_work(&self) -> bool {
        let sidecar_work = self.recovery.get().and_then(|recovery| recovery.sidecar_work.get());
        self.upstream.as_ref().is_some_and(UpstreamSession::has_open_work)
            || sidecar_work.is_some_and(|work| !work.open().is_empty())
    }

    pub(in crate::sessions) fn readers(&self) -> &Arc<StreamReaders> {
        self.readers.get_or_init(Arc::default)
    }

    pub(in crate::sessions) fn is_gone(&self) -> bool {
        self.readers.get().is_some_and(|readers| readers.is_closed())
    }

    /// Stops counting the session at its replica or as asleep, even while requests still hold it.
    pub(in crate::sessions) fn release_counts(&self) {
        if let Some(upstream) = &self.upstream {
            upstream.count_guard.release();
        }
        if let Some(recovery) = self.recovery.get() {
            recovery.release_asleep_count();
        }
    }

    /// Releases the session's permits and ends its streams, because this node no longer owns it.
    pub(in crate::sessions) fn close(&self) {
        self.release_counts();
        if let Some(permit) = self.client_permit.get() {
            permit.release();
        }
        self.readers().end(); // later readers find them ended
        if let Some(outbox) = self.outbox.get() {
            outbox.close();
        }
    }
}

/// Marks a session as in use until dropped.
#[derive(Debug)]
pub(in crate::sessions) struct SessionGuard {
    pub(in crate::sessions) live: Arc<LiveSession>,
    is_stream: bool,
    is_pinned: bool,
    /// Whether the call's event stream is unfinished.
    is_resumable: bool,
    acquired: Ms,
}

impl SessionGuard {
    pub(in crate::sessions) fn new(live: Arc<LiveSession>, is_stream: bool) -> Self {
        let count = if is_stream { &live.streams } else { &live.calls };
        count.fetch_add(1, Ordering::Relaxed);
        if !is_stream {
            live.pinned_calls.fetch_add(1, Ordering::Relaxed);
        }
        Self { live, is_stream, is_pinned: !is_stream, is_resumable: false, acquired: clock::coarse_now() }
    }

    /// Declares that a call's response is an event stream, which the client may resume if it is cut short.
    pub(in crate::sessions) fn set_resumable(&mut self) {
        self.is_resumable = !self.is_stream;
    }

    /// Declares that this node only proxies the call from now on, so that the session may move while it runs.
    pub(in crate::sessions) fn unpin(&mut self) {
        if std::mem::take(&mut self.is_pinned) {
            self.live.pinned_calls.fetch_sub(1, Ordering::Release);
        }
    }
}

impl Stage for SessionGuard {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_end(&mut self) -> Option<Bytes> {
        self.is_resumable = false;
        None
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let now = clock::coarse_now();
        if self.is_resumable {
            self.live.recovery().resume_by.store(now + RESUME_TIME.as_millis() as Ms, Ordering::Relaxed);
        }
        self.live.last_used_ms.store(CLOCK_START + now, Ordering::Relaxed);
        if let Some(recovery) = self.live.recovery.get().filter(|_| !self.is_stream) {
            recovery.called_at.store(now, Ordering::Relaxed);
        }
        let took_s = now.saturating_sub(self.acquired) / 1_000;
        if took_s > 0 && !self.is_stream {
            self.live.called_s.store(super::in_use::now_s(), Ordering::Relaxed);
            self.live.longest_call_s.fetch_max(took_s.try_into().unwrap_or(u8::MAX), Ordering::Relaxed);
        }
        self.unpin();
        let count = if self.is_stream { &self.live.streams } else { &self.live.calls };
        // Release: a reader that sees zero users also sees the new `last_used_ms`.
        count.fetch_sub(1, Ordering::Release);
    }
}
