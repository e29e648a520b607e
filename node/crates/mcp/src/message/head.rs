//! Reads the fields that route a message.

use super::Kind;
use crate::channel::Checkpoint;
use crate::json::Raw;
use crate::memory::MemoryMessage;
use crate::object::{may_have_key, parse_object, range_of};
use crate::peek::{Envelope, parse};
use crate::{Id, Json, Method, NotificationTarget, RpcParseError};
use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::ops::Range;
use std::sync::LazyLock;

#[derive(Debug)]
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) method: Method,
    pub(super) is_error: bool,
    /// The positions of the id and of a request's progress token. `None` in a message that was not parsed.
    pub(super) id_at: Option<Range<usize>>,
    pub(super) token_at: Option<Range<usize>>,
    pub(super) internal: Option<Internal>,
}

/// A value that travels among a server's messages. No text parses to one, so no server can forge it.
#[derive(Debug)]
pub(super) enum Internal {
    Checkpoint(Checkpoint),
    Memory(MemoryMessage),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct IdParams<'a> {
    #[serde(borrow, rename = "_meta")]
    meta: Option<Raw<'a>>,
    #[serde(borrow)]
    progress_token: Option<&'a RawValue>,
    #[serde(borrow)]
    request_id: Option<&'a RawValue>,
}

impl Head {
    pub(super) fn new(kind: Kind, method: Method) -> Self {
        Self { kind, method, is_error: false, id_at: None, token_at: None, internal: None }
    }

    pub(super) fn read(json: Json<'_>) -> Result<Self, RpcParseError> {
        static TOKEN_KEY: LazyLock<[Finder<'static>; 1]> =
            LazyLock::new(|| [Finder::new("\"progressToken\"")]);
        let envelope = parse::<Envelope<'_>>(json)?;
        envelope.check()?;
        let Envelope { id, method: name, params, has_error, .. } = envelope;
        let method = name.as_deref().map_or(Method::Other, Method::from_name);

        let mut token = None;
        let kind = match id {
            Some(id) if name.is_none() => Kind::Response { id: id.to_owned() },
            Some(id) => {
                if may_have_key(json.bytes(), &*TOKEN_KEY) {
                    token = read_ids(read_ids(params).meta).progress_token;
                }
                Kind::Request { id: id.to_owned(), token: token.map(Id::from_raw) }
            }
            None => Kind::Notification(target(method, params).unwrap_or(NotificationTarget::Nothing)),
        };
        let [id_at, token_at] = [id, token].map(|value| Some(range_of(value?.get(), json.bytes())));
        Ok(Self { kind, method, is_error: has_error, id_at, token_at, internal: None })
    }
}

fn target(method: Method, params: Option<Raw<'_>>) -> Option<NotificationTarget> {
    if method == Method::Progress {
        return Some(NotificationTarget::Progress(Id::from_raw(read_ids(params).progress_token?)));
    }
    let id = read_ids(params.filter(|_| method == Method::Cancelled)).request_id?;
    Some(NotificationTarget::Cancelled(Id::from_raw(id)))
}

/// Treats a malformed object as empty, and leaves it to the receiver to reject it.
fn read_ids(object: Option<Raw<'_>>) -> IdParams<'_> {
    object.and_then(|object| parse_object(object).ok()).unwrap_or_default()
}
