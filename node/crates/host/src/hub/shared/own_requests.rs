//! The requests that a shared hub sends for itself, and whose responses reach no client.

use super::{Hub, revisions};
use bytes::Bytes;
use ringway_mcp::Id;
use serde_json::{Value, json};
use std::collections::HashMap;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Polls the task that the call with this number has started.
    Poll(u64),
    /// Fetches the list with this method.
    List(&'static str),
}

#[derive(Default)]
pub(super) struct OwnRequests {
    last_number: u64,
    pub(super) pending: HashMap<Id, Purpose>,
}

impl Hub {
    pub(super) fn send_own_request(&mut self, purpose: Purpose, mut params: Value) {
        let requests = &mut self.isolation.own_requests;
        requests.last_number += 1;
        // A string id can't collide with the clients' requests, which get numeric ids.
        let id = format!("ringway-hub-{}", requests.last_number);
        requests.pending.insert(Id::Text(id.as_str().into()), purpose);

        if !self.is_initialized {
            params["_meta"] = revisions::sessionless_meta();
        }
        let method = match purpose {
            Purpose::Poll(_) => "tasks/get",
            Purpose::List(method) => method,
        };
        let request = json!({ "jsonrpc": "2.0", "id": id, "method": method, "params": params });
        self.outbox.push_back(request.to_string().into());
    }

    /// Handles a response if the request was the hub's own, and returns whether it was.
    pub(super) fn finish_own_request(&mut self, id: &Id, response: &Bytes) -> bool {
        match self.isolation.own_requests.pending.remove(id) {
            Some(Purpose::Poll(number)) => self.isolation.finish_poll(number, response),
            Some(Purpose::List(method)) => self.isolation.lists.store(method, response),
            None => return false,
        }
        true
    }
}
