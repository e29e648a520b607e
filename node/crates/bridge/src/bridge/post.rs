//! Parses a client's POST to a bridge, and negotiates the response format.

use super::respond::RejectReason;
use super::stream::ResponseFormat;
use bytes::Bytes;
use hyper::header;
use proto::wire::RequestKind;
use ringway_http::headers::Headers;
use ringway_mcp::{self as mcp, Calls, Message};

pub(super) struct ParsedPost {
    pub(super) messages: Vec<Message>,
    pub(super) is_batch: bool,
    pub(super) method: mcp::Method,
    pub(super) kind: RequestKind,
    pub(super) calls: Calls,
}

impl ParsedPost {
    pub(super) fn is_initialize(&self) -> bool {
        self.method == mcp::Method::Initialize && matches!(self.calls, Calls::One(_))
    }
}

/// Parses a POST, and picks the response format from `Accept`.
pub(super) fn parse_post(
    headers: &Headers,
    body: &Bytes,
) -> Result<(ParsedPost, ResponseFormat), RejectReason> {
    if !is_json(headers) {
        return Err(RejectReason::MediaType);
    }

    let format = match (
        match_accept_header(headers, "text/event-stream"),
        match_accept_header(headers, "application/json"),
    ) {
        (AcceptMatch::Listed, _) | (AcceptMatch::Implied, AcceptMatch::Refused) => ResponseFormat::Events,
        (_, AcceptMatch::Listed | AcceptMatch::Implied) => ResponseFormat::Json,
        (AcceptMatch::Refused, AcceptMatch::Refused) => return Err(RejectReason::NotAcceptable),
    };

    // Batches in revisions without them were rejected at the entry node.
    let mcp::MessageInfo { method, kind, calls } = mcp::peek(body, true).map_err(RejectReason::NotRpc)?;
    let messages = mcp::split_batch(body).map_err(RejectReason::NotRpc)?;
    let messages = messages.into_iter().flat_map(Message::parse).collect();
    let is_batch = body.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'[');
    Ok((ParsedPost { messages, is_batch, method, kind, calls }, format))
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
    for range in ranges.map(|range| range.trim().to_ascii_lowercase()) {
        if range == media_type {
            return AcceptMatch::Listed;
        }
        if range == "*/*" || range.strip_suffix('*') == Some(family) {
            accepted = AcceptMatch::Implied;
        }
    }
    accepted
}
