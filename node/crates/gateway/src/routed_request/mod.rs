//! A parsed and classified request: its route, its caller, and the affinity that ties it to a node.

pub(crate) mod hop_encoding;
pub mod key;
mod session_id_cache;

use crate::kept_calls::User;
use bytes::Bytes;
use hyper::Method;
use hyper::header::HeaderValue;
use key::{affinity_position, query_value};
pub(crate) use key::{client_principal, network_principal};
use proto::id::{NodeRef, Nonce, OpenError, Principal, SealKeys, SessionId, Tag, UpstreamTag, WrappedValue};
use proto::wire::{self, Caller, GoneReason, KeyDerivation, Reason, Refusal, RequestKind};
use ringway_bridge::is_translated;
use ringway_config::{AffinityKey, Endpoint, Route};
use ringway_decisions::ring::Position;
use ringway_http::budget::LARGE_LEN;
use ringway_http::client_link::ClientLink;
use ringway_http::headers::{HOPS, Headers, LAST_EVENT_ID, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_mcp as mcp;
use ringway_mcp::{MessageInfo, modern};
use ringway_runtime::MutexExt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

#[derive(Debug)]
pub struct RoutedRequest {
    pub(crate) route: Arc<Route>,
    pub(crate) affinity: Affinity,
    pub(crate) kind: RequestKind,
    pub(crate) directive: Option<Directive>,
    /// Unique id of the request, shared by all copies forwarded to other nodes.
    pub(crate) uid: u64,
    /// When the client's request has reached its entry node.
    pub(crate) received_at: Instant,
    pub(crate) sent: ForwardHistory,
    pub(crate) caller: Caller,
    /// The client's address, looking through trusted proxies. `None` if the request has no client, or its entry node
    /// did not name one.
    pub(crate) client_ip: Option<IpAddr>,
    pub(crate) method: Method,
    /// Path and query.
    pub(crate) target: String,
    pub(crate) headers: Headers,
    pub(crate) body: RequestBody,
    /// Whether this node has validated the body as JSON.
    pub(crate) is_valid_json: bool,
    /// Set on a plain HTTP route.
    pub(crate) client_link: Option<Arc<ClientLink>>,
}

/// A node's instruction to the node that serves a request. Clients can't set one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Directive {
    /// Open the subscription at exactly this replica.
    SubscribeAt(UpstreamTag),
    /// Send a plain HTTP request to exactly this replica.
    ServeAt(UpstreamTag),
    /// Send the body to the session's HTTP+SSE client instead of its server.
    SendToClient,
    /// Open a translated session if the server has no sessions. Mergers request this for their members.
    TranslateIfStateless,
    /// Open the session at this node, with the same heirs as the given merged session. A peer that opens the session instead
    /// gets [`Self::TranslateIfStateless`], which this implies.
    OpenBeside(Nonce),
}

/// Response extension from a session's owner: the client accepts priming events, although the session's MCP revision
/// has none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcceptsPriming;

impl RoutedRequest {
    /// Returns whether the route or the session id shows that the server's state is saved.
    pub(crate) fn has_durable_state(&self) -> bool {
        self.route.keeps_state()
            || matches!(&self.affinity, Affinity::Session(id) if id.birth.exports_state())
    }

    /// Returns the caller that the affinity key identifies, if the route has such a key.
    pub(crate) fn key_principal(&self) -> Option<Principal> {
        match &self.affinity {
            Affinity::Key(_) | Affinity::Pinned(_) => {
                key::key_principal(&self.route, &self.target, &self.headers, self.caller)
            }
            Affinity::Open | Affinity::Session(_) | Affinity::Anyone => None,
        }
    }

    /// Returns how [`Self::key_principal`] is derived, if a key that the client chooses selects a saved state.
    pub(crate) fn key_derivation(&self) -> Option<KeyDerivation> {
        key::key_derivation(&self.route, &self.target, &self.headers, self.caller)
    }

    /// Copies a buffered request to send it as a new one. The copy does not keep the connection's read buffer alive.
    pub(crate) fn copy(&self, affinity: Affinity, uid: u64) -> Self {
        let body = match &self.body {
            RequestBody::Buffered(body) if body.len() > LARGE_LEN => body.clone(), // still counted in the memory budget
            RequestBody::Buffered(body) => Bytes::copy_from_slice(body),
            RequestBody::Streaming(_) => Bytes::new(),
        };
        Self {
            uid,
            directive: self.directive,
            ..self.derive(affinity, self.target.clone(), self.headers.clone(), body)
        }
    }

    /// Builds a request on behalf of the same client, with this request's route, method, kind and `uid`.
    pub fn derive(&self, affinity: Affinity, target: String, headers: Headers, body: Bytes) -> Self {
        Self {
            route: self.route.clone(),
            affinity,
            kind: self.kind,
            uid: self.uid,
            received_at: self.received_at,
            sent: ForwardHistory::default(),
            directive: None,
            caller: self.caller,
            client_ip: self.client_ip,
            method: self.method.clone(),
            target,
            headers,
            body: RequestBody::Buffered(body),
            is_valid_json: false,
            client_link: None,
        }
    }

    /// Builds an empty POST from an anonymous client.
    #[cfg(test)]
    pub fn for_test(route: Arc<Route>) -> Self {
        Self {
            target: route.path.clone(),
            route,
            affinity: Affinity::Open,
            kind: RequestKind::NotRepeatable,
            uid: 1,
            received_at: Instant::now(),
            sent: ForwardHistory::default(),
            directive: None,
            caller: Caller::Anyone,
            client_ip: None,
            method: Method::POST,
            headers: Headers::new(),
            body: RequestBody::Buffered(Bytes::new()),
            is_valid_json: false,
            client_link: None,
        }
    }

    /// Refuses the request if the server is to get a name or claim whose value is unknown. A merged route leaves this
    /// to its members, and a session can always be ended.
    pub(crate) fn check_caller_values(&self) -> Result<(), Refusal> {
        let needs_values = matches!(self.method, Method::GET | Method::POST)
            && self.directive != Some(Directive::SendToClient);
        if self.route.is_merged() || !needs_values {
            return Ok(());
        }
        let Some(reference) = self.route.caller_values.find_unknown(&self.headers) else { return Ok(()) };
        tracing::warn!(
            reference,
            "can't pass the caller's name or claim to the server: the value is unusable, or the entry node's configuration differs"
        );
        Err(Refusal::not_run(Reason::CallerUnknown))
    }

    /// Returns whether a node [keeps](crate::kept_calls) this request if it is forwarded. A lost `initialize`, stream or
    /// subscription is requested again instead.
    pub(crate) fn is_kept(&self) -> bool {
        self.route.speaks_mcp()
            && self.method == Method::POST
            && self.kind != RequestKind::Listens
            && !matches!(self.affinity, Affinity::Open)
    }

    /// Returns whether any event ids in the response are an HTTP server's, as opposed to a bridge's.
    pub(crate) fn has_server_event_ids(&self) -> bool {
        !(self.route.is_bridged() || self.is_translated() || ringway_mcp::is_modern(&self.headers))
    }

    #[inline]
    pub(crate) fn session(&self) -> Option<Nonce> {
        if let Affinity::Session(id) = &self.affinity { Some(id.nonce) } else { None }
    }

    pub(crate) fn user(&self) -> User {
        User::new(self.caller.principal(), self.session())
    }

    /// Returns whether the request belongs to a session that a translator serves.
    pub(crate) fn is_translated(&self) -> bool {
        let Affinity::Session(id) = &self.affinity else { return false };
        id.birth.upstream.as_ref().is_some_and(|upstream| is_translated(upstream.session.as_bytes()))
    }

    pub(crate) fn is_unsafe_to_repeat(&self) -> bool {
        self.kind == RequestKind::NotRepeatable
    }

    /// Returns the endpoint of the MCP route that the request targets.
    pub fn endpoint(&self) -> Endpoint {
        endpoint_of(&self.route, &self.target).unwrap_or(Endpoint::Mcp)
    }
}

/// Tracks where a request was forwarded, to decide on retries if a copy is lost. Empty for requests served locally.
#[derive(Debug, Default)]
pub(crate) struct ForwardHistory(OnceLock<Mutex<ForwardCounts>>);

#[derive(Clone, Copy, Debug, Default)]
struct ForwardCounts {
    count: u8,
    last: Option<NodeRef>,
    /// Whether a copy went to a node other than `last`.
    elsewhere: bool,
    /// The first node whose connection has broken while a copy was on its way or running.
    broken: Option<Tag>,
    /// The node from which the latest response has come.
    sender: Option<Tag>,
}

impl ForwardHistory {
    /// Creates the history of a request from a peer. `elsewhere` is whether it may already have run at another node.
    pub(crate) fn for_forwarded(elsewhere: bool) -> Self {
        let copies = Mutex::new(ForwardCounts { elsewhere, ..ForwardCounts::default() });
        Self(OnceLock::from(copies))
    }

    /// Returns how many copies were sent so far, and whether one may have run at a node other than `node`.
    pub(crate) fn prior_attempts(&self, node: NodeRef) -> (u8, bool) {
        let copies = self.copies();
        (copies.count, copies.elsewhere || copies.last.is_some_and(|last| last != node))
    }

    /// Records that a copy was sent to `node`.
    pub(crate) fn record(&self, node: NodeRef) {
        let mut copies = self.0.get_or_init(Mutex::default).locked();
        copies.elsewhere |= copies.last.is_some_and(|last| last != node);
        copies.count = copies.count.saturating_add(1);
        copies.last = Some(node);
        copies.sender = Some(node.tag);
    }

    /// Records that the connection to `node` broke before a response arrived.
    pub(crate) fn record_broken_hop(&self, node: NodeRef) {
        self.0.get_or_init(Mutex::default).locked().broken.get_or_insert(node.tag);
    }

    /// Returns the node that may still run a copy whose hop has broken.
    pub(crate) fn broken_hop(&self) -> Option<Tag> {
        self.copies().broken
    }

    /// Records that `node` has responded to an earlier copy.
    pub(crate) fn record_sender(&self, node: Tag) {
        self.0.get_or_init(Mutex::default).locked().sender = Some(node);
    }

    /// Returns the node that has sent `response`, unless that is this node.
    pub(crate) fn sender_of(&self, response: &Headers) -> Option<Tag> {
        let is_forwarded = response.get(HOPS).is_some_and(|hops| hops == "1");
        if is_forwarded { self.copies().sender } else { None }
    }

    /// Returns whether a copy may have run at another node.
    pub(crate) fn may_have_run(&self) -> bool {
        let copies = self.copies();
        copies.elsewhere || copies.count > 0
    }

    fn copies(&self) -> ForwardCounts {
        self.0.get().map(|copies| *copies.locked()).unwrap_or_default()
    }
}

/// The criterion that ties a request to a node.
#[derive(Debug)]
pub enum Affinity {
    Open,
    Session(Arc<SessionId>),
    Key(Position),
    Pinned(Box<StatePin>),
    Anyone,
}

/// Ties a modern request to the replica that holds its task or request state.
#[derive(Debug)]
pub struct StatePin {
    /// The node at which the state was created.
    pub(crate) opener: NodeRef,
    pub(crate) upstream: UpstreamTag,
    /// The affinity key's ring position, if the route has a key. The caller's other requests go there.
    pub(crate) key: Option<Position>,
    /// The wrapped ids in the request's body, with their unsealed contents.
    pub(crate) ids: Vec<(modern::IdSpan, WrappedValue)>,
}

impl StatePin {
    /// Returns the ring position to fall back to when the opener is gone.
    pub fn position(&self) -> Position {
        self.key.unwrap_or_else(|| Position::for_key(&self.upstream.0.to_be_bytes()))
    }
}

impl Affinity {
    pub(crate) fn key(&self) -> Option<Position> {
        match self {
            Self::Key(position) => Some(*position),
            Self::Open | Self::Session(_) | Self::Pinned(_) | Self::Anyone => None,
        }
    }

    /// Converts to the wire form. The receiver derives a key again, and so finds out if there is none.
    pub(crate) fn to_wire(&self) -> wire::ForwardAffinity {
        match self {
            Self::Open => wire::ForwardAffinity::Open,
            Self::Session(_) => wire::ForwardAffinity::Session,
            Self::Key(_) | Self::Anyone => wire::ForwardAffinity::Key,
            Self::Pinned(_) => wire::ForwardAffinity::Pinned,
        }
    }
}

/// Why an MCP request can't be routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AffinityError {
    /// The session has ended, or its id is invalid.
    Gone(GoneReason),
    /// Only a later version of Ringway can serve the session.
    NeedsNewerVersion,
    /// The request needs a session but has no session id.
    NoSession,
}

/// Determines the affinity of a request to an MCP route. `message` is the parsed body of a POST.
pub(crate) fn mcp_affinity(
    route: &Route,
    target: &str,
    headers: &Headers,
    body: &[u8],
    message: Option<&MessageInfo>,
    seal: &Arc<SealKeys>,
    caller: Caller,
) -> Result<Affinity, AffinityError> {
    if mcp::is_modern(headers) {
        let pinned = pinned_affinity(route, target, headers, body, seal, caller);
        return Ok(pinned.unwrap_or_else(|| keyed_affinity(route, target, headers, caller)));
    }
    match message.map(|message| message.method) {
        Some(mcp::Method::Initialize) => return Ok(Affinity::Open),
        Some(mcp::Method::Discover) => return Ok(Affinity::Anyone),
        Some(_) | None => {}
    }

    match headers.get(SESSION_ID) {
        Some(_) => {
            let id = verify_session(route, headers, seal, caller)?;
            verify_path(route, target, &id)?;
            Ok(Affinity::Session(id))
        }
        None => Err(AffinityError::NoSession),
    }
}

/// Returns the affinity of a modern request with a task id or state that this cluster issued to this caller. Other ids
/// are forwarded unchanged: the upstream rejects them, unless it is another Ringway that issued them.
pub(crate) fn pinned_affinity(
    route: &Route,
    target: &str,
    headers: &Headers,
    body: &[u8],
    seal: &SealKeys,
    caller: Caller,
) -> Option<Affinity> {
    if !mcp::work::may_have_task_id_or_request_state(body) {
        return None;
    }
    let opened = modern::RequestIds::read(body).spans.into_iter().filter_map(|span| {
        let wrapped = seal.open_wrapped(span.kind, route.id, caller.principal(), &span.text)?;
        Some((span, wrapped))
    });
    let mut ids: Vec<_> = opened.collect();
    // The first id decides: the request goes to one upstream, which rejects other upstreams' tasks.
    let (_, WrappedValue { opener, upstream, .. }) = ids.first()?;
    let opener = *opener;
    let upstream = *upstream;
    ids.retain(|(_, wrapped)| wrapped.upstream == upstream);
    let key = affinity_position(route, target, headers, caller);
    Some(Affinity::Pinned(Box::new(StatePin { opener, upstream, key, ids })))
}

/// Returns the affinity of an HTTP+SSE client's GET, which opens a session.
pub(crate) fn http_sse_affinity(headers: &mut Headers) -> Affinity {
    // An `EventSource` reconnects with the last event's id, but its session ended with the stream.
    headers.remove(LAST_EVENT_ID);
    headers.remove(SESSION_ID);
    Affinity::Open
}

/// Returns the affinity of an HTTP+SSE client's POST. Moves the session id from the query to the usual header.
pub(crate) fn messages_affinity(
    route: &Route,
    target: &str,
    headers: &mut Headers,
    seal: &Arc<SealKeys>,
    caller: Caller,
) -> Result<Affinity, AffinityError> {
    headers.remove(SESSION_ID);
    let session_id = query_value(target, "sessionId").ok_or(AffinityError::NoSession)?;
    let session_id = HeaderValue::from_maybe_shared(Bytes::from(session_id));
    headers.insert(SESSION_ID, session_id.map_err(|_| AffinityError::Gone(GoneReason::Forged))?);
    let id = verify_session(route, headers, seal, caller)?;
    verify_path(route, target, &id)?;
    // An HTTP+SSE session's id is minted before its upstream is chosen, so only such ids lack an upstream.
    let is_http_sse = id.birth.upstream.is_none();
    if is_http_sse { Ok(Affinity::Session(id)) } else { Err(AffinityError::Gone(GoneReason::OtherRoute)) }
}

/// Unseals the request's session id and checks its route and caller. Runs at the entry node and again after each hop.
pub(crate) fn verify_session(
    route: &Route,
    headers: &Headers,
    seal: &Arc<SealKeys>,
    caller: Caller,
) -> Result<Arc<SessionId>, AffinityError> {
    let text = headers.get(SESSION_ID).map(|value| value.as_bytes());
    let id = session_id_cache::open(seal, text.unwrap_or_default()).map_err(|error| match error {
        OpenError::Malformed | OpenError::Forged => AffinityError::Gone(GoneReason::Forged),
        OpenError::Newer => AffinityError::NeedsNewerVersion,
    })?;
    if id.birth.route != route.id {
        return Err(AffinityError::Gone(GoneReason::OtherRoute));
    }

    // Sessions opened before the route required authentication belong to no caller.
    let is_identified = route.auth.is_none() || matches!(caller, Caller::Known(_));
    let owner = id.birth.principal;
    if is_identified && owner == caller.principal() {
        return Ok(id);
    }
    tracing::info!(route = route.path, caller = %caller.principal(), %owner, "refused: the session belongs to another caller");
    Err(AffinityError::Gone(GoneReason::Foreign))
}

/// Binds a session to the path at which it was opened, since the server may grant each path other rights.
#[inline]
fn verify_path(route: &Route, target: &str, id: &SessionId) -> Result<(), AffinityError> {
    if !route.covers_below && id.birth.fields.is_empty() {
        return Ok(());
    }
    let below = id.birth.path_below();
    let [opened_at, used_at] = [below.as_deref().unwrap_or(&route.path), route.mcp_path(target)]
        .map(|path| path.trim_end_matches('/'));
    if opened_at == used_at { Ok(()) } else { Err(AffinityError::Gone(GoneReason::OtherRoute)) }
}

/// Like [`keyed_affinity`], on a route whose key may be the client's address, or may default to the caller.
pub(crate) fn client_affinity(
    route: &Route,
    target: &str,
    headers: &Headers,
    caller: Caller,
    client_ip: Option<IpAddr>,
) -> Affinity {
    if let (Some(AffinityKey::Address), Some(address)) = (&route.key, client_ip) {
        return Affinity::Key(Position::for_key(address.to_canonical().to_string().as_bytes()));
    }
    let mut position = affinity_position(route, target, headers, caller);
    if position.is_none() && route.binds_callers() && endpoint_of(route, target) == Some(Endpoint::Mcp) {
        position = key::caller_position(headers, caller, client_ip);
    }
    position.map_or(Affinity::Anyone, Affinity::Key)
}

fn endpoint_of(route: &Route, target: &str) -> Option<Endpoint> {
    let path_len = target.bytes().position(|byte| byte == b'?');
    route.endpoint(&target[..path_len.unwrap_or(target.len())])
}

/// The affinity of a request without a session or other state.
fn keyed_affinity(route: &Route, target: &str, headers: &Headers, caller: Caller) -> Affinity {
    affinity_position(route, target, headers, caller).map_or(Affinity::Anyone, Affinity::Key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::{HeaderName, HeaderValue};

    use proto::id::{DEVELOPMENT_SECRET, Incarnation, Tag, WrapKind};
    use ringway_config::test_util::route;
    use ringway_config::{AffinityKey, Protocol};

    pub(super) fn headers<const N: usize>(listed: [(&'static str, &'static str); N]) -> Headers {
        let header = |(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        listed.map(header).into_iter().collect()
    }

    const MODERN: (&str, &str) = ("mcp-protocol-version", "2026-07-28");

    fn affinity(route: &Route, headers: &Headers, body: &str) -> String {
        let seal = Arc::new(SealKeys::new(&[DEVELOPMENT_SECRET], "ringway"));
        let message = mcp::peek(body.as_bytes(), false).expect("a message");
        match mcp_affinity(route, "/x", headers, body.as_bytes(), Some(&message), &seal, Caller::Anyone) {
            Ok(Affinity::Pinned(pin)) => format!("{} {:?}", pin.ids[0].1.value, upstream_of(&pin, route)),
            Ok(Affinity::Key(_)) => "key".into(),
            Ok(affinity) => format!("{affinity:?}"),
            Err(error) => format!("{error:?}"),
        }
    }

    fn upstream_of(pin: &StatePin, route: &Route) -> Option<usize> {
        route.upstreams.iter().position(|upstream| upstream.tag() == pin.upstream)
    }

    #[test]
    fn affinity_key_applies_only_to_modern_requests() {
        let route = route(Protocol::Mcp, Some(AffinityKey::Principal));
        let call = r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"x"}}"#;
        let discover = r#"{"jsonrpc":"2.0","id":1,"method":"server/discover"}"#;
        let initialize = r#"{"jsonrpc":"2.0","id":1,"method":"initialize"}"#;
        assert_eq!(affinity(&route, &headers([MODERN]), call), "key");
        assert_eq!(affinity(&route, &headers([MODERN]), discover), "key");
        assert_eq!(affinity(&route, &headers([MODERN]), initialize), "key", "that revision has no sessions");
        assert_eq!(affinity(&route, &headers([]), initialize), "Open");
        let legacy = headers([("mcp-protocol-version", "2025-11-25")]);
        assert_eq!(affinity(&route, &legacy, call), "NoSession");
        assert_eq!(affinity(&route, &legacy, discover), "Anyone");
    }

    #[test]
    fn modern_request_is_pinned_to_issuing_upstream() {
        let route = route(Protocol::Mcp, Some(AffinityKey::Principal));
        let seal = SealKeys::new(&[DEVELOPMENT_SECRET], "ringway");
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let wrap = |kind, index: usize, value: &str| {
            let upstream = route.upstreams[index].tag();
            let wrapped = WrappedValue { opener, upstream, value: value.into(), cookies: Vec::new() };
            seal.wrap(kind, route.id, Principal::ANYONE, &wrapped)
        };
        let task = wrap(WrapKind::Task, 1, "t");
        let state = wrap(WrapKind::State, 0, "s");
        let get = |id: &str| {
            format!(r#"{{"jsonrpc":"2.0","id":1,"method":"tasks/get","params":{{"taskId":"{id}"}}}}"#)
        };
        assert_eq!(affinity(&route, &headers([MODERN]), &get(&task)), "t Some(1)");
        assert_eq!(affinity(&route, &headers([MODERN]), &get(&state)), "key", "a state is no task");
        assert_eq!(affinity(&route, &headers([MODERN]), &get("t")), "key", "the upstream's own name");

        let retry = format!(
            r#"{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{{"name":"x","requestState":"{state}"}}}}"#
        );
        assert_eq!(affinity(&route, &headers([MODERN]), &retry), "s Some(0)");
        let legacy = headers([("mcp-protocol-version", "2025-11-25")]);
        assert_eq!(affinity(&route, &legacy, &get(&task)), "NoSession", "legacy traffic is not looked at");
    }

    #[test]
    fn multi_upstream_subscription_is_pinned_to_first() {
        let route = route(Protocol::Mcp, None);
        let seal = SealKeys::new(&[DEVELOPMENT_SECRET], "ringway");
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let ids = [(1, "a"), (0, "b"), (1, "c")].map(|(index, value)| {
            let upstream = route.upstreams[index].tag();
            let wrapped = WrappedValue { opener, upstream, value: value.into(), cookies: Vec::new() };
            seal.wrap(WrapKind::Task, route.id, Principal::ANYONE, &wrapped)
        });
        let body = serde_json::json!({"method": "subscriptions/listen", "params": {"notifications": {"taskIds": ids}}});
        let body = body.to_string();
        let affinity = pinned_affinity(&route, "/x", &Headers::new(), body.as_bytes(), &seal, Caller::Anyone);
        let Some(Affinity::Pinned(pin)) = affinity else { panic!("{affinity:?}") };
        let names: Vec<_> = pin.ids.iter().map(|(_, wrapped)| wrapped.value.as_str()).collect();
        assert_eq!((names, upstream_of(&pin, &route)), (vec!["a", "c"], Some(1)));
    }
}
