//! Reads the responses to `initialize`, and to requests that Ringway originates.

use crate::body_errors::error_reason;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use proto::wire::Refusal;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect, full, with_prefix};
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, BodyFormat, MessageBuffer};
use serde_json::Value;

/// Size limit of a buffered response. Results of `initialize` and tool lists take a few KiB.
pub(crate) const READ_LEN_MAX: usize = 1024 * 1024;
/// Limit on reading an error's body. Those of SDK servers are below 1 KiB.
const ERROR_LEN_MAX: usize = 64 * 1024;

/// Reads the JSON-RPC `result` or `error` from a JSON or event stream response.
pub(crate) async fn read_result(response: Response) -> Option<Result<Value, Value>> {
    let is_event_stream = mcp::is_event_stream(response.headers());
    let mut body = Limited::new(response.into_body(), READ_LEN_MAX);
    if !is_event_stream {
        return parse_result(&body.collect().await.ok()?.to_bytes());
    }

    // Avoids `EventReader`: an exhausted memory budget must not fail a session's handshake or lose its saved state.
    let mut framer = mcp::EventFramer::default();
    while let Some(frame) = body.frame().await {
        let events = framer.push(frame.ok()?.into_data().unwrap_or_default()).bytes;
        if let Some(result) = mcp::split_events(&events).find_map(|event| parse_result(&event.data)) {
            return Some(result); // the server may keep the stream open
        }
    }
    parse_result(framer.partial())
}

/// Waits for the first data of the response, since servers start an event stream before they process the request.
/// Returns the whole response, and the data read so far.
pub(crate) async fn await_first_data(response: Response) -> Result<(Response, Bytes), Refusal> {
    let is_event_stream = mcp::is_event_stream(response.headers());
    let is_compressed = mcp::is_compressed(response.headers());
    let mut framer = mcp::EventFramer::default();
    let has_data =
        |events: Bytes| mcp::split_events(&events).any(|event| !event.data.trim_ascii().is_empty());
    let is_enough = |chunk| is_event_stream && (is_compressed || has_data(framer.push(chunk).bytes));
    read_ahead(response, READ_LEN_MAX, is_enough).await
}

/// Reads a body until it ends, exceeds `len_max`, or a chunk `is_enough`. Returns the whole response, and the data read.
pub(crate) async fn read_ahead(
    response: Response,
    len_max: usize,
    mut is_enough: impl FnMut(Bytes) -> bool,
) -> Result<(Response, Bytes), Refusal> {
    let (head, mut body) = response.into_parts();
    let mut received = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let chunk =
            frame.map_err(|error| Refusal::maybe_run(error_reason(error)))?.into_data().unwrap_or_default();
        received.extend_from_slice(&chunk);
        if is_enough(chunk) || received.len() > len_max {
            let received = received.freeze();
            return Ok((Response::from_parts(head, with_prefix(received.clone(), body)), received));
        }
    }
    let received = received.freeze();
    Ok((Response::from_parts(head, full(received.clone())), received))
}

/// Reads the start of an error's body. Returns the whole response, and the data read.
pub(crate) async fn read_error(response: Response) -> Result<(Response, Bytes), Refusal> {
    let may_stay_open = mcp::is_event_stream(response.headers());
    read_ahead(response, ERROR_LEN_MAX, |_| may_stay_open).await
}

/// Parses `text` if it is the JSON-RPC response to `request`.
pub(crate) fn reply_to(request: &[u8], text: &[u8]) -> Option<Value> {
    let id = mcp::value_at(request, &["id"]).filter(|id| id.len() <= text.len())?;
    let id = serde_json::from_str::<Value>(id).ok().filter(|id| !id.is_null())?;
    serde_json::from_slice::<Value>(text).ok().filter(|reply| reply["id"] == id)
}

fn parse_result(json: &[u8]) -> Option<Result<Value, Value>> {
    let mut response: Value = serde_json::from_slice(json).ok()?;
    let result = response.get_mut("result").map(Value::take);
    result.map(Ok).or_else(|| Some(Err(response.get_mut("error")?.take())))
}

/// Passes a copy of the body to `observe` at its end, and whether it is an event stream.
pub(crate) fn on_complete(
    response: Response,
    observe: impl FnOnce(&[u8], bool) + Send + Unpin + 'static,
) -> Response {
    let format = BodyFormat::from_headers(response.headers());
    let on_complete = Some(move |body: &[u8]| observe(body, format == BodyFormat::Events));
    let tap = BodyTap { buffer: MessageBuffer::for_response(format), on_complete };
    response.map(|body| body.through(tap))
}

/// Forwards a body unchanged, and passes a copy to `on_complete` at its end.
struct BodyTap<F> {
    buffer: MessageBuffer,
    on_complete: Option<F>,
}

impl<F: FnOnce(&[u8]) + Send + Unpin + 'static> Stage for BodyTap<F> {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, rest: &mut BodyStream) -> Result<Bytes, BodyError> {
        if self.buffer.len() + chunk.len() <= READ_LEN_MAX {
            self.buffer.push(&chunk);
        }
        if rest.is_end_stream() {
            self.on_end(); // the body may not be polled again
        }
        Ok(chunk)
    }

    fn on_end(&mut self) -> Option<Bytes> {
        self.on_complete.take()?(&self.buffer.take().unwrap_or_default());
        None
    }
}
