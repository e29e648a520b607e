//! Opens a member with `server/discover` when a request needs it.

use super::late_lists::{LateList, ViewId};
use super::session_mode::{CachedSessionMode, SessionMode};
use crate::capabilities;
use crate::context::{Context, Outgoing};
use crate::gateway::MemberEvent;
use crate::list_items::ListKind;
use crate::lists::RETRIES_MAX;
use crate::member::{Member, SessionState};
use crate::reply::{Failure, Messages, error_message};
use crate::timers::{AGE_MAX, DISCOVER_TIMEOUT, IDLE_MAX, OPEN_PAUSE_MIN, RECHECK_WAIT};
use bytes::Bytes;
use proto::wire::{MemberSession, Reason};
use ringway_http::headers::ACCOUNT;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, FIRST_MODERN_REVISION, Method, NOT_SERVED, edit};
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub(super) const TASKS_EXTENSION: &str = "io.modelcontextprotocol/tasks";
pub(super) const EVENTS_EXTENSION: &str = "io.modelcontextprotocol/events";
/// The capability bit of the Events extension. Sessions lack the extension, so the bit is never stored.
pub(super) const EVENTS: u32 = 1 << 31;

/// Takes the place of a stand-in's refusal. The stand-in serves requests without a session, but can't speak for its server.
const STAND_IN: &[u8] = br#"{"result":{"capabilities":{"tools":{},"prompts":{},"resources":{}}}}"#;

/// One caller's knowledge of a member.
pub(super) struct Discovery {
    pub(super) member: Arc<Member>,
    /// Why the member's settings require a session, in which case `server/discover` is never sent.
    session_requirement: Option<&'static str>,
    pub(super) cached_mode: CachedSessionMode,
    /// When the latest attempt to open the member began.
    last_attempt: Mutex<Instant>,
    /// What the member has answered to `server/discover`.
    session_mode: Mutex<Option<SessionMode>>,
    pub(super) response: Mutex<Option<Bytes>>,
    /// The lists that the caller has got without this member.
    missed: Mutex<Vec<ListKind>>,
}

impl Discovery {
    pub(super) fn start(
        context: &Arc<Context>,
        path: &str,
        is_excluded: bool,
        session_requirement: Option<&'static str>,
    ) -> Arc<Self> {
        let session_requirement = session_requirement.filter(|_| !is_excluded);
        let member = if is_excluded {
            Member::excluded(context, path)
        } else {
            Member::new(context, path, SessionState::Idle)
        };
        if session_requirement.is_some() {
            *member.expected_capabilities.locked() = Some(0);
        }
        let session_mode = session_requirement
            .map(|_| SessionMode::NeedsSession)
            .or(is_excluded.then_some(SessionMode::Sessionless));

        let discovery = Arc::new(Self {
            member,
            session_requirement,
            cached_mode: CachedSessionMode::new(&context.client, path),
            last_attempt: Instant::now().into(),
            session_mode: session_mode.into(),
            response: Mutex::default(),
            missed: Mutex::default(),
        });

        context.spawn(discovery.clone().run());
        discovery
    }

    /// Returns whether the member needs a session. Until the member answers this caller, uses the cluster's latest
    /// result.
    pub(super) fn session_mode(&self) -> Option<SessionMode> {
        self.session_mode.locked().or_else(|| self.cached_mode.get())
    }

    /// Returns whether the server behind an unconnected account is not known to work without a session.
    pub(super) fn may_need_session_later(&self) -> bool {
        self.response.locked().as_deref() == Some(STAND_IN)
            && self.cached_mode.get() != Some(SessionMode::Sessionless)
    }

    pub(super) fn needs_session(&self) -> bool {
        self.session_mode() == Some(SessionMode::NeedsSession)
    }

    /// Sends `server/discover` unless the member has answered recently. Waits only a limited time, so that a slow
    /// member does not delay the others.
    pub(super) async fn ask(self: &Arc<Self>) {
        let member = &self.member;
        let state = member.state.borrow().clone();
        let mut last_attempt = *self.last_attempt.locked();
        match state {
            SessionState::Open(_) if last_attempt.elapsed() < AGE_MAX => return,
            SessionState::Open(_) => return self.recheck().await,
            // A client without a session can't reconnect to get another attempt.
            SessionState::Failed(_) if member.awaits_caller_value() && last_attempt.elapsed() < IDLE_MAX => {
                return;
            }
            SessionState::Idle | SessionState::Failed(_) => last_attempt = Instant::now(),
            SessionState::Opening => {}
        }
        *self.last_attempt.locked() = last_attempt;
        member.force_retry();
        let wait = member.patience(Method::Discover);
        let _ = timeout_at(last_attempt + wait, member.wait_until_open()).await;
    }

    /// Announces a list that lacks this member, once the member is open. A subscription at another node sees no outage.
    pub(super) fn announce_if_missed(self: &Arc<Self>, view: ViewId, kind: ListKind) {
        let mut missed = self.missed.locked();
        if !self.is_awaited() || missed.contains(&kind) {
            return;
        }
        missed.push(kind);
        if missed.len() > 1 {
            return;
        }
        let this = self.clone();
        self.member.context.spawn(async move {
            let Self { member, missed, .. } = &*this;
            for failures in 1.. {
                if member.wait_until_open().await.is_ok() || !this.is_awaited() || failures > RETRIES_MAX {
                    break;
                }
                sleep(OPEN_PAUSE_MIN * (1 << failures)).await;
                member.force_retry();
            }
            for kind in missed.locked().drain(..).filter(|kind| member.offers(kind.capability())) {
                member.context.client.gateway.announce_late_list(LateList { view, kind });
            }
        });
    }

    /// Returns whether the member is not open, and may open without a change by its caller.
    fn is_awaited(&self) -> bool {
        let member = &self.member;
        let is_out = member.is_excluded
            || self.needs_session()
            || member.has_personal_failure()
            || member.awaits_caller_value();
        member.session().is_none() && !is_out
    }

    /// Asks an open member again. The member stays open meanwhile, so that its calls don't wait.
    async fn recheck(self: &Arc<Self>) {
        *self.last_attempt.locked() = Instant::now();
        let changed = self.member.state.changed();
        let discovery = self.clone();
        self.member.context.spawn(async move {
            let opened = timeout(AGE_MAX, discovery.open()).await;
            let needs_session = discovery.needs_session();
            discovery.member.state.send_modify(|state| match opened {
                Ok(Ok(session)) => *state = SessionState::Open(Arc::new(session)),
                Ok(Err(failure)) if needs_session => *state = SessionState::Failed(failure),
                Ok(Err(_)) | Err(_) => {}
            });
        });
        let _ = timeout(RECHECK_WAIT, changed).await;
    }

    /// Opens the member whenever a request needs it.
    async fn run(self: Arc<Self>) {
        let member = &self.member;
        loop {
            member.wait_until_opening().await;
            *self.last_attempt.locked() = Instant::now();
            let opening = member.observe(Method::Discover, Box::pin(self.open()));
            let timed_out = |_| Err(Failure::not_run(Reason::UpstreamUnreachable, "it does not answer"));
            let opened = timeout(DISCOVER_TIMEOUT, opening).await.unwrap_or_else(timed_out).map(Arc::new);
            member.state.send_replace(opened.map_or_else(SessionState::Failed, SessionState::Open));
        }
    }

    async fn open(&self) -> Result<MemberSession, Failure> {
        let needs_session =
            |cause| Failure::not_run(Reason::NoUpstream, format!("it needs a session, because {cause}"));
        if let Some(cause) = self.session_requirement {
            return Err(needs_session(cause));
        }

        let member = &self.member;
        let discover_response = self.discover().await.map_err(|failure| {
            member.report_once(MemberEvent::OpenFailed, || failure.detail.clone());
            failure.into_not_run()
        })?;
        let session_mode =
            if discover_response.is_some() { SessionMode::Sessionless } else { SessionMode::NeedsSession };
        let capabilities = discover_response.as_deref().map_or(0, read_capabilities);
        if discover_response.as_deref() != Some(STAND_IN) {
            self.cached_mode.set(session_mode);
        }
        member.challenge.clear();
        *member.expected_capabilities.locked() = Some(capabilities);
        let new_len = discover_response.as_ref().map_or(0, Bytes::len);
        let former = std::mem::replace(&mut *self.response.locked(), discover_response);
        *self.session_mode.locked() = Some(session_mode);
        member.context.count_cached(former.as_ref().map_or(0, Bytes::len), new_len);

        if session_mode == SessionMode::NeedsSession {
            return Err(needs_session("its route does not offer 2026-07-28"));
        }
        let revision = FIRST_MODERN_REVISION.to_owned();
        Ok(MemberSession { route: member.path.clone(), id: None, revision, capabilities, names: Vec::new() })
    }

    /// Sends the request until the member's server has started. Returns `None` if the member's route refuses it.
    async fn post_until_started(&self, request: &Outgoing) -> Option<Response> {
        loop {
            let response = self.member.post(None, request).await;
            if !matches!(response.status().as_u16(), 400 | 404 | 405)
                || response.headers().contains_key(ACCOUNT)
            {
                return Some(response);
            }
            let refusal = Messages::new(response).next().await?;
            mcp::value_at(&refusal, &["error", "data", mcp::modern::STARTING])?;
            sleep(OPEN_PAUSE_MIN).await;
        }
    }

    /// Returns the member's response, or `None` if the member needs a session.
    async fn discover(&self) -> Result<Option<Bytes>, Failure> {
        let member = &self.member;
        let request = member.context.request(Method::Discover, "{}", member.context.latest_headers());
        let Some(response) = self.post_until_started(&request).await else { return Ok(None) };
        if response.status().is_client_error() && response.headers().contains_key(ACCOUNT) {
            return Ok(Some(Bytes::from_static(STAND_IN)));
        }
        let discover_response = member.read_response(None, &request, response).await?;
        let code = mcp::error_code(&discover_response);
        if code.is_some_and(|code| code == NOT_SERVED || mcp::is_server_fault(code)) {
            let detail = error_message(&discover_response).unwrap_or_default();
            return Err(
                Failure::not_run(Reason::UpstreamUnreachable, detail).with_source_of(&discover_response)
            );
        }

        let versions = edit::elements(&discover_response, &["result", "supportedVersions"]);
        let is_offered = versions.iter().any(|version| version.trim_matches('"') == FIRST_MODERN_REVISION);
        Ok(is_offered.then(|| Bytes::copy_from_slice(&discover_response)))
    }
}

/// Returns the settings of an extension that a member offers.
pub(super) fn extension<'a>(discover_response: &'a [u8], name: &str) -> Option<&'a str> {
    mcp::value_at(discover_response, &["result", "capabilities", "extensions", name])
        .filter(|json| json.starts_with('{'))
}

fn read_capabilities(discover_response: &[u8]) -> u32 {
    let bit = |name, bit| extension(discover_response, name).map_or(0, |_| bit);
    capabilities::read(discover_response)
        | bit(TASKS_EXTENSION, capabilities::TASKS)
        | bit(EVENTS_EXTENSION, EVENTS)
}
