//! Reads a request's body within its limits of size, time and memory.

use super::rejection::Rejection;
use crate::timers::DISCARDING_TIME_MAX;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use ringway_http::body::BodyError;
use ringway_http::budget::{BUDGET, BudgetPriority, yield_if_large};
use ringway_http::headers::{Headers, name};
use ringway_http::request::IncomingBody;
use ringway_mcp::{BodyFormat, Calls, MessageBuffer};
use ringway_runtime::out_of_line;
use std::time::Duration;

/// Limit on draining a rejected body: 16 times the default body limit.
const DISCARDED_LEN_MAX: usize = 64 * 1024 * 1024;
/// A chunk costs as much CPU as a hundred bytes, so their number has its own limit. It grows with a larger body limit.
const CHUNKS_MAX: usize = 64 * 1024;

pub(in crate::front) async fn read_body(
    headers: &Headers,
    mut body: IncomingBody,
    len_max: usize,
    time_max: impl FnOnce() -> Duration,
    priority: BudgetPriority,
) -> Result<Bytes, Rejection> {
    if body.size_hint().lower() > len_max as u64 {
        out_of_line(|| discard(headers, body)).await;
        return Err(Rejection::TooLarge { len_max });
    }

    let mut permit = BUDGET.permit(priority);
    let bytes = if let IncomingBody::Buffered(bytes) = &mut body
        && permit.grow_to(bytes.len()).is_ok()
    {
        permit.attach(std::mem::take(bytes))
    } else {
        let time_max = time_max();
        let buffer = MessageBuffer::new(BodyFormat::Json, permit);
        out_of_line(|| ringway_runtime::awake::timeout(time_max, collect(body, buffer, len_max)))
            .await
            .map_err(|_| Rejection::SlowBody(time_max))??
    };
    yield_if_large(bytes.len()).await;
    Ok(bytes)
}

async fn collect(
    mut body: IncomingBody,
    mut buffer: MessageBuffer,
    len_max: usize,
) -> Result<Bytes, Rejection> {
    let chunks_max = CHUNKS_MAX.max(len_max / 64);
    let mut chunks = 0;
    let rejection = loop {
        let Some(frame) = body.frame().await else {
            return buffer.take().map_err(|overflow| Rejection::BuffersFull(overflow.into_calls()));
        };
        let chunk = match frame {
            Ok(frame) => frame.into_data().unwrap_or_default(),
            Err(BodyError::NoMemory) => return Err(Rejection::BuffersFull(Calls::None)),
            Err(_) => return Err(Rejection::IncompleteBody),
        };
        chunks += 1;
        if chunks > chunks_max {
            break Rejection::TooManyChunks { chunks_max };
        }
        if buffer.len() + chunk.len() > len_max {
            break Rejection::TooLarge { len_max };
        }
        buffer.push_paced(&chunk).await;
    };
    drop(buffer);
    drain(body).await;
    Err(rejection)
}

/// Drops a rejected body. A client that is still sending would see a reset instead of the response.
pub(in crate::front) async fn discard(headers: &Headers, body: IncomingBody) {
    // A client that waits for 100 Continue sends nothing.
    if !headers.contains_key(name::EXPECT) {
        drain(body).await;
    }
}

async fn drain(mut body: IncomingBody) {
    let draining = async {
        let mut len = 0;
        while len < DISCARDED_LEN_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            len += frame.data_ref().map_or(0, Bytes::len).max(DISCARDED_LEN_MAX / CHUNKS_MAX);
        }
    };
    let _ = tokio::time::timeout(DISCARDING_TIME_MAX, draining).await;
}
