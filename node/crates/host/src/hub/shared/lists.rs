//! Remembers a shared server's tools and prompts. Many servers answer nothing during a call, and other callers must
//! still be able to connect. Resources are not remembered, because they change with the data.
//!
//! The hub asks for the lists itself, so that they hold nothing of any caller's request.

use super::own_requests::Purpose;
use super::turns::TrackedCall;
use super::{HandshakeState, Hub, SessionNumber, elements_at, needs_turn, parse_at};
use bytes::Bytes;
use ringway_mcp::{self as mcp, RawObject, Rpc};
use serde_json::json;
use std::collections::BTreeMap;

const DISCOVER: &str = "server/discover";
const TOOLS: &str = "tools/list";
/// The capability, the method and the change notification of each list.
const LISTS: [(&str, &str, &str); 2] = [
    ("tools", TOOLS, "notifications/tools/list_changed"),
    ("prompts", "prompts/list", "notifications/prompts/list_changed"),
];

/// The response to [`DISCOVER`], and the first page of each list, by method. `None` while the response is pending.
#[derive(Default)]
pub(super) struct KnownLists(BTreeMap<&'static str, Option<Bytes>>);

impl KnownLists {
    pub(super) fn store(&mut self, method: &'static str, response: &Bytes) {
        self.0.insert(method, Some(Bytes::copy_from_slice(response)));
    }

    /// Returns `false` if the protocol or the tool's annotations say that a call changes nothing.
    pub(super) fn may_write(&self, call: &TrackedCall) -> bool {
        if !needs_turn(&call.method) || matches!(&*call.method, "resources/read" | "prompts/get") {
            return false;
        }
        let (Some(name), Some(list)) = (&call.tool, self.get(TOOLS)) else { return true };
        !elements_at(list, &["result", "tools"]).into_iter().map(str::as_bytes).any(|tool| {
            parse_at::<String>(tool, &["name"]).as_ref() == Some(name)
                && mcp::value_at(tool, &["annotations", "readOnlyHint"]) == Some("true")
        })
    }

    fn get(&self, method: &str) -> Option<&Bytes> {
        self.0.get(method)?.as_ref()
    }
}

impl Hub {
    /// Asks for the lists that the server may offer, unless they are known or pending.
    pub(super) fn fetch_unknown_lists(&mut self) {
        let HandshakeState::Done(handshake) = &self.handshake else { return };
        let known = &mut self.isolation.lists;
        let server_info = if self.is_initialized { Some(handshake) } else { known.get(DISCOVER) };
        let may_offer = |capability| {
            server_info.is_none_or(|server_info| {
                mcp::value_at(server_info, &["result", "capabilities", capability]).is_some()
            })
        };

        let lists =
            LISTS.into_iter().filter(|(capability, ..)| may_offer(*capability)).map(|(_, method, _)| method);
        let methods = (!self.is_initialized).then_some(DISCOVER).into_iter().chain(lists);
        for method in Vec::from_iter(methods.filter(|method| !known.0.contains_key(method))) {
            self.isolation.lists.0.insert(method, None);
            self.send_own_request(Purpose::List(method), json!({}));
        }
    }

    /// Forgets a list if a notification says that the list has changed.
    pub(super) fn forget_changed_list(&mut self, notification: &str) {
        if let Some((_, method, _)) = LISTS.into_iter().find(|(_, _, changed)| *changed == notification) {
            self.isolation.lists.0.remove(method);
            self.isolation.own_requests.pending.retain(|_, purpose| *purpose != Purpose::List(method));
        }
    }

    /// Returns the remembered response to a request, if a call may keep the server from responding.
    ///
    /// Otherwise the client may get a newer list, which the server need not announce. The list is then fetched again.
    pub(super) fn cached_response_while_busy(
        &mut self,
        session: SessionNumber,
        method: &str,
        request: &[u8],
    ) -> Option<Bytes> {
        let known = self.isolation.lists.get(method)?;
        if !self.isolation.calls.values().any(|call| needs_turn(&call.method)) {
            self.isolation.lists.0.remove(method);
            return None;
        }

        let Ok(Rpc::Request { id, .. }) = Rpc::read(request) else { return None };
        let has_cursor = mcp::value_at(request, &["params", "cursor"]).is_some_and(|cursor| cursor != "null");
        if has_cursor || mcp::error_code(known).is_some() {
            return None;
        }
        let response = RawObject::parse(str::from_utf8(known).ok()?)?.with("id", id).into_message();
        Some(self.adapt_response(session, method, response))
    }
}
