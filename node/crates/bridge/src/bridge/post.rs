//! Parses a client's POST to a bridge, and negotiates the response format.

use super::respond::RejectReason;
use super::stream::ResponseFormat;
use bytes::Bytes;
use hyper::header;
use ringway_http::headers::Headers;
use ringway_mcp::{self as mcp, Calls, Kind, Message, RpcParseError};

pub(super) struct ParsedPost {
    pub(super) messages: Vec<Message>,
    pub(super) is_batch: bool,
    pub(super) calls: Calls,
}

impl ParsedPost {
    fn read(body: &Bytes, is_valid_json: bool) -> Result<Self, RpcParseError> {
        // Batches in revisions without them were rejected at the entry node.
        if body.trim_ascii_start().starts_with(b"[") {
            let calls = mcp::peek(body, true)?.calls;
            let messages = mcp::split_batch(body)?.into_iter().flat_map(Message::parse).collect();
            return Ok(Self { messages, is_batch: true, calls });
        }

        let message = if is_valid_json { Message::parse(body.clone()) } else { Message::validate(body) }?;
        let calls =
            if let Kind::Request { id, .. } = message.kind() { Calls::One(id.clone()) } else { Calls::None };
        Ok(Self { messages: vec![message], is_batch: false, calls })
    }

    pub(super) fn is_initialize(&self) -> bool {
        matches!(self.calls, Calls::One(_)) && self.messages[0].method() == mcp::Method::Initialize
    }
}

/// Parses a POST, and picks the response format from `Accept`.
pub(super) fn parse_post(
    headers: &Headers,
    body: &Bytes,
    is_valid_json: bool,
) -> Result<(ParsedPost, ResponseFormat), RejectReason> {
    if !is_json(headers) {
        return Err(RejectReason::MediaType);
    }

    let events = match_accept_header(headers, "text/event-stream");
    let format = if events != AcceptMatch::Listed
        && match_accept_header(headers, "application/json") != AcceptMatch::Refused
    {
        ResponseFormat::Json
    } else if events != AcceptMatch::Refused {
        ResponseFormat::Events
    } else {
        return Err(RejectReason::NotAcceptable);
    };
    Ok((ParsedPost::read(body, is_valid_json).map_err(RejectReason::NotRpc)?, format))
}

fn is_json(headers: &Headers) -> bool {
    let media_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = media_type.and_then(|value| value.split(';').next());
    essence.is_some_and(|essence| essence.trim().eq_ignore_ascii_case("application/json"))
}

/// Whether a client accepts a media type (RFC 9110, 12.5.1).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AcceptMatch {
    Refused,
    /// Accepted through a wildcard, or because there is no `Accept` header.
    Implied,
    Listed,
}

pub(super) fn match_accept_header(headers: &Headers, media_type: &str) -> AcceptMatch {
    if !headers.contains_key(header::ACCEPT) {
        return AcceptMatch::Implied;
    }

    let family = media_type.split_inclusive('/').next().unwrap_or_default();
    let lines = headers.get_all(header::ACCEPT).filter_map(|line| line.to_str().ok());
    let ranges = lines.flat_map(|line| line.split(',')).filter_map(|range| range.split(';').next());
    let mut accepted = AcceptMatch::Refused;
    for range in ranges.map(str::trim) {
        if range.eq_ignore_ascii_case(media_type) {
            return AcceptMatch::Listed;
        }
        if range == "*/*" || range.strip_suffix('*').is_some_and(|start| start.eq_ignore_ascii_case(family)) {
            accepted = AcceptMatch::Implied;
        }
    }
    accepted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_arguments_are_checked_unless_the_node_has_done_so() {
        let call = |last: &str| {
            let arguments = format!("[{}{last}]", "1,".repeat(2_000));
            Bytes::from(mcp::format_message(Some(1), "tools/call", arguments))
        };
        assert!(matches!(ParsedPost::read(&call("nul"), false), Err(RpcParseError::NotJson(_))));
        for is_valid_json in [false, true] {
            let post = ParsedPost::read(&call("null"), is_valid_json).expect("a call");
            assert_eq!((post.calls.ids().len(), &*post.messages[0]), (1, &call("null")));
        }
    }
}
