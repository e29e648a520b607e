//! Reads the results of Ringway's own requests.

use super::state::READ_LEN_MAX;
use crate::http::response::Response;
use crate::mcp;
use http_body_util::{BodyExt, Limited};
use serde_json::Value;

/// The result in a response that is JSON, or an event stream.
pub(super) async fn read_result(response: Response) -> Option<Value> {
    let is_event_stream = mcp::is_event_stream(response.headers());
    let mut body = Limited::new(response.into_body(), READ_LEN_MAX);
    let mut read = Vec::new();
    let mut gather = mcp::Gather::default();
    while let Some(frame) = body.frame().await {
        let Ok(bytes) = frame.ok()?.into_data() else { continue };
        if !is_event_stream {
            read.extend_from_slice(&bytes);
        } else if let Some(result) =
            mcp::events(&gather.take(&bytes).ok()?).find_map(|event| result_of(&event.data))
        {
            return Some(result); // the server may keep the stream open
        }
    }
    result_of(&read)
}

fn result_of(json: &[u8]) -> Option<Value> {
    let mut response: Value = serde_json::from_slice(json).ok()?;
    response.get_mut("result").map(Value::take)
}
