//! Lets the next merger of a session continue a running call.
//!
//! A *ticket* names a call and a position in its member's stream. The merger announces each ticket in a [`Checkpoint`],
//! and the bridge appends the ticket to the client's event ids. A bridge that gets another bridge's event id passes the
//! ticket to its own merger, which resumes the member's stream. No node stores a ticket.
//!
//! A ticket needs no encryption or signature, because it can resume only streams of the client's own member sessions.

use data_encoding::BASE64URL_NOPAD;
use hyper::header::HeaderValue;
use proto::wire::MemberSession;
use ringway_mcp::channel::Checkpoint;
use ringway_mcp::{Id, Message, Method};
use serde_json::json;
use serde_json::value::RawValue;

/// The methods whose calls can be resumed, because their responses can be processed without the request. Other requests
/// can be repeated.
pub(crate) const METHODS: [Method; 4] =
    [Method::CallTool, Method::GetPrompt, Method::GetTaskResult, Method::Resume];
/// Length limit of a ticket, which clients send back in a header.
const TICKET_LEN_MAX: usize = 1_024;

/// Returns the checkpoint of the call with this id and progress token, `after` an event of the member's stream.
pub(crate) fn checkpoint(
    id: &RawValue,
    token: &str,
    session: &MemberSession,
    after: &HeaderValue,
    is_silent: bool,
) -> Option<Checkpoint> {
    let position = json!([fingerprint(session)?, after.to_str().ok()?]);
    let ticket = BASE64URL_NOPAD.encode(format!("[{id},{token},{position}]").as_bytes());
    (ticket.len() <= TICKET_LEN_MAX).then(|| Checkpoint { call: Id::from_raw(id), ticket, is_silent })
}

/// Returns the request that makes a merger continue a ticket's call.
pub fn resume_request(ticket: &str) -> Option<Message> {
    if ticket.len() > TICKET_LEN_MAX {
        return None;
    }
    let json = BASE64URL_NOPAD.decode(ticket.as_bytes()).ok()?;
    let (id, token, [session, after]): (&RawValue, Option<&RawValue>, [&RawValue; 2]) =
        serde_json::from_slice(&json).ok()?;
    let meta = token.map(|token| format!(r#","_meta":{{"progressToken":{token}}}"#)).unwrap_or_default();
    let params = format!(r#"{{"session":{session},"after":{after}{meta}}}"#);
    Some(Message::request(id, Method::Resume, params))
}

/// Identifies a member session without revealing its id.
pub(crate) fn fingerprint(session: &MemberSession) -> Option<String> {
    Some(blake3::hash(session.id.as_ref()?.as_bytes()).to_hex()[..12].to_owned())
}
