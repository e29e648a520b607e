//! Tracks calls that have neither a reply on the stream nor a response to their POST. Some servers finish a POST only
//! after the reply, so a POST that fails then must not produce a second response.

use bytes::Bytes;
use ringway_mcp::{self as mcp, Calls, Id, Json, Rpc};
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

/// The sequence number of a POST.
#[derive(Clone, Copy, Debug)]
pub(super) struct PostNo(u64);

impl PendingPosts {
    /// Registers the calls of a POST that is about to be sent.
    pub(super) fn begin(&self, calls: &Calls) -> PostNo {
        let mut posts = self.0.locked();
        posts.last_number += 1;
        let number = posts.last_number;
        posts.open.extend(calls.ids().iter().map(|id| (Id::from_raw(id), number)));
        PostNo(number)
    }

    /// Unregisters a finished or failed POST, and returns its calls that have no reply yet.
    pub(super) fn end(&self, PostNo(number): PostNo, calls: &Calls) -> Vec<Box<RawValue>> {
        let mut posts = self.0.locked();
        let mut is_open = |id: &RawValue| {
            let id = Id::from_raw(id);
            posts.open.get(&id) == Some(&number) && posts.open.remove(&id).is_some()
        };
        calls.ids().iter().filter(|id| is_open(id)).cloned().collect()
    }

    /// Marks the calls that a server's message replies to.
    pub(super) fn record_replies(&self, message: &Bytes) {
        let mut posts = self.0.locked();
        if posts.open.is_empty() {
            return; // the usual case: servers accept a call before they reply
        }
        for part in mcp::split_batch(message).unwrap_or_default() {
            if let Ok(Rpc::Response { id }) = Rpc::read(Json::valid(&part)) {
                posts.open.remove(&Id::from_raw(id));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(json: &str) -> Calls {
        mcp::peek(json.as_bytes(), true).expect("JSON-RPC").calls
    }

    #[test]
    fn call_completes_once_by_reply_or_post() {
        let posts = PendingPosts::default();
        let call = calls(r#"{"jsonrpc":"2.0","id":1,"method":"a"}"#);
        let post = posts.begin(&call);
        assert_eq!(posts.end(post, &call).len(), 1);
        let post = posts.begin(&call);
        posts.record_replies(&Bytes::from_static(br#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#));
        posts.record_replies(&Bytes::from_static(br#"[{"jsonrpc":"2.0","id":1,"result":{}}]"#));
        let next = posts.begin(&call); // reuses the id
        assert_eq!((posts.end(post, &call).len(), posts.end(next, &call).len()), (0, 1));
    }

    #[test]
    fn partly_replied_batch_returns_remaining_calls() {
        let posts = PendingPosts::default();
        let batch =
            calls(r#"[{"jsonrpc":"2.0","id":1,"method":"a"},{"jsonrpc":"2.0","id":"b","method":"c"}]"#);
        let post = posts.begin(&batch);
        posts.record_replies(&Bytes::from_static(br#"{"jsonrpc":"2.0","id":1,"error":{}}"#));
        let unanswered = posts.end(post, &batch);
        assert_eq!(unanswered.iter().map(|id| id.get()).collect::<Vec<_>>(), ["\"b\""]);
    }
}
