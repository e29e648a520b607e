//! Sends the requests of routes with `account`: to the stand-in while the caller is not connected, and otherwise to the
//! server, under the server's own session id.

use super::Upstreams;
use crate::failures::{self, Attempt, Failure, FailureReason};
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use proto::wire::{Reason, Refusal, StartFailure};
use ringway_accounts::session_id::MarkedId;
use ringway_accounts::{Enrollment, Obstacle};
use ringway_config::{AccountHolder, AccountScope};
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect, pending_body, until};
use ringway_http::headers::{ACCOUNT, FieldValue, Headers, PROTOCOL_VERSION, SESSION_ID};
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::modern::{AcknowledgedFilter, SubscriptionMessage};
use ringway_upstream::Replica;
use ringway_upstream::account::AccountRequest;
use ringway_upstream::request::UpstreamRequest;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Instant;

/// The session of a request, whose headers now name it as its server does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Session {
    None,
    AtServer,
    AtStandIn,
    /// A server without sessions has taken over from the stand-in.
    Stateless,
}

impl Session {
    pub(super) fn unmark(headers: &mut Headers) -> Self {
        let Some(id) = headers.get(SESSION_ID) else { return Self::None };
        let id = SmallVec::<[u8; 128]>::from_slice(id.as_bytes());
        let Some(marked) = MarkedId::parse(&id) else { return Self::AtServer };
        headers.remove(SESSION_ID);
        for (name, text) in [(SESSION_ID, marked.own), (PROTOCOL_VERSION, marked.revision)] {
            if let Some(value) = FieldValue::new(text.as_bytes()).filter(|value| !value.is_empty())
                && headers.get(name) != Some(value)
            {
                headers.insert(name, value);
            }
        }
        match marked {
            _ if marked.is_stand_in() => Self::AtStandIn,
            _ if marked.is_stateless() => Self::Stateless,
            _ => Self::AtServer,
        }
    }

    /// Returns whether the HTTP client does all that the account requires: it adds the token, or answers without one.
    pub(super) fn is_plain_post(self, replica: &Replica, request: &UpstreamRequest<'_>) -> bool {
        request.method == Method::POST
            && self != Self::AtStandIn
            && !replica.upstream.is_bridged()
            && !super::is_in_translated_session(request)
            && !self.listens(request)
            && AccountHolder::find(&request.headers).is_some()
    }

    fn listens(self, request: &UpstreamRequest<'_>) -> bool {
        self == Self::None
            && request.headers.get(mcp::modern::METHOD).is_some_and(|it| it == mcp::Method::Listen.name())
    }
}

impl Upstreams {
    pub(super) async fn send_with_account(
        &self,
        scope: &Arc<AccountScope>,
        session: Session,
        replica: &Arc<Replica>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        if request.method == Method::DELETE {
            if matches!(session, Session::AtStandIn | Session::Stateless) {
                return Ok(mcp::empty_response(StatusCode::OK));
            }
            return self.transmit(replica, request).await;
        }

        let caller =
            AccountHolder::find(&request.headers).ok_or(Refusal::not_run(Reason::CallerUnknown))?.caller;
        let is_stream = request.method == Method::GET
            && session != Session::None
            && !request.headers.contains_key("last-event-id");
        let listens = session.listens(&request);
        let enrollment = self.accounts.enrollment(scope, caller).await;
        let stand_in = |obstacle: &Obstacle| {
            let UpstreamRequest { method, headers, body, .. } = &request;
            self.accounts.stand_in(AccountRequest { scope, method, headers, body }, obstacle)
        };
        let response = match &enrollment {
            Err(obstacle) => stand_in(obstacle)?,
            Ok(Enrollment::UNCONNECTED) => stand_in(&Obstacle::NotConnected)?,
            Ok(_) if session == Session::AtStandIn => stand_in(&refusal_at(request.route))?,
            Ok(_) if session == Session::None && replica.upstream.is_bridged() => {
                let copy = UpstreamRequest {
                    method: request.method.clone(),
                    headers: request.headers.clone(),
                    ..request
                };
                match Box::pin(self.open_bridged(replica, copy)).await {
                    Ok(sent) => sent?,
                    Err(obstacle) => stand_in(&obstacle)?,
                }
            }
            Ok(_) => self.transmit(replica, request).await?,
        };
        Ok(match enrollment {
            // The client needs a stream to hear that the account has changed.
            _ if is_stream && response.status() == StatusCode::METHOD_NOT_ALLOWED => {
                mcp::event_stream_response(pending_body())
            }
            Ok(enrollment) if listens && mcp::is_event_stream(response.headers()) => {
                let changed = self.accounts.changed(scope.clone(), caller, enrollment);
                let changed = async move { _ = changed.await };
                if response.headers().contains_key(ACCOUNT) {
                    response.map(|body| until(body, changed, None).through(AnnounceAtEnd::default()))
                } else {
                    response.map(|body| until(body, changed, Some(BodyError::Moved)))
                }
            }
            Ok(_) | Err(_) => response,
        })
    }

    /// Sends a request that starts a process or opens an HTTP+SSE stream, which is when such servers check their token.
    async fn open_bridged(
        &self,
        replica: &Arc<Replica>,
        request: UpstreamRequest<'_>,
    ) -> Result<Result<Response, Refusal>, Obstacle> {
        let (route, began) = (request.route, Instant::now());
        match self.transmit(replica, request).await {
            Ok(response) if response.headers().contains_key(ACCOUNT) => Err(Obstacle::Refused),
            Ok(response) => Ok(Ok(response)),
            Err(refusal) => match self.add_start_failure_cause(route, refusal).await {
                Refusal::Undelivered {
                    reason: Reason::NotStarted { cause: StartFailure::Exited(_), .. },
                    ..
                } => {
                    let failure = Failure::new(
                        FailureReason::ServerRefused,
                        "The server has exited at its start, with the user's token",
                    );
                    failure.record(Attempt { took: began.elapsed(), ..Attempt::default() });
                    Err(refusal_at(route))
                }
                Refusal::Undelivered { .. } | Refusal::Gone(_) => Ok(Err(refusal)),
            },
        }
    }

    /// Makes the variables of a process that this request may start depend on the account's enrollment.
    pub(super) fn tag_with_enrollment(&self, scope: &Arc<AccountScope>, request: &mut UpstreamRequest<'_>) {
        if let Some(AccountHolder { caller, .. }) = AccountHolder::find(&request.headers) {
            let Enrollment(tag) =
                self.accounts.known_enrollment(scope, caller).unwrap_or(Enrollment::UNCONNECTED);
            AccountHolder { caller, tag }.write_to(&mut request.headers);
        }
    }
}

/// Ends the stand-in's subscription with a change of each list, which the server that follows may never announce.
#[derive(Default)]
struct AnnounceAtEnd(AcknowledgedFilter);

impl Stage for AnnounceAtEnd {
    const EFFECT: StageEffect = StageEffect::Interrupts;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        if let Some(SubscriptionMessage::Acknowledgement(filter)) =
            mcp::split_events(&chunk).next().map(|event| SubscriptionMessage::read(&event.data))
        {
            self.0 = filter;
        }
        Ok(chunk)
    }

    fn on_end(&mut self) -> Option<Bytes> {
        let events: Bytes = std::mem::take(&mut self.0)
            .notifications()
            .flat_map(|json| mcp::format_event(json.as_bytes()))
            .collect();
        Some(events).filter(|events| !events.is_empty())
    }
}

/// Marks the session in a response to `initialize`. With `is_needed`, a server without sessions gets an id too.
pub(in crate::backends) fn mark_session(
    response: &mut Response,
    first_data: &[u8],
    enrollment: Enrollment,
    is_needed: bool,
) {
    let own = response.headers().get(SESSION_ID).and_then(|id| id.to_str().ok()).or(is_needed.then_some(""));
    let in_event = || mcp::split_events(first_data).find_map(|event| mcp::negotiated_revision(&event.data));
    let revision = mcp::negotiated_revision(first_data).or_else(in_event);
    let revision = revision.as_deref().and_then(mcp::Revision::from_name).map_or("", mcp::Revision::name);
    if let Some(Ok(id)) =
        own.map(|own| HeaderValue::try_from(MarkedId { own, enrollment, revision }.to_string()))
    {
        response.headers_mut().insert(SESSION_ID, id);
    }
}

fn refusal_at(route: &ringway_config::Route) -> Obstacle {
    if route.command().is_some() && failures::refuses_several_users(route.id) {
        Obstacle::Broken
    } else {
        Obstacle::Refused
    }
}
