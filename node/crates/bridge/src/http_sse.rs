//! The client for HTTP+SSE servers (2024-11-05). All server messages arrive on one event stream, whose first event
//! names the URL to POST to. [`receiver`] reads that stream, and [`sender`] sends the POSTs.

pub mod endpoint;
mod receiver;
mod replies;
mod sender;

use super::pipe::{OpenPipeError, Pipe};
use crate::timers::ENDPOINT_TIMEOUT;
use hyper::{StatusCode, header};
use proto::wire::{Reason, Refusal};
use receiver::listen;
use ringway_http::headers::{Headers, JSON, NameSet};
use ringway_upstream::Replica;
use sender::SseSender;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Messages queued in each direction before the sender blocks.
const CHANNEL_CAPACITY: usize = 64;

/// Opens a session at an HTTP+SSE server. `headers` are from the client's first request.
pub async fn open(replica: Arc<Replica>, headers: Headers) -> Result<Pipe, OpenPipeError> {
    let http = replica.http().ok_or(Refusal::not_run(Reason::UpstreamUnreachable))?;
    let mut headers = session_headers(&headers);
    let Ok(opened) = tokio::time::timeout(ENDPOINT_TIMEOUT, listen(&replica, &http, headers.clone())).await
    else {
        tracing::warn!(upstream = %http.url, "the HTTP+SSE upstream did not send a valid endpoint event in time");
        replica.record_error("its event stream names no URL for messages");
        return Err(Refusal::not_run(Reason::UpstreamUnreachable).into());
    };

    let (events, endpoint, cookies) = opened?;
    headers.shrink_to_fit(); // retained for the whole session, which may last hours
    let sender = Arc::new(SseSender::new(replica, endpoint, headers, cookies));
    let (to, messages) = mpsc::channel(CHANNEL_CAPACITY);
    let (output, from) = mpsc::channel(CHANNEL_CAPACITY);
    ringway_runtime::spawn(async move {
        // The session ends with either direction. Dropping the stream notifies the server.
        tokio::select! {
            () = receiver::forward_messages(events, &output, &sender.pending_posts) => {}
            () = sender.clone().post_all(messages, &output) => {}
            () = output.closed() => {}
        }
    });
    Ok(Pipe { needs_client_info: true, ..Pipe::new(to, from) })
}

/// Returns the client's headers that apply to all requests to the server.
fn session_headers(client_headers: &Headers) -> Headers {
    const PER_REQUEST_HEADERS: NameSet = NameSet::new(&[
        "mcp-session-id",
        "last-event-id",
        "mcp-protocol-version",
        "content-length",
        "content-type",
        "accept-encoding",
        "accept",
    ]);
    let mut headers = client_headers.clone();
    headers.retain(|name| !PER_REQUEST_HEADERS.contains(name));
    headers.insert(header::CONTENT_TYPE, JSON);
    headers
}

/// Returns whether the server demands other credentials, which only the client can provide.
fn is_auth_failure(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

#[cfg(test)]
mod tests;
