//! The interface to the node, and the HTTP requests that members get.

use crate::accounts::Enrollment;
use crate::ledger::{Ledger, LedgerOwner};
use crate::list_cache::ListCache;
use crate::timers::{LIST_TIMEOUT_DEFAULT, MESSAGE_TIMEOUT};
use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use proto::id::{Nonce, Principal, RouteId};
use proto::wire::MemberSession;
use ringway_config::{AccountScope, Route, ServedRoutes};
use ringway_http::headers::{
    EVENT_STREAM, FieldName, Headers, JSON, JSON_OR_EVENTS, PROTOCOL_VERSION, SESSION_ID,
};
use ringway_http::response::Response;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub type BoxFuture<T> = ringway_runtime::BoxFuture<'static, T>;

/// The services that a merger needs from its node.
pub trait Gateway: Debug + Send + Sync {
    /// Returns a route as it is configured now.
    fn route(&self, id: RouteId) -> Option<Arc<Route>>;

    /// Returns a receiver that is notified after each reload.
    fn watch_routes(&self) -> watch::Receiver<Arc<ServedRoutes>>;

    /// Serves a request at a member route, under that route's rules. Failures are HTTP responses, as for any client.
    fn send(&self, request: MemberRequest) -> BoxFuture<Response>;

    /// [Commits](Ledger::commit) a ledger to its session's record. The future waits for a standby.
    fn save_ledger(&self, owner: &LedgerOwner, ledger: &Ledger) -> BoxFuture<()>;

    /// Returns whether the rules of the request's member refuse `tool` only because the caller's token lacks scopes.
    fn needs_scopes(&self, request: MemberRequest, tool: String) -> BoxFuture<bool>;

    /// Returns whether the rules of the request's merged route give `tool`, a name with its prefix, to the caller.
    fn allows_tool(&self, request: MemberRequest, tool: String) -> BoxFuture<bool>;

    /// Counts the request's call against the merged route's `calls_per_minute` for `tool`. Returns the response if the
    /// limit is reached.
    fn count_call(&self, request: MemberRequest, tool: String) -> BoxFuture<Option<Bytes>>;

    /// Returns whether the caller has the claims that the request's member requires, or `None` if the caller's
    /// credentials can't be verified now.
    fn admits(&self, request: MemberRequest) -> BoxFuture<Option<bool>>;

    /// Ends the session of a stdio member, and keeps its durable state. Returns `None` for members that this
    /// node knows to be of another kind.
    fn end_stdio_session(&self, session: &MemberSession) -> Option<BoxFuture<()>>;

    /// Returns this node's cache of the members' lists.
    fn list_cache(&self) -> &ListCache;

    /// Has every node, including this one, [deliver](crate::LateLists::deliver) a late list.
    fn announce_late_list(&self, late: crate::LateList);

    /// Identifies the program that this node runs for a stdio route, if the node has checked it.
    fn fingerprint(&self, _route: &Route) -> Option<u64> {
        None
    }

    /// Returns the enrollment of a caller's account once it differs from `seen`, or `None` if the account can't be read.
    fn enrollment(
        &self,
        _scope: Arc<AccountScope>,
        _caller: Principal,
        _seen: Option<Enrollment>,
    ) -> BoxFuture<Option<Enrollment>> {
        Box::pin(std::future::ready(None))
    }

    /// Logs and counts an event.
    fn report(&self, merged: &Route, member: &str, event: MemberEvent, detail: &str);
}

/// A Streamable HTTP request to a member route.
#[derive(Debug)]
pub struct MemberRequest {
    pub merged: Arc<Route>,
    /// The member route's path.
    pub member: String,
    pub principal: Principal,
    pub address: Option<IpAddr>,
    /// The merged session, if this node serves one for the client.
    pub session: Option<Nonce>,
    /// All of the client's headers, used to identify the caller. They are not sent to the member.
    pub client_headers: Arc<Headers>,
    pub method: Method,
    pub headers: Headers,
    /// [Valid JSON](ringway_mcp::Json::valid), or empty.
    pub body: Bytes,
}

/// Marks a response as the node's own rejection of a [`MemberRequest`]. The member's server did not send the response.
#[derive(Clone, Copy, Debug)]
pub struct CallerRejected;

/// Marks the response of a member that should run at the merged session's node, but runs at another.
#[derive(Clone, Copy, Debug)]
pub struct ServedElsewhere;

impl MemberRequest {
    pub fn is_prefetch(&self) -> bool {
        self.principal == crate::cache_key::PREFETCHER
    }
}

/// An event at a member that operators should see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberEvent {
    Opened,
    OpenFailed,
    SessionLost,
    StreamLost,
    ListSlow,
    ListFailed,
    NameConflict,
    NameTooLong,
    ItemOmitted,
    Separated,
}

impl MemberEvent {
    /// Returns the name used in logs and metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Opened => "opened",
            Self::OpenFailed => "open_failed",
            Self::SessionLost => "session_lost",
            Self::StreamLost => "stream_lost",
            Self::ListSlow => "list_slow",
            Self::ListFailed => "list_failed",
            Self::NameConflict => "name_conflict",
            Self::NameTooLong => "name_too_long",
            Self::ItemOmitted => "item_omitted",
            Self::Separated => "separated",
        }
    }
}

/// The client of a merged session, on whose behalf members are called.
#[derive(Clone, Debug)]
pub struct Client {
    pub gateway: Arc<dyn Gateway>,
    /// The merged route, as configured when the session came to this node.
    pub route: Arc<Route>,
    pub principal: Principal,
    pub address: Option<IpAddr>,
    /// The merged session, if this node serves one for the client.
    pub session: Option<Nonce>,
}

impl Client {
    /// Returns the merged route as it is configured now.
    pub(crate) fn current_route(&self) -> Arc<Route> {
        self.gateway.route(self.route.id).unwrap_or_else(|| self.route.clone())
    }

    /// Returns how long a request that concerns all members waits for one of them.
    pub(crate) fn list_timeout(&self) -> Duration {
        self.current_route().list_timeout.unwrap_or(LIST_TIMEOUT_DEFAULT)
    }

    pub(crate) fn has_scope_rules(&self, member: &str) -> bool {
        let Some(route) = self.gateway.route(RouteId::from_path(member)) else { return false };
        route.rule_scopes().next().is_some()
    }

    /// Returns the positions of the members of `merged` whose `require` excludes the caller. While the caller's claims
    /// are unknown, `was_admitted` decides; the member's route still checks each request.
    pub(crate) async fn excluded_members(
        &self,
        merged: &Route,
        headers: &Arc<Headers>,
        was_admitted: impl Fn(&str) -> bool,
    ) -> Vec<usize> {
        let mut excluded = Vec::new();
        for (index, member) in merged.members.iter().enumerate().filter(|(_, member)| member.requires_claims)
        {
            let verdict = self.gateway.admits(self.request(Method::POST, &member.route, None, headers)).await;
            if !verdict.unwrap_or_else(|| was_admitted(&member.route)) {
                excluded.push(index);
            }
        }
        excluded
    }

    pub(crate) fn is_personal(&self, member: &str) -> bool {
        self.gateway.route(RouteId::from_path(member)).is_none_or(|route| route.is_personal())
    }

    pub(crate) fn trusts_read_only(&self, member: &str) -> bool {
        let Some(route) = self.gateway.route(RouteId::from_path(member)) else { return false };
        !route.keeps_state() && route.command().is_some_and(|command| command.trusts_read_only)
    }

    pub(crate) fn is_stdio(&self, member: &str) -> bool {
        self.gateway.route(RouteId::from_path(member)).is_some_and(|route| route.command().is_some())
    }

    /// Returns whether a member's server and its state end with their session.
    pub(crate) fn has_own_process(&self, member: &str) -> bool {
        let route = self.gateway.route(RouteId::from_path(member));
        route.is_some_and(|route| route.command().is_some_and(|command| !command.state.outlives_sessions()))
    }

    /// Builds a request without a body, with those of the client's headers that the member may see.
    pub(crate) fn request(
        &self,
        method: Method,
        member: &str,
        session: Option<&MemberSession>,
        client_headers: &Arc<Headers>,
    ) -> MemberRequest {
        let merged = self.current_route();
        let settings = merged.members.iter().find(|settings| settings.route == member);
        let is_passed = |name: &FieldName| {
            ringway_config::is_common_header(name)
                || settings
                    .is_some_and(|settings| settings.passed_headers.iter().any(|passed| name == passed))
        };

        let mut headers = client_headers.clone_to_extend();
        headers.retain(is_passed);
        headers.insert(header::ACCEPT, if method == Method::GET { EVENT_STREAM } else { JSON_OR_EVENTS });
        if method == Method::POST {
            headers.insert(header::CONTENT_TYPE, JSON);
        }

        let revision = session.map(|session| &session.revision);
        let id = session.and_then(|session| session.id.as_ref());
        for (name, text) in [(PROTOCOL_VERSION, revision), (SESSION_ID, id)] {
            if let Some(value) = text.and_then(|text| HeaderValue::from_bytes(text.as_bytes()).ok()) {
                headers.insert(name, value);
            }
        }
        MemberRequest {
            merged,
            member: member.to_owned(),
            principal: self.principal,
            address: self.address,
            session: self.session,
            client_headers: client_headers.clone(),
            method,
            headers,
            body: Bytes::new(),
        }
    }

    /// Ends a member session that the client has not asked to delete. Its durable state stays for the retention period.
    pub async fn end(&self, session: &MemberSession, client_headers: &Arc<Headers>) {
        match self.gateway.end_stdio_session(session) {
            Some(ending) => ending.await,
            None => self.delete(session, client_headers).await,
        }
    }

    /// Ends a member session, and deletes its durable state.
    pub async fn delete(&self, session: &MemberSession, client_headers: &Arc<Headers>) {
        if session.id.is_some() {
            let request = self.request(Method::DELETE, &session.route, Some(session), client_headers);
            let response = tokio::time::timeout(MESSAGE_TIMEOUT, self.gateway.send(request)).await;
            // A node refuses requests to a route that it does not know yet, but can ask the session's owner to end it.
            if response.is_ok_and(|response| response.status() == StatusCode::UNAUTHORIZED)
                && let Some(ending) = self.gateway.end_stdio_session(session)
            {
                ending.await;
            }
        }
    }
}
