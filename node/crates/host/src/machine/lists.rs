//! Remembers a shared server's tools and prompts. Many servers answer nothing during a call, and other callers must
//! still be able to connect. Resources are not remembered, because they change with the data.
//!
//! The machine asks for the lists itself, so that they hold nothing of any caller's request.

use super::Machine;
use super::calls::{Call, Class, Origin, Purpose};
use ringway_mcp::edit::{elements, string_at};
use ringway_mcp::{self as mcp, Message, Method};
use std::collections::BTreeMap;

/// The capability, the method and the change notification of each list.
const LISTS: [(&str, Method, Method); 2] = [
    ("tools", Method::ListTools, Method::ToolsChanged),
    ("prompts", Method::ListPrompts, Method::PromptsChanged),
];

/// The response to `server/discover`, and the first page of each list.
#[derive(Default)]
pub(super) struct KnownLists(BTreeMap<Method, Message>);

impl KnownLists {
    pub(super) fn store(&mut self, method: Method, response: &Message) {
        self.0.insert(method, response.detached());
    }

    /// Returns `false` if the protocol or the tool's annotations say that a call changes nothing.
    pub(super) fn may_write(&self, call: &Call) -> bool {
        if call.class != Class::Work || matches!(call.method, Method::ReadResource | Method::GetPrompt) {
            return false;
        }
        let (Some(_), Some(list)) = (&call.subject, self.0.get(&Method::ListTools)) else { return true };
        !elements(list, &["result", "tools"]).into_iter().any(|tool| {
            string_at(tool.as_bytes(), &["name"]) == call.subject
                && mcp::value_at(tool.as_bytes(), &["annotations", "readOnlyHint"]) == Some("true")
        })
    }
}

impl Machine {
    /// Asks for the lists that the server may offer, unless they are known or pending.
    pub(super) fn fetch_unknown_lists(&mut self) {
        let has_session = self.era.has_session();
        let may_offer = |capability| match self.lists.0.get(&Method::Discover) {
            Some(found) => found.raw(&["result", "capabilities", capability]).is_some(),
            None => !has_session || self.era.offers(capability),
        };
        let lists =
            LISTS.into_iter().filter(|(capability, ..)| may_offer(*capability)).map(|(_, method, _)| method);
        for method in Vec::from_iter((!has_session).then_some(Method::Discover).into_iter().chain(lists)) {
            let is_pending = self.calls.iter().any(|call| call.origin == Origin::Host(Purpose::List(method)));
            if !is_pending && !self.lists.0.contains_key(&method) {
                self.send_own_request(Purpose::List(method), method, "{}");
            }
        }
    }

    /// Forgets a list if a notification says that the list has changed.
    pub(super) fn forget_changed_list(&mut self, notification: Method) {
        if let Some((_, method, _)) = LISTS.into_iter().find(|(_, _, changed)| *changed == notification) {
            self.lists.0.remove(&method);
            self.calls.retain(|call| call.origin != Origin::Host(Purpose::List(method)));
        }
    }

    /// Returns the remembered response to a request, if a call may keep the server from responding.
    ///
    /// Otherwise the client may get a newer list, which the server need not announce. The list is then fetched again.
    pub(super) fn cached_response_while_busy(&mut self, request: &Message) -> Option<Message> {
        if !self.calls.started().any(|(call, _)| call.class == Class::Work) {
            self.lists.0.remove(&request.method());
        }
        let known = self.lists.0.get(&request.method())?;
        let has_cursor = request.raw(&["params", "cursor"]).is_some_and(|cursor| cursor != "null");
        (!has_cursor && !known.is_error()).then(|| known.with_id(request.id()))
    }
}
