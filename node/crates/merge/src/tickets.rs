//! Lets the next merger of a session continue a running call.
//!
//! A *ticket* names a call and a position in its member's stream. The merger announces each ticket in a [`Checkpoint`],
//! and the bridge appends the ticket to the client's event ids. A bridge that gets another bridge's event id passes the
//! ticket to its own merger, which resumes the member's stream. No node stores a ticket.
//!
//! A ticket needs no encryption or signature, because it can resume only streams of the client's own member sessions.

use crate::json;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hyper::header::HeaderValue;
use proto::wire::MemberSession;
use ringway_mcp::{Id, Json, value_at};
use serde_json::json;
use serde_json::value::RawValue;

pub(crate) const RESUME: &str = "ringway/resume";
/// The methods whose calls can be resumed, because their responses can be processed without the request. Other requests
/// can be repeated.
pub(crate) const METHODS: [&str; 4] = ["tools/call", "prompts/get", "tasks/result", RESUME];
/// Length limit of a ticket, which clients send back in a header.
const TICKET_LEN_MAX: usize = 1_024;
/// The first bytes of checkpoints. No JSON begins with them, so a member can't forge a checkpoint.
const BEFORE_MESSAGE: char = '>';
const BEFORE_SILENCE: char = '.';

/// The id and progress token of a call, as JSON.
pub(crate) struct CallIds<'a> {
    id: &'a str,
    token: &'a str,
}

impl<'a> CallIds<'a> {
    pub(crate) fn read(request: &'a [u8]) -> Option<Self> {
        Some(Self {
            id: value_at(Json::valid(request), json::ID)?,
            token: value_at(Json::valid(request), json::REQUEST_TOKEN).unwrap_or("null"),
        })
    }
}

/// A control message from the merger to the bridge, which carries a call's ticket.
pub struct Checkpoint<'a> {
    pub call: Id,
    /// The ticket for the call's next events. Consists of base64url.
    pub ticket: &'a str,
    /// Whether no message follows for now, so that the ticket needs an event of its own.
    pub is_silent: bool,
}

impl<'a> Checkpoint<'a> {
    /// Returns `None` for a JSON-RPC message.
    pub fn read(output: &'a [u8]) -> Option<Self> {
        let is_silent = match char::from(*output.first()?) {
            BEFORE_MESSAGE => false,
            BEFORE_SILENCE => true,
            _ => return None,
        };
        let (ticket, id) = std::str::from_utf8(&output[1..]).ok()?.split_once(' ')?;
        Some(Self { call: Id::from_raw(serde_json::from_str(id).ok()?), ticket, is_silent })
    }

    pub(crate) fn write(
        session: &MemberSession,
        call: &CallIds<'_>,
        after: &HeaderValue,
        is_silent: bool,
    ) -> Option<Bytes> {
        let CallIds { id, token } = call;
        let position = json!([fingerprint(session)?, after.to_str().ok()?]);
        let ticket = BASE64URL_NOPAD.encode(format!("[{id},{token},{position}]").as_bytes());
        let kind = if is_silent { BEFORE_SILENCE } else { BEFORE_MESSAGE };
        (ticket.len() <= TICKET_LEN_MAX).then(|| format!("{kind}{ticket} {id}").into())
    }
}

/// Returns the request that makes a merger continue a ticket's call.
pub fn resume_request(ticket: &str) -> Option<Bytes> {
    if ticket.len() > TICKET_LEN_MAX {
        return None;
    }
    let json = BASE64URL_NOPAD.decode(ticket.as_bytes()).ok()?;
    let (id, token, [session, after]): (&RawValue, Option<&RawValue>, [&RawValue; 2]) =
        serde_json::from_slice(&json).ok()?;
    let meta = token.map(|token| format!(r#","_meta":{{"progressToken":{token}}}"#)).unwrap_or_default();
    let params = format!(r#"{{"session":{session},"after":{after}{meta}}}"#);
    Some(format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"{RESUME}","params":{params}}}"#).into())
}

/// Identifies a member session without revealing its id.
pub(crate) fn fingerprint(session: &MemberSession) -> Option<String> {
    Some(blake3::hash(session.id.as_ref()?.as_bytes()).to_hex()[..12].to_owned())
}
