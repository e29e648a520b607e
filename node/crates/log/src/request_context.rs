//! The task-local context of a request. It adds fields to every log line ([`logging`](super::logging)) and to the audit
//! trail, on both the entry node and the session's owner.

use crate::AuditLine;
use arrayvec::ArrayVec;
use bytes::Bytes;
use proto::id::{Principal, Tag, short_id};
use ringway_config::Route;
use ringway_http::budget::UNCOUNTED_LEN_MAX;
use ringway_http::headers::{Headers, SESSION_ID};
use ringway_runtime::MutexExt;
use std::cell::OnceCell;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

/// Tool names are truncated to this length in the log, since clients choose them.
const NAME_LEN_MAX: usize = 100;

/// Longer than the short form of any session id.
const SESSION_SHOWN_MAX: usize = 64;

/// Returns the name of the tool that a message calls. Runs only if a line is logged.
pub type FindTool = fn(&[u8]) -> Option<String>;

/// Returns a caller's name, if this node has seen the caller's credentials.
pub type FindName = dyn Fn(Principal) -> Option<String> + Send + Sync;

tokio::task_local! {
    static CURRENT: Arc<RequestContext>;
}

#[derive(Default)]
pub struct RequestContext {
    /// The client's address, looking through trusted proxies.
    pub client: Option<IpAddr>,
    fields: Mutex<RequestFields>,
}

/// Fields that are set as they become known, and formatted only when a line is logged.
#[derive(Default)]
struct RequestFields {
    route: Option<Arc<Route>>,
    caller: Option<Principal>,
    /// The merged route through which the request came.
    via: Option<Arc<Route>>,
    /// The beginning of the session id. Only its short form is ever shown.
    session: Option<ArrayVec<u8, SESSION_SHOWN_MAX>>,
    message: Bytes,
    find_tool: Option<FindTool>,
    /// Parsed from `message` for the first log line.
    tool: OnceCell<Option<String>>,
    /// The upstream that the request was last sent to.
    upstream: Option<Arc<str>>,
    /// The node that the request was last forwarded to.
    peer: Option<Tag>,
}

/// Who has sent a request, and where it went.
#[derive(Default)]
pub struct Parties {
    pub caller: Option<Principal>,
    /// The merged route through which the request came.
    pub via: Option<Arc<Route>>,
    pub peer: Option<Tag>,
    pub upstream: Option<Arc<str>>,
}

impl fmt::Debug for RequestContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.log_fields(&|_| None)).finish()
    }
}

impl RequestContext {
    pub fn new(client: Option<IpAddr>) -> Self {
        Self { client, ..Self::default() }
    }

    /// Sets the request's route, and the session id from its headers.
    #[inline]
    pub fn with_request(self, route: Option<&Arc<Route>>, headers: &Headers) -> Self {
        let route = route.cloned();
        let session = session_prefix(headers);
        Self { fields: Mutex::new(RequestFields { route, session, ..RequestFields::default() }), ..self }
    }

    /// Runs `serving` with this as the current context.
    pub fn scope<F: Future>(self, serving: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Arc::new(self), serving)
    }

    /// Marks the request as that of a merged route to a member, on behalf of `caller`.
    pub fn with_merged_route(self, merged: &Arc<Route>, caller: Principal) -> Self {
        let mut fields = self.fields.locked();
        fields.via = Some(merged.clone());
        fields.caller = Some(caller).filter(|caller| *caller != Principal::ANYONE);
        drop(fields);
        self
    }

    /// Runs `work` with this as the current context, after the request's own task has ended.
    pub fn enter(self: &Arc<Self>, work: impl FnOnce()) {
        CURRENT.sync_scope(self.clone(), work);
    }

    pub fn caller(&self) -> Option<Principal> {
        self.fields.locked().caller
    }

    /// Returns whether a merged route has sent the request to one of its members.
    pub fn is_for_member(&self) -> bool {
        self.fields.locked().via.is_some()
    }

    pub fn route(&self) -> Option<Arc<Route>> {
        self.fields.locked().route.clone()
    }

    /// Returns the short form of the session id.
    pub fn session(&self) -> Option<String> {
        self.fields.locked().session().map(str::to_owned)
    }

    pub fn parties(&self) -> Parties {
        let fields = self.fields.locked();
        Parties {
            caller: fields.caller,
            via: fields.via.clone(),
            peer: fields.peer,
            upstream: fields.upstream.clone(),
        }
    }

    /// Adds the client, the session and the upstream, as far as they are known.
    pub fn add_to_audit_line(&self, line: &mut AuditLine) {
        let fields = self.fields.locked();
        if let Some(client) = self.client {
            line.address("client", client);
        }
        if let Some(session) = fields.session() {
            line.text("session", session);
        }
        if let Some(upstream) = &fields.upstream {
            line.text("upstream", upstream);
        }
    }

    /// Returns the known fields by their names in log lines.
    pub(super) fn log_fields(&self, find_name: &FindName) -> Vec<(&'static str, String)> {
        let fields = self.fields.locked();
        let tool = fields.tool.get_or_init(|| fields.find_tool?(&fields.message)).as_ref();
        let all = [
            ("session", fields.session().map(str::to_owned)),
            ("route", fields.route.as_ref().map(|route| route.path.clone())),
            ("via", fields.via.as_ref().map(|route| route.path.clone())),
            ("caller", fields.caller.map(|caller| find_name(caller).unwrap_or_else(|| caller.to_string()))),
            ("client", self.client.map(|client| client.to_canonical().to_string())),
            ("tool", tool.map(|tool| tool.chars().take(NAME_LEN_MAX).collect())),
            ("upstream", fields.upstream.as_ref().map(ToString::to_string)),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

impl RequestFields {
    fn session(&self) -> Option<&str> {
        Some(short_id(str::from_utf8(self.session.as_ref()?).ok()?))
    }
}

fn session_prefix(headers: &Headers) -> Option<ArrayVec<u8, SESSION_SHOWN_MAX>> {
    let id = headers.get(SESSION_ID)?.as_bytes();
    Some(id.first_chunk().map_or_else(|| id.iter().copied().collect(), |prefix| ArrayVec::from(*prefix)))
}

/// Returns the context of the request that this task serves, if any.
#[inline]
pub fn current() -> Option<Arc<RequestContext>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Propagates the current context into a future that runs in another task.
pub fn with_current<F: Future>(serving: F) -> impl Future<Output = F::Output> {
    let context = current();
    async move {
        match context {
            Some(context) => CURRENT.scope(context, serving).await,
            None => serving.await,
        }
    }
}

fn update(change: impl FnOnce(&mut RequestFields)) {
    let _ = CURRENT.try_with(|context| change(&mut context.fields.locked()));
}

#[inline]
pub fn set_route(route: &Arc<Route>) {
    update(|fields| fields.route = Some(route.clone()));
}

#[inline]
pub fn set_caller(caller: Principal) {
    update(|fields| fields.caller = Some(caller));
}

/// Records the session id from `headers`, unless one is already known.
pub fn set_session(headers: &Headers) {
    update(|fields| {
        if fields.session.is_none() {
            fields.session = session_prefix(headers);
        }
    });
}

/// Records the current request's body.
pub fn set_message(body: &Bytes, find_tool: FindTool) {
    update(|fields| {
        fields.message = body.clone();
        fields.find_tool = Some(find_tool);
        fields.tool.take();
    });
}

/// Drops a message that counts against the memory budget, since its response may stay open for hours.
#[inline]
pub fn release_message() {
    update(|fields| {
        if fields.message.len() > UNCOUNTED_LEN_MAX {
            fields.message = Bytes::new();
        }
    });
}

/// Records the node that the current request is forwarded to, or that no other node serves the request after all.
#[inline]
pub fn set_peer(peer: Option<Tag>) {
    update(|fields| fields.peer = peer);
}

/// Returns the upstream that the current request was last sent to.
#[inline]
pub fn upstream() -> Option<Arc<str>> {
    CURRENT.try_with(|context| context.fields.locked().upstream.clone()).ok()?
}

/// Records the upstream that the current request is sent to.
#[inline]
pub fn set_upstream(upstream: Arc<str>) {
    update(|fields| fields.upstream = Some(upstream));
}
