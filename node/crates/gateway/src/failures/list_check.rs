//! Finds the tool lists that clients refuse. Their users fail without a request that fails.

use super::{Failure, FailureReason};
use bytes::Bytes;
use ringway_mcp::{
    BodyFormat, EVENT_LEN_MAX, EventBoundary, MessageBuffer, ResultCache, ResultKey, split_events, value_at,
};

/// Collects a streamed response to `tools/list`, since only a complete message can be checked.
pub(crate) struct ListAssembler {
    buffer: MessageBuffer,
    /// `None` for a JSON document.
    boundary: Option<EventBoundary>,
}

/// A list exceeds [`EVENT_LEN_MAX`] or the node's budget, so it can't be checked.
pub(crate) struct TooLarge;

impl ListAssembler {
    pub(crate) fn new(format: BodyFormat) -> Self {
        let boundary = (format == BodyFormat::Events).then(EventBoundary::default);
        Self { buffer: MessageBuffer::for_response(format), boundary }
    }

    /// Returns the messages that `chunk` completes, which may be none.
    pub(crate) fn push(&mut self, chunk: &[u8], is_last: bool) -> Result<Bytes, TooLarge> {
        if self.buffer.len() + chunk.len() > EVENT_LEN_MAX {
            return Err(TooLarge);
        }
        let events_len = self.boundary.as_mut().map_or(0, |boundary| boundary.advance(chunk));
        if events_len == 0 && !is_last {
            self.buffer.push(chunk);
            return Ok(Bytes::new());
        }

        let (end, rest) = chunk.split_at(if is_last { chunk.len() } else { events_len });
        self.buffer.push(end);
        let complete = self.buffer.take().map_err(|_| TooLarge)?;
        self.buffer.push(rest);
        Ok(complete)
    }
}

/// Checks the complete messages in a chunk of a response to `tools/list`.
pub(crate) fn check(chunk: &[u8], has_session: bool) -> Option<Failure> {
    let invalid = if chunk.trim_ascii_start().starts_with(b"{") {
        find_invalid_tool(chunk, has_session)
    } else {
        split_events(chunk).find_map(|event| find_invalid_tool(&event.data, has_session))
    }?;
    Some(Failure::new(FailureReason::ServerError, format!("Clients refuse a list with {invalid}")))
}

fn find_invalid_tool(message: &[u8], has_session: bool) -> Option<String> {
    static VERDICTS: ResultCache<(ResultKey, bool), Option<String>, 256> = ResultCache::new();
    VERDICTS.get_or_derive(ResultKey::of(message).map(|key| (key, has_session)), || {
        value_at(message, &["result"])?; // validates the message
        ringway_merge::find_invalid_tool(message, has_session)
    })
}

#[test]
fn tool_needs_an_object_schema() {
    for (schema, is_refused) in [(r#"{"type":"object"}"#, false), ("null", true), ("{}", true)] {
        let list = format!(r#"{{"id":1,"result":{{"tools":[{{"name":"t","inputSchema":{schema}}}]}}}}"#);
        assert_eq!(check(list.as_bytes(), true).is_some(), is_refused, "{list}");
        assert_eq!(check(format!("data: {list}\n\n").as_bytes(), true).is_some(), is_refused, "{list}");
        assert!(check(&list.as_bytes()[..40], true).is_none());
    }
}

#[test]
fn output_must_be_an_object_only_in_a_session() {
    let tool = r#"{"name":"t","inputSchema":{"type":"object"},"outputSchema":{"type":"array"}}"#;
    let list = format!(r#"{{"id":1,"result":{{"tools":[{tool}]}}}}"#);
    for has_session in [false, true] {
        assert_eq!(check(list.as_bytes(), has_session).is_some(), has_session);
    }
}

#[test]
fn list_is_checked_wherever_it_is_split() {
    let list = r#"{"id":1,"result":{"tools":[{"name":"t"}]}}"#;
    let events = format!("id: 1\ndata:\n\ndata: {list}\n\n: more");
    for (format, body) in [(BodyFormat::Json, list), (BodyFormat::Events, &*events)] {
        for cut in 0..body.len() {
            let mut assembler = ListAssembler::new(format);
            let (head, tail) = body.as_bytes().split_at(cut);
            let parts = [assembler.push(head, false), assembler.push(tail, true)];
            assert_eq!(parts.iter().flatten().filter_map(|part| check(part, true)).count(), 1, "{cut}");
        }
    }
}
