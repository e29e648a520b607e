//! Reads an HTTP+SSE server's event stream.

use super::replies::PendingPosts;
use super::{endpoint, is_auth_failure};
use crate::pipe::OpenPipeError;
use bytes::Bytes;
use hyper::{Method, header};
use proto::wire::{Reason, Refusal};
use ringway_http::budget::BUDGET;
use ringway_http::cookies::Cookies;
use ringway_http::headers::{ACCOUNT, EVENT_STREAM, Headers};
use ringway_http::payload::RequestBody;
use ringway_mcp::{self as mcp, EventReader, Message, ReadEventError};
use ringway_upstream::{HttpClient, Replica};
use tokio::sync::mpsc;

const NOT_SSE_REMEDY: &str =
    "remove transport = \"sse\" if the server speaks Streamable HTTP, or correct the upstream's path";

/// Opens the event stream. Also returns the target for POSTs, and the cookies that the server set.
pub(super) async fn listen(
    replica: &Replica,
    http: &HttpClient,
    mut headers: Headers,
) -> Result<(EventReader, String, Cookies), OpenPipeError> {
    let url = &http.url;
    let target = endpoint::stream_target(&http.url);
    headers.remove(header::CONTENT_TYPE);
    headers.insert(header::ACCEPT, EVENT_STREAM);
    let empty_body = RequestBody::Buffered(Bytes::new());
    let response = http.send_mcp(&target, Method::GET, headers.clone_to_extend(), &empty_body).await?;
    if is_auth_failure(response.status()) || response.headers().contains_key(ACCOUNT) {
        return Err(OpenPipeError::Response(response));
    }

    if !response.status().is_success() {
        let fault = format!("it answered the request for its event stream with {}", response.status());
        if response.status().is_client_error() {
            replica.diagnose(&fault, NOT_SSE_REMEDY);
        } else {
            replica.record_error(fault);
        }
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
    let mut events = EventReader::new(response.into_body());
    // Skip earlier messages, which no client can receive yet.
    let endpoint = next_data(&mut events, |name| name == b"endpoint").await;
    let endpoint = endpoint.ok_or_else(|| invalid("the stream ended before its first event"))?;
    let endpoint = String::from_utf8_lossy(&endpoint);
    let target = endpoint::message_target(url, endpoint.trim()).ok_or_else(|| invalid(&endpoint))?;
    Ok((events, target, cookies))
}

pub(super) async fn forward_messages(
    mut events: EventReader,
    output: &mpsc::Sender<Message>,
    pending_posts: &PendingPosts,
) {
    while let Some(data) = next_data(&mut events, |name| name != b"endpoint").await {
        let log = |error: &_| tracing::debug!(%error, "an event from the server is not JSON-RPC");
        for message in Message::from_server(&data, log) {
            pending_posts.record_reply(&message);
            if output.send(message).await.is_err() {
                return;
            }
        }
    }
}

/// Returns the data of the next event with a wanted name, on one line, or `None` at the end of the stream.
async fn next_data(events: &mut EventReader, is_wanted: fn(&[u8]) -> bool) -> Option<Bytes> {
    loop {
        let event = events.next().await;
        if matches!(event, Err(ReadEventError::TooLarge)) {
            tracing::warn!("an event from an upstream exceeds the size limit");
        }
        let event = event.ok()??;
        if !event.data.is_empty() && is_wanted(&event.name.unwrap_or_default()) {
            let line = mcp::to_single_line(mcp::to_utf8_lossy(Bytes::copy_from_slice(&event.data)));
            return Some(BUDGET.count_replay_copy(line));
        }
    }
}
