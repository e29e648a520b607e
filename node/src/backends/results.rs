//! Reads the results of requests that Ringway originates.

use http_body_util::{BodyExt, Limited};
use ringway_http::response::Response;
use ringway_mcp as mcp;
use serde_json::Value;

/// Size limit of a buffered response. Results of `initialize` and tool lists take a few KiB.
pub(crate) const READ_LEN_MAX: usize = 1024 * 1024;

/// Reads the JSON-RPC `result` from a JSON or event stream response.
pub(crate) async fn read_result(response: Response) -> Option<Value> {
    let is_event_stream = mcp::is_event_stream(response.headers());
    let mut body = Limited::new(response.into_body(), READ_LEN_MAX);
    let mut read = Vec::new();
    // Avoids `EventAssembler`: an exhausted memory budget must not fail a session's handshake or lose its saved state.
    let mut boundary = mcp::EventBoundary::default();
    while let Some(frame) = body.frame().await {
        let Ok(bytes) = frame.ok()?.into_data() else { continue };
        read.extend_from_slice(&bytes);
        if is_event_stream && let complete @ 1.. = boundary.advance(&bytes) {
            let incomplete = read.split_off(read.len() - bytes.len() + complete);
            if let Some(result) = mcp::split_events(&read).find_map(|event| parse_result(&event.data)) {
                return Some(result); // the server may keep the stream open
            }
            read = incomplete;
        }
    }
    parse_result(&read)
}

fn parse_result(json: &[u8]) -> Option<Value> {
    let mut response: Value = serde_json::from_slice(json).ok()?;
    response.get_mut("result").map(Value::take)
}
