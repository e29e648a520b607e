//! Builds the HTTP response: JSON, or an event stream if notifications precede the result or the result is slow.

use crate::gateway::BoxFuture;
use crate::timers::JSON_WAIT;
use bytes::Bytes;
use hyper::StatusCode;
use ringway_http::body::{poll_body, with_prefix};
use ringway_http::budget::BUDGET;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, METHOD_NOT_FOUND, Message};
use std::future::poll_fn;
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The messages of a request in progress. Dropping them cancels the request.
pub(super) struct Output {
    serving: Option<BoxFuture<Option<Message>>>,
    notifications: mpsc::Receiver<Message>,
    response: Option<Message>,
}

/// How the response to a request begins.
pub(super) enum Start {
    /// The request's only message.
    Response(Message),
    Stream(Response),
}

impl Output {
    /// Creates the output of a request. The future `serving` yields the response, or `None` if the stream ends without
    /// one.
    pub(super) fn new(serving: BoxFuture<Option<Message>>, notifications: mpsc::Receiver<Message>) -> Self {
        Self { serving: Some(serving), notifications, response: None }
    }

    pub(super) async fn start(mut self) -> Start {
        let first = timeout(JSON_WAIT, poll_fn(|cx| self.poll_notification(cx))).await.ok().flatten();
        if let Some(response) = self.response.take_if(|_| first.is_none()) {
            return Start::Response(response);
        }
        let rest = poll_body(move |cx| {
            self.poll_notification(cx).map(|json| json.or_else(|| self.response.take()).map(event).map(Ok))
        });
        let first = first.map_or(Bytes::from_static(b": \n\n"), event);
        Start::Stream(mcp::event_stream_response(with_prefix(first, rest)))
    }

    /// Drives the request. Yields `None` once only its response is left.
    fn poll_notification(&mut self, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        if let Some(Poll::Ready(response)) = self.serving.as_mut().map(|serving| serving.as_mut().poll(cx)) {
            self.serving = None;
            self.response = response;
            self.notifications.close();
        }
        self.notifications.poll_recv(cx)
    }
}

fn event(json: Message) -> Bytes {
    BUDGET.count_copy(mcp::format_event(&json))
}

/// Builds a JSON response. A member's error status is passed on only if a client can act on it.
pub(super) fn json(message: Message, member_status: StatusCode) -> Response {
    let status = match mcp::error_code(&message) {
        None => StatusCode::OK,
        Some(METHOD_NOT_FOUND) => StatusCode::NOT_FOUND,
        Some(code) if code != mcp::NOT_SERVED && member_status == StatusCode::BAD_REQUEST => member_status,
        Some(_) => StatusCode::OK,
    };
    mcp::json_with_status(status, message.into_bytes())
}
