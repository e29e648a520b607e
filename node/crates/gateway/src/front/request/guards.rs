//! The checks that turn an MCP request into a routed request, for both clients and mergers: audit, ambiguity, affinity,
//! the key of session limits, tool rules and call limits.

use super::ambiguity;
use super::read::SessionlessPolicy::Forward;
use super::read::{ParsedRequest, SessionlessPolicy};
use super::rejection::Rejection;
use crate::front::calls::{CallTracker, RequestAudit};
use crate::front::record::RequestRecord;
use crate::front::state::Front;
use crate::routed_request;
use crate::routed_request::{Affinity, AffinityError, ForwardHistory, RoutedRequest};
use bytes::Bytes;
use hyper::Method;
use hyper::header::HeaderValue;
use proto::id::Principal;
use proto::wire::{Caller, GoneReason, Phase, Reason, RequestKind};
use ringway_auth::caller::CallerIdentity;
use ringway_cluster::version;
use ringway_config::{Endpoint, Route};
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_log::request_context;
use ringway_mcp::{self as mcp, Json, MessageInfo, RequestIntent};
use std::sync::Arc;

pub(super) const EXPIRED: &str = "The caller's credentials are no longer valid";
const HANDSHAKES: [mcp::Method; 2] = [mcp::Method::Initialize, mcp::Method::Discover];

/// An MCP request whose body has been read, and whose caller has not been rejected.
pub(super) struct Incoming<'a> {
    pub(super) route: &'a Arc<Route>,
    /// The merged route, for a request to one of its members.
    pub(super) via: Option<&'a Route>,
    pub(super) endpoint: Option<Endpoint>,
    pub(super) target: String,
    pub(super) headers: Headers,
    pub(super) body: Bytes,
    /// An error if the credentials can't be checked now.
    pub(super) caller: Result<Caller, Reason>,
    pub(super) identity: Option<Arc<CallerIdentity>>,
    pub(super) api_key: Option<HeaderValue>,
}

impl Front {
    /// Applies all guards of the route. `counted_as` identifies an anonymous client for session limits.
    #[inline]
    pub(super) async fn admit(
        &self,
        incoming: Incoming<'_>,
        counted_as: impl FnOnce(&Headers) -> Principal,
        record: &mut RequestRecord<'_>,
    ) -> Result<ParsedRequest, Rejection> {
        let Incoming { route, via, endpoint, target, mut headers, body, caller, identity, api_key } =
            incoming;
        let RequestRecord { client_ip, started, method, calls: tracker, span, rpc_method, .. } = record;
        // A merger builds its requests from validated messages.
        let json = if via.is_some() { Json::valid(&body) } else { Json::from(&body) };
        let (message, intent) = parse(&headers, json, *method == Method::POST && endpoint.is_some())?;
        *rpc_method =
            message.as_ref().filter(|message| !message.calls.ids().is_empty()).map(|message| message.method);
        if message.is_some() && via.is_none() {
            self.traces.read_message(span, &mut headers, &body, *started);
        }

        // Reject an authenticated caller whose identity is missing, since rules that deny specific callers would not
        // match it.
        let uses_rules = route.tools.is_some() && (intent.lists_tools || !intent.calls.is_empty());
        if uses_rules && matches!(caller, Ok(Caller::Known(_))) && identity.is_none() {
            return Err(Rejection::denied(EXPIRED));
        }

        let check = |_| ambiguity::reject_ambiguous(&headers, &body, &intent, message.is_some());
        let ambiguity_check = route.tools.as_ref().map(check);
        if !intent.calls.is_empty() {
            request_context::set_message(&body, ringway_mcp::called_tool);
            let audit = self.audit.as_ref().map(|trail| {
                RequestAudit::new(trail, identity.clone(), &headers, &body, route, &intent.calls).via(via)
            });
            *tracker = Some(CallTracker::new(self.call_sinks.clone(), audit, route, intent.calls, *started));
        }

        if let Some(Err(ambiguity)) = ambiguity_check {
            let calls = message.map(|message| message.calls).unwrap_or_default();
            return Err(Rejection::Ambiguous(ambiguity, calls));
        }

        let caller = match caller {
            Ok(caller) => caller,
            Err(reason) => return Err(reject_unverified(reason, message, endpoint)),
        };

        let (mut affinity, without_session) = match endpoint {
            Some(Endpoint::Mcp) => {
                self.affinity(route, &target, &headers, &body, message.as_ref(), caller)?
            }
            Some(Endpoint::Sse) => (routed_request::http_sse_affinity(&mut headers), Forward),
            Some(Endpoint::Messages) => {
                let seal = self.cluster.seal_keys();
                let affinity = routed_request::messages_affinity(route, &target, &mut headers, &seal, caller)
                    .map_err(|error| self.reject_id(error, message.as_ref()))?;
                request_context::set_session(&headers); // the session id was in the query
                (affinity, Forward)
            }
            // A path that is no MCP endpoint belongs to the upstream's own OAuth login, so any node can forward the
            // request.
            None => (Affinity::Anyone, Forward),
        };

        if matches!(affinity, Affinity::Anyone) && route.binds_callers() && endpoint.is_some() {
            affinity = routed_request::client_affinity(route, &target, &headers, caller, *client_ip);
        }

        // GET and DELETE are idempotent.
        let kind = message.as_ref().map_or(RequestKind::Repeatable, |message| message.kind);
        let is_valid_json = message.is_some();
        let is_handshake = message.as_ref().is_some_and(|message| HANDSHAKES.contains(&message.method));
        let calls = message.map(|message| message.calls).unwrap_or_default();
        let caller = match caller {
            Caller::Anyone if matches!(affinity, Affinity::Open) => Caller::Counted(counted_as(&headers)),
            Caller::Anyone | Caller::Counted(_) | Caller::Known(_) => caller,
        };

        let request = RoutedRequest {
            route: route.clone(),
            affinity,
            kind,
            uid: self.cluster.next_uid(),
            sent: ForwardHistory::default(),
            directive: None,
            caller,
            client_ip: *client_ip,
            method: method.clone(),
            target,
            headers,
            body: RequestBody::Buffered(body),
            is_valid_json,
            client_link: None,
            received_at: *started,
        };
        let parsed = ParsedRequest {
            request,
            calls,
            lists_tools: intent.lists_tools,
            is_handshake,
            without_session,
            identity,
            api_key,
        };
        if parsed.request.route.tools.is_some()
            && let Some(called) = tracker
            && let Some(refusal) = self.enforce_tool_rules(&parsed, called).await
        {
            return Err(Rejection::Tool(refusal));
        }
        Ok(parsed)
    }

    fn affinity(
        &self,
        route: &Arc<Route>,
        target: &str,
        headers: &Headers,
        body: &[u8],
        message: Option<&MessageInfo>,
        caller: Caller,
    ) -> Result<(Affinity, SessionlessPolicy), Rejection> {
        let calls = || message.map(|message| message.calls.clone()).unwrap_or_default();
        let seal = self.cluster.seal_keys();
        match routed_request::mcp_affinity(route, target, headers, body, message, &seal, caller) {
            Ok(affinity) => {
                let discover = message.is_some_and(|message| message.method == mcp::Method::Discover);
                Ok((affinity, if discover { SessionlessPolicy::Discover } else { Forward }))
            }
            Err(AffinityError::NoSession) if route.is_bridged() => Err(Rejection::NoSession(calls())),
            Err(AffinityError::NoSession) => Ok((Affinity::Anyone, SessionlessPolicy::Unknown)),
            Err(error) => Err(self.reject_id(error, message)),
        }
    }

    /// Rejects a request whose session id is missing or unusable.
    fn reject_id(&self, error: AffinityError, message: Option<&MessageInfo>) -> Rejection {
        let calls = message.map(|message| message.calls.clone()).unwrap_or_default();
        match error {
            AffinityError::NoSession => Rejection::NoSessionId(calls),
            // A node that is still joining may have the wrong secret, so it can't call an id forged.
            AffinityError::Gone(GoneReason::Forged) if self.cluster.phase() == Phase::Joining => {
                Rejection::Undelivered(Reason::OwnerUnreachable, calls)
            }
            AffinityError::Gone(why) => Rejection::Gone(why, calls),
            // Not a 404, since other nodes can serve the session.
            AffinityError::NeedsNewerVersion => {
                version::warn_newer_version(&self.cluster.topology(), "a session id");
                Rejection::Undelivered(Reason::OwnerUnreachable, calls)
            }
        }
    }
}

/// Rejects a request whose credentials can't be checked now.
fn reject_unverified(reason: Reason, message: Option<MessageInfo>, endpoint: Option<Endpoint>) -> Rejection {
    // An HTTP+SSE client would ignore an error under status 200.
    let calls = message.map(|message| message.calls).filter(|_| endpoint == Some(Endpoint::Mcp));
    Rejection::Undelivered(reason, calls.unwrap_or_default())
}

/// Parses the request's message. A call in a body where no message belongs is still audited, because some servers
/// ignore the path.
fn parse(
    headers: &Headers,
    body: Json<'_>,
    is_message: bool,
) -> Result<(Option<MessageInfo>, RequestIntent), Rejection> {
    match mcp::read_calls(body, mcp::allows_batches(headers) || !is_message) {
        Ok((message, intent)) => Ok((is_message.then_some(message), intent)),
        Err(error) if is_message => Err(Rejection::NotRpc(error)),
        Err(_) => Ok((None, RequestIntent::default())),
    }
}
