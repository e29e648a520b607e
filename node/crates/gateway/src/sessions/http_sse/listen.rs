//! Reads the upstream's standalone stream on behalf of an HTTP+SSE client, as a Streamable HTTP client would.

use super::outbox::Outbox;
use super::replies::{Delivery, report_read_error};
use super::requests::get_request;
use crate::sessions::event_ids::gap_id;
use crate::sessions::exchange::Exchange;
use crate::timers::{NOTIFICATION_PAUSE_MAX, REOPEN_PAUSE_MIN, STREAM_STABLE_AFTER};
use hyper::StatusCode;
use proto::id::SessionId;
use proto::wire::{Refusal, RequestKind};
use ringway_config::Route;
use ringway_http::headers::LAST_EVENT_ID;
use ringway_mcp as mcp;
use ringway_mcp::{Calls, EventReader, ResumableStream, StreamStep};
use std::sync::Arc;
use tokio::time::Instant;

/// Delivers the upstream's standalone stream into the outbox. Never returns.
pub(super) async fn listen(exchange: &Exchange, id: &SessionId, route: &Arc<Route>, outbox: &Arc<Outbox>) {
    loop {
        outbox.listener.start_requested.notified().await;
        listen_with_retries(exchange, id, route, outbox).await;
        outbox.listener.mark_stopped();
    }
}

async fn listen_with_retries(exchange: &Exchange, id: &SessionId, route: &Arc<Route>, outbox: &Arc<Outbox>) {
    let mut delivery = Delivery::new(outbox.clone(), Calls::None, false);
    let mut stream = ResumableStream::new(REOPEN_PAUSE_MIN, NOTIFICATION_PAUSE_MAX);
    let mut opened_at = Instant::now();
    // A former owner has read the stream before this node.
    let mut is_reopened = exchange.deps.table.record(id.nonce).is_some_and(|record| record.epoch > 1);
    loop {
        match stream.next().await {
            StreamStep::Message(json) => {
                outbox.authorization.wait_until_valid().await;
                if delivery.send_event(&json).await.is_err() {
                    return; // the outbox is closed
                }
                continue;
            }
            StreamStep::Ended(error) => {
                report_read_error(error);
                if opened_at.elapsed() > STREAM_STABLE_AFTER {
                    stream.reset_backoff();
                }
                continue;
            }
            StreamStep::Connect => {}
        }

        let mut headers = outbox.listener.headers();
        if let Some(event_id) = &stream.last_event_id {
            headers.insert(LAST_EVENT_ID, event_id.clone());
        } else if is_reopened {
            headers.insert(LAST_EVENT_ID, gap_id());
        }
        is_reopened = true;

        match exchange.listen(&get_request(route, id, RequestKind::Repeatable, headers), id).await {
            Ok(response) if response.status().is_success() && mcp::is_event_stream(response.headers()) => {
                opened_at = Instant::now();
                stream.attach(EventReader::new(response.into_body()));
            }
            // The client's next message may bring better credentials.
            Ok(response) if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                outbox.listener.headers_updated.notified().await;
            }
            Ok(_) | Err(Refusal::Gone(_)) => return, // the upstream has no such stream
            Err(Refusal::Undelivered { .. }) => {}
        }
    }
}
