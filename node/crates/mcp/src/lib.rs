//! Parses the Model Context Protocol.
//!
//! The parts of MCP that a gateway must understand: parsers of bytes and headers, and bodies that apply them.

mod buffer;
pub mod call_signal;
mod called;
pub mod channel;
pub mod edit;
mod errors;
mod event_stage;
mod id_hash;
mod json;
mod limits;
pub mod loss;
mod malformed;
pub mod memory;
mod message;
mod method;
pub mod modern;
mod nesting;
mod object;
pub mod open_work;
mod params;
mod peek;
mod raw_object;
mod resources;
mod respond;
mod result_cache;
mod rpc;
mod scan;
pub mod sole_message;
mod sse;
mod summary;
mod timers;
mod tool_list;
mod tools;
pub mod withdrawal;
pub mod work;

pub use buffer::{MessageBuffer, budget_exceeded_error, collect_response};
pub use called::{CallKind, ParsedCall, ParsedCalls, RequestIntent, called_tool, is_login_body, read_calls};
pub use errors::{
    CANCELLED, HEADER_MISMATCH, INTERNAL_ERROR, INVALID_PARAMS, INVALID_REQUEST, METHOD_NOT_FOUND,
    NOT_SERVED, RETRY_AFTER_META, SESSION_NOT_FOUND, UNSUPPORTED_VERSION, copy_error_for_calls, error_body,
    error_code, host_reason, is_server_fault, not_served_data, rate_limit_results, read_host_reason,
    with_retry_after,
};
pub use event_stage::{EventAdapter, EventOverflow, EventStage};
pub use id_hash::IdHash;
pub use json::{Json, is_json, to_text};
pub use limits::{EVENT_LEN_MAX, is_deeper_than};
pub use malformed::error_for_malformed;
pub use message::{Kind, Message, format_message};
pub use method::Method;
pub use object::{possible_values_at, value_at};
pub use peek::{Calls, MessageInfo, RpcParseError, peek};
pub use raw_object::RawObject;
pub use resources::subscription_covers;
pub use respond::{empty_response, event_stream_response, json_with_status};
pub use result_cache::{ResultCache, ResultKey};
pub use ringway_http::headers::PROTOCOL_VERSION;
pub use rpc::{
    Id, NotificationTarget, SESSION_STATE, creates_task, is_response, negotiated_revision, split_batch,
    supports_session_state, to_single_line, to_utf8_lossy,
};
pub use sse::{
    EventAssembler, EventBoundary, EventFramer, EventReader, FramedChunk, IdPrefixer, MessageSource,
    OversizedEvent, OwnedEvent, ReadEventError, ResumableStream, SourceMessage, StreamStep, TRUNCATION,
    format_event, is_event_stream, priming_event, split_events,
};
pub use summary::{
    BodyFormat, ErrorDetails, MessageSummary, ResponseOutcome, Summarizer, is_tool_list_prefix, summarize,
    summarize_sole_message,
};
pub use timers::{CALL_RETENTION, QUICK_CALL_TIME};
pub use tool_list::{ListFilter, UnparsableList};
pub use tools::{ToolEffect, ToolEffects, read_only_tools, requested_log_level, resource_uri, tool_effects};

use ringway_http::headers::{FieldValue, Headers, SESSION_ID};

/// The first revision without sessions. Revisions are dates, so they compare as strings.
pub const FIRST_MODERN_REVISION: &str = "2026-07-28";
/// Only revisions before this one have batches. A missing header means 2025-03-26 (transports, 2025-06-18).
const BATCHES_UNTIL: &str = "2025-06-18";
/// The levels of `logging/setLevel`, in ascending order.
pub const LOG_LEVELS: [&str; 8] =
    ["debug", "info", "notice", "warning", "error", "critical", "alert", "emergency"];

/// The first revision in which a stream may begin with an empty event (SEP-1699).
const PRIMING_FROM: &str = "2025-11-25";

const SESSION_REVISIONS: [&str; 4] = ["2024-11-05", "2025-03-26", "2025-06-18", "2025-11-25"];

/// A revision that has sessions. One byte, since each session stores one.
#[derive(Clone, Copy, Debug)]
pub struct Revision(u8);

impl Revision {
    pub fn from_name(name: &str) -> Option<Self> {
        let index = SESSION_REVISIONS.iter().position(|version| *version == name)?;
        u8::try_from(index).ok().map(Self)
    }

    pub fn name(self) -> &'static str {
        SESSION_REVISIONS[usize::from(self.0)]
    }
}

/// Returns the revision with which Ringway itself answers `initialize`: the requested one, or else the latest.
pub fn accepted_revision(initialize: &[u8]) -> &'static str {
    let [.., latest] = SESSION_REVISIONS;
    let requested: Option<String> = object::parse_at(initialize, &["params", "protocolVersion"]);
    requested.as_deref().and_then(Revision::from_name).map_or(latest, Revision::name)
}

/// Returns Ringway's `clientInfo` or `serverInfo`.
pub fn own_info() -> serde_json::Value {
    serde_json::json!({ "name": "ringway", "version": env!("CARGO_PKG_VERSION") })
}

/// Returns whether the request uses a revision without sessions. Within a session, a version that is not a date does
/// not count, so that the session's server gets to reject it.
#[inline]
pub fn is_modern(headers: &Headers) -> bool {
    let Some(version) = headers.get(PROTOCOL_VERSION).map(FieldValue::as_bytes) else { return false };
    version >= FIRST_MODERN_REVISION.as_bytes()
        && (is_date(version) || (version.is_ascii() && !headers.contains_key(SESSION_ID)))
}

#[inline]
fn is_date(version: &[u8]) -> bool {
    version.len() == FIRST_MODERN_REVISION.len()
        && version.iter().copied().zip(FIRST_MODERN_REVISION.bytes()).all(|(byte, pattern)| match pattern {
            b'-' => byte == b'-',
            _ => byte.is_ascii_digit(),
        })
}

/// Whether the request's revision has JSON-RPC batches.
#[inline]
pub fn allows_batches(headers: &Headers) -> bool {
    protocol_version(headers).is_none_or(|version| version < BATCHES_UNTIL.as_bytes())
}

/// Whether the request's revision has priming events, which have an id and no data.
pub fn has_priming_events(headers: &Headers) -> bool {
    protocol_version(headers).is_some_and(allows_priming)
}

/// Whether the request's revision has both priming events and sessions.
#[inline]
pub fn resumes_primed_streams(headers: &Headers) -> bool {
    let revisions = PRIMING_FROM.as_bytes()..FIRST_MODERN_REVISION.as_bytes();
    protocol_version(headers).is_some_and(|version| revisions.contains(&version) && is_date(version))
}

/// Returns whether a client's `initialize` requests a revision with priming events. The server may choose an older one.
pub fn offers_priming_events(initialize: &[u8]) -> bool {
    value_at(initialize, &["params", "protocolVersion"])
        .is_some_and(|json| allows_priming(json.trim_matches('"').as_bytes()))
}

fn allows_priming(revision: &[u8]) -> bool {
    is_date(revision) && revision >= PRIMING_FROM.as_bytes()
}

#[inline]
fn protocol_version(headers: &Headers) -> Option<&[u8]> {
    Some(headers.get(PROTOCOL_VERSION)?.as_bytes()).filter(|version| version.is_ascii())
}

/// Returns whether a server compressed its response, even though Ringway requested no compression.
#[inline]
pub fn is_compressed(headers: &Headers) -> bool {
    let mut codings = headers.get_all("content-encoding");
    codings.any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"identity"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    #[test]
    fn non_date_version_is_modern_only_without_session() {
        for (version, [alone, in_a_session]) in [
            ("2026-07-28", [true, true]),
            ("2027-01-01", [true, true]),
            ("2025-11-25", [false, false]),
            ("latest", [true, false]),
            ("2026-07-28-draft", [true, false]),
            ("9", [true, false]),
        ] {
            let mut headers = Headers::from_iter([(PROTOCOL_VERSION, HeaderValue::from_static(version))]);
            assert_eq!(is_modern(&headers), alone, "{version}");
            headers.append(SESSION_ID, HeaderValue::from_static("s"));
            assert_eq!(is_modern(&headers), in_a_session, "{version}");
        }
    }
}
