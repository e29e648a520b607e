//! Renumbering for callers that hold bytes.

use crate::message::OriginalIds;
use crate::{Kind, Message, Method};
use bytes::Bytes;
use serde_json::value::RawValue;

/// How a server's message relates to the renumbered requests.
#[derive(Debug)]
pub enum MessageTarget {
    Response {
        to: u64,
        is_error: bool,
    },
    /// A notification about this in-flight request.
    Request(u64),
    /// Ends this subscription request without a response.
    Cancel(u64),
    /// A log message, which names no request.
    Log,
    /// A request from the server to the client, with its id.
    ServerRequest(Box<RawValue>),
    Nothing,
}

pub fn renumber_request(body: &Bytes, number: u64) -> Option<(Vec<Bytes>, OriginalIds)> {
    let (request, ids) = Message::parse(body.clone()).ok()?.renumber(number)?;
    Some((vec![request.into_bytes()], ids))
}

pub fn message_target(json: &Bytes) -> MessageTarget {
    let Ok(message) = Message::parse(json.clone()) else { return MessageTarget::Nothing };
    match (message.kind(), message.call_number()) {
        (Kind::Request { id, .. }, _) => MessageTarget::ServerRequest(id.clone()),
        (Kind::Response { .. }, Some(to)) => MessageTarget::Response { to, is_error: message.is_error() },
        (_, Some(number)) if message.method() == Method::Cancelled => MessageTarget::Cancel(number),
        (_, Some(number)) => MessageTarget::Request(number),
        (_, None) if message.method() == Method::Log => MessageTarget::Log,
        (_, None) => MessageTarget::Nothing,
    }
}

pub fn restore_ids(json: &Bytes, ids: &OriginalIds) -> Vec<Bytes> {
    Message::parse(json.clone()).iter().map(|message| message.restore_ids(ids).into_bytes()).collect()
}
