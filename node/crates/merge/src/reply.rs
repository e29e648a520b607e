//! Reads a member's HTTP response: its messages, or why it has none.

use crate::context::Context;
use crate::timers::LINGER_TIME;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use proto::wire::Reason;
use ringway_http::body::{BodyError, BodyStream};
use ringway_http::budget::yield_if_large;
use ringway_http::response::Response;
use ringway_mcp::{
    self as mcp, BodyFormat, EVENT_LEN_MAX, EventReader, Message, MessageBuffer, MessageSource, NOT_SERVED,
    OwnedEvent, ReadEventError, SourceMessage, edit,
};
use serde_json::value::RawValue;
use std::collections::VecDeque;
use tokio::time::timeout;

/// A member's error message is cut after this many characters.
const DETAIL_LEN_MAX: usize = 200;

/// A JSON-RPC error response for the client.
pub(crate) type ErrorResponse = Message;

/// Why a member gave no response.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) reason: Reason,
    may_have_run: bool,
    pub(crate) source: FailureSource,
    pub(crate) detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureSource {
    /// The member's server itself.
    Server,
    /// A limit of the whole node.
    FullNode,
    /// Another part of Ringway, such as a route's limit, a lost node or an unavailable state.
    Gateway,
}

impl Failure {
    pub(crate) fn not_run(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, may_have_run: false, source: FailureSource::Server, detail: detail.into() }
    }

    pub(crate) fn maybe_run(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, may_have_run: true, source: FailureSource::Server, detail: detail.into() }
    }

    pub(crate) fn unanswered() -> Self {
        Self::maybe_run(Reason::UpstreamBroke, "the request got no response; it may have run")
    }

    /// Returns the failure of a call whose response has ended with `error`, unless resuming the response may help.
    pub(crate) fn if_final(error: ReadEventError) -> Option<Self> {
        match error {
            ReadEventError::TooLarge => {
                let detail =
                    format!("its response exceeds {} MiB, the limit of a merged route", EVENT_LEN_MAX >> 20);
                Some(Self::maybe_run(Reason::UpstreamInvalid, detail))
            }
            ReadEventError::Body(BodyError::CallTimeout) => {
                Some(Self::maybe_run(Reason::CallTimeout, "its call_timeout has passed"))
            }
            ReadEventError::Body(_) => None,
        }
    }

    pub(crate) fn from_status(status: StatusCode, body: &[u8]) -> Self {
        let detail = match error_message(body) {
            Some(message) => format!("refused with {status}: {message}"),
            None => format!("refused with {status}"),
        };
        let reason = Reason::UpstreamStatus(status.as_u16());
        Self { reason, may_have_run: status.is_server_error(), source: FailureSource::Server, detail }
            .with_source_of(body)
    }

    /// Takes the source from `response` if that is an error of Ringway, and the reason too if that is `overloaded`.
    pub(crate) fn with_source_of(self, response: &[u8]) -> Self {
        let data = |key| edit::string_at(response, &["error", "data", key]);
        if let Some(reason @ (Reason::Overloaded | Reason::Limited(_))) = mcp::host_reason(response) {
            let is_node_full = data("scope").is_none_or(|scope| scope == "node");
            let source = if is_node_full { FailureSource::FullNode } else { FailureSource::Gateway };
            return Self { reason, source, ..self };
        }

        let of_server = [Reason::UpstreamUnreachable, Reason::UpstreamBroke, Reason::UpstreamInvalid];
        let is_of_gateway = mcp::error_code(response) == Some(NOT_SERVED)
            && data("reason").is_some_and(|word| of_server.iter().all(|reason| word != reason.word()));
        if is_of_gateway { Self { source: FailureSource::Gateway, ..self } } else { self }
    }

    /// Returns this failure as the cause of a later request that was never sent.
    pub(crate) fn into_not_run(self) -> Self {
        Self { may_have_run: false, ..self }
    }

    /// Builds the client's error, in the form of Ringway's other errors (docs/clients.md).
    pub(crate) fn to_response(&self, id: &RawValue, member: &str) -> ErrorResponse {
        let mut data = mcp::not_served_data(self.reason, self.may_have_run);
        data["member"] = member.into();
        let message = format!("Member {member}: {}", self.detail);
        Message::error(id, NOT_SERVED, &message, Some(&data))
    }
}

/// Returns the beginning of a JSON-RPC error's message.
pub(crate) fn error_message(response: &[u8]) -> Option<String> {
    edit::string_at(response, &["error", "message"]).map(|message| format!("{message:.DETAIL_LEN_MAX$}"))
}

/// Returns whether a response is Ringway's error with this reason.
pub(crate) fn has_reason(response: &Message, reason: Reason) -> bool {
    response.get::<String>(&["error", "data", "reason"]).is_some_and(|word| word == reason.word())
}

/// The messages of a response, which is JSON or an event stream.
pub(crate) struct Messages {
    /// The unread body, if it is JSON.
    json: Option<BodyStream>,
    /// The body, if it is an event stream that has not ended.
    events: Option<EventReader>,
    ready: VecDeque<SourceMessage>,
    /// The error at which reading has stopped.
    pub(crate) error: Option<ReadEventError>,
}

impl Messages {
    pub(crate) fn new(response: Response) -> Self {
        let (json, events) = if mcp::is_event_stream(response.headers()) {
            (None, Some(EventReader::new(response.into_body())))
        } else {
            (Some(response.into_body()), None)
        };
        Self { json, events, ready: VecDeque::new(), error: None }
    }

    /// Discards the remaining messages in the background.
    pub(crate) fn discard(mut self, context: &Context) {
        if self.json.is_some() || self.events.is_some() {
            context.spawn(async move {
                let _ = timeout(LINGER_TIME, async { while self.next().await.is_some() {} }).await;
            });
        }
    }

    /// Returns the next message, or `None` once the body has ended or broken.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        loop {
            let message = self.next_message().await;
            let json = message.inspect_err(|error| self.error = Some(*error)).ok()??.json;
            if !json.is_empty() {
                return Some(json);
            }
        }
    }

    /// Queues an event's messages. The last one carries the event's id, and is empty if the event has only an id.
    fn push_event(&mut self, event: OwnedEvent) {
        if event.name.is_none_or(|name| name == "message") && !event.data.trim_ascii().is_empty() {
            self.push(event.data);
        }
        if let Some(id) = event.id {
            let json = self.ready.pop_back().map(|last| last.json).unwrap_or_default();
            self.ready.push_back(SourceMessage { json, event_id: HeaderValue::from_bytes(&id).ok() });
        }
    }

    /// Queues a message or a batch, unless it is invalid JSON.
    fn push(&mut self, json: Bytes) {
        let json = Some(mcp::to_utf8_lossy(json)).filter(|json| mcp::is_json(json));
        let messages = json.and_then(|json| mcp::split_batch(&json).ok()).unwrap_or_default();
        self.ready.extend(messages.into_iter().map(|json| SourceMessage { json, event_id: None }));
    }
}

impl MessageSource for Messages {
    async fn next_message(&mut self) -> Result<Option<SourceMessage>, ReadEventError> {
        if let Some(body) = self.json.take() {
            self.push(collect(body).await?);
        }
        while self.ready.is_empty()
            && let Some(events) = &mut self.events
        {
            match events.next().await {
                Ok(Some(event)) => self.push_event(event),
                end => {
                    self.events = None;
                    end?;
                }
            }
        }
        Ok(self.ready.pop_front())
    }
}

async fn collect(mut body: BodyStream) -> Result<Bytes, ReadEventError> {
    let mut buffer = MessageBuffer::for_response(BodyFormat::Json);
    while let Some(frame) = body.frame().await {
        buffer.push_paced(&frame.map_err(ReadEventError::Body)?.into_data().unwrap_or_default()).await;
        if buffer.len() > EVENT_LEN_MAX {
            return Err(ReadEventError::TooLarge);
        }
    }
    yield_if_large(buffer.len()).await;
    Ok(buffer.take_for_replay())
}
