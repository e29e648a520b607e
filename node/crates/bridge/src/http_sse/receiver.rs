//! Reads an HTTP+SSE server's event stream.

use super::replies::PendingPosts;
use super::{endpoint, is_auth_failure};
use crate::pipe::OpenPipeError;
use bytes::Bytes;
use hyper::{Method, header};
use proto::wire::{Reason, Refusal};
use ringway_http::budget::BUDGET;
use ringway_http::cookies::Cookies;
use ringway_http::headers::{EVENT_STREAM, Headers};
use ringway_http::payload::RequestBody;
use ringway_mcp::{self as mcp, EventReader, Message, ReadEventError};
use ringway_upstream::{HttpClient, Replica};
use tokio::sync::mpsc;

pub(super) struct SseReceiver {
    events: EventReader,
}

struct ServerEvent {
    is_endpoint: bool,
    /// The event's data, on one line.
    data: Bytes,
}

/// Opens the event stream. Also returns the target for POSTs, and the cookies that the server set.
pub(super) async fn listen(
    replica: &Replica,
    http: &HttpClient,
    mut headers: Headers,
) -> Result<(SseReceiver, String, Cookies), OpenPipeError> {
    let url = &http.url;
    let target = endpoint::stream_target(&http.url);
    headers.remove(header::CONTENT_TYPE);
    headers.insert(header::ACCEPT, EVENT_STREAM);
    let empty_body = RequestBody::Buffered(Bytes::new());
    let response = http.send_mcp(&target, Method::GET, headers.clone_to_extend(), &empty_body).await?;
    if is_auth_failure(response.status()) {
        return Err(OpenPipeError::Response(response));
    }

    if !response.status().is_success() {
        replica
            .record_error(format!("it answered the request for its event stream with {}", response.status()));
        return Err(Refusal::not_run(Reason::UpstreamStatus(response.status().as_u16())).into());
    }

    let invalid = |what: &str| {
        tracing::warn!(upstream = %url, what, "the upstream does not speak HTTP+SSE");
        replica.record_error("it does not speak HTTP+SSE; check the route's upstream and transport");
        Refusal::not_run(Reason::UpstreamInvalid)
    };
    if !mcp::is_event_stream(response.headers()) {
        return Err(invalid("the response is not an event stream").into());
    }

    let mut cookies = Cookies::default();
    replica.update_cookies(&mut cookies, response.headers());
    let mut receiver = SseReceiver { events: EventReader::new(response.into_body()) };
    loop {
        match receiver.next().await {
            Some(event) if event.is_endpoint => {
                let endpoint_url = String::from_utf8_lossy(&event.data);
                let target = endpoint::message_target(url, endpoint_url.trim())
                    .ok_or_else(|| invalid(&endpoint_url))?;
                return Ok((receiver, target, cookies));
            }
            Some(_) => {} // no client can receive messages yet
            None => return Err(invalid("the stream ended before its first event").into()),
        }
    }
}

impl SseReceiver {
    pub(super) async fn forward_messages(
        mut self,
        output: &mpsc::Sender<Message>,
        pending_posts: &PendingPosts,
    ) {
        while let Some(event) = self.next().await {
            if event.is_endpoint {
                continue;
            }
            let log = |error: &_| tracing::debug!(%error, "an event from the server is not JSON-RPC");
            for message in Message::from_server(&event.data, log) {
                pending_posts.record_reply(&message);
                if output.send(message).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Returns the next event that has data, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<ServerEvent> {
        loop {
            let event = match self.events.next().await {
                Ok(event) => event?,
                Err(ReadEventError::Body(_)) => return None,
                Err(ReadEventError::TooLarge) => {
                    tracing::warn!("an event from an upstream exceeds the size limit");
                    return None;
                }
            };
            if event.data.is_empty() {
                continue;
            }

            let is_endpoint = event.name.is_some_and(|name| name == "endpoint");
            let line = mcp::to_single_line(mcp::to_utf8_lossy(Bytes::copy_from_slice(&event.data)));
            return Some(ServerEvent { is_endpoint, data: BUDGET.count_replay_copy(line) });
        }
    }
}
