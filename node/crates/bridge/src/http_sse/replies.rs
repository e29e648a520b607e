//! Tracks calls that have neither a reply on the stream nor a response to their POST. Some servers finish a POST only
//! after the reply, so a POST that fails then must not produce a second response.

use ringway_mcp::{Id, Kind, Message};
use ringway_runtime::MutexExt;
use serde_json::value::RawValue;
use std::collections::HashMap;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub(super) struct PendingPosts(Mutex<PendingPostsState>);

#[derive(Debug, Default)]
struct PendingPostsState {
    last_number: u64,
    /// The POST that carries each call. A client may reuse the id of a completed call.
    open: HashMap<Id, u64>,
}

/// The sequence number of a POST, and the id of its call.
#[derive(Debug)]
pub(super) struct PostedCall(u64, Box<RawValue>);

impl PendingPosts {
    /// Registers a message that is about to be sent, if it is a call.
    pub(super) fn begin(&self, message: &Message) -> Option<PostedCall> {
        let Kind::Request { id, .. } = message.kind() else { return None };
        let mut posts = self.0.locked();
        posts.last_number += 1;
        let number = posts.last_number;
        posts.open.insert(Id::from_raw(id), number);
        Some(PostedCall(number, id.clone()))
    }

    /// Unregisters a finished or failed POST, and returns the id of its call if that has no reply yet.
    pub(super) fn end(&self, call: Option<PostedCall>) -> Option<Box<RawValue>> {
        let PostedCall(number, raw_id) = call?;
        let id = Id::from_raw(&raw_id);
        let mut posts = self.0.locked();
        (posts.open.get(&id) == Some(&number) && posts.open.remove(&id).is_some()).then_some(raw_id)
    }

    /// Marks the call that a server's message replies to.
    pub(super) fn record_reply(&self, message: &Message) {
        if let Kind::Response { id } = message.kind() {
            self.0.locked().open.remove(&Id::from_raw(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_completes_once_by_reply_or_post() {
        let posts = PendingPosts::default();
        let call = Message::request(1, "a", "{}");
        let post = posts.begin(&call);
        posts.record_reply(&Message::request(1, "ping", "{}"));
        assert!(posts.end(post).is_some());

        let post = posts.begin(&call);
        posts.record_reply(&Message::result(call.id(), "{}"));
        let next = posts.begin(&call); // reuses the id
        assert!(posts.end(post).is_none() && posts.end(next).is_some());
    }
}
