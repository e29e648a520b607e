//! `GET /v1/events`: recent events, then new ones, as server-sent events.

use super::respond::{error_response, text_response};
use bytes::Bytes;
use hyper::StatusCode;
use ringway_gateway::events::{Events, PublishedEvent};
use ringway_gateway::timers::KEEP_ALIVE_INTERVAL;
use ringway_http::body::{channel_body, with_guard};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use std::sync::Arc;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Semaphore, mpsc};

/// Limit on listeners: enough for a few dashboards and scripts. Each listener costs a task and a connection.
pub const LISTENERS_MAX: usize = 64;
/// Events buffered per listener. Further events queue in the broadcast channel until it overflows.
const BUFFERED_EVENTS_MAX: usize = 16;

pub(super) fn stream_events(events: &Events, permits: &Arc<Semaphore>, headers: &Headers) -> Response {
    let Ok(permit) = permits.clone().try_acquire_owned() else {
        return error_response(
            StatusCode::SERVICE_UNAVAILABLE,
            &format!("too many listeners ({LISTENERS_MAX}): close one, or try again later"),
        );
    };

    let last_id = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let (last, mut live) = events.subscribe(last_id);
    let (tx, rx) = mpsc::channel(BUFFERED_EVENTS_MAX);
    ringway_runtime::spawn(async move {
        // Some clients wait for the body's first bytes.
        let _ = tx.send(Bytes::from_static(b": events of this cluster\n\n")).await;
        for event in last {
            if tx.send(encode_event(&event)).await.is_err() {
                return;
            }
        }
        loop {
            let next = tokio::select! {
                next = tokio::time::timeout(KEEP_ALIVE_INTERVAL, live.recv()) => next,
                () = tx.closed() => return,
            };
            let text = match next {
                Ok(Ok(event)) => encode_event(&event),
                Ok(Err(RecvError::Lagged(missed))) => {
                    format!("event: missed\ndata: {{\"kind\":\"missed\",\"missed\":{missed}}}\n\n").into()
                }
                Ok(Err(RecvError::Closed)) => return,
                Err(_) => Bytes::from_static(b": still there\n\n"),
            };
            if tx.send(text).await.is_err() {
                return;
            }
        }
    });

    text_response(StatusCode::OK, "text/event-stream", "").map(|_| with_guard(channel_body(rx), permit))
}

fn encode_event(event: &PublishedEvent) -> Bytes {
    format!("id: {}\nevent: {}\ndata: {}\n\n", event.id, event.kind, event.text).into()
}
