//! Finds out whether all calls of a server have only read.
//!
//! The machine asks for the tools' annotations itself, since a client may have its list from a cache or from an earlier
//! process.

use super::calls::{Origin, Purpose};
use super::{Machine, Policy};
use proto::wire::RequestKind;
use ringway_mcp::{self as mcp, Json, Message, Method};
use std::collections::BTreeSet;

/// A server counts as changed beyond this many unchecked tools, or pages of its list.
const COUNT_MAX: usize = 32;

/// Exists until the server may have changed.
#[derive(Default)]
pub(super) struct Reads {
    read_only: BTreeSet<String>,
    /// The called tools whose annotations are still unknown.
    unchecked: BTreeSet<String>,
    pages: usize,
}

impl Reads {
    pub(super) fn if_trusted(policy: &Policy) -> Option<Self> {
        policy.has_only_read.set(policy.command.trusts_read_only);
        policy.command.trusts_read_only.then(Self::default)
    }
}

impl Machine {
    pub(super) fn record_use(&mut self, request: &Message) {
        let Some(reads) = &mut self.reads else { return };
        if request.method() == Method::Initialize
            || request.method().request_kind() != RequestKind::NotRepeatable
        {
            return;
        }
        let tool = match mcp::possible_values_at(Json::valid(request), &["params", "name"])[..] {
            [name] if request.method() == Method::CallTool => serde_json::from_str::<String>(name).ok(),
            _ => None,
        };
        match tool {
            Some(tool) if reads.read_only.contains(&tool) => return,
            Some(tool) if reads.unchecked.len() < COUNT_MAX => _ = reads.unchecked.insert(tool),
            Some(_) | None => self.reads = None,
        }
        self.set_has_only_read(false);
    }

    /// Asks for the annotations of the called tools, once the server has no call.
    pub(super) fn check_annotations(&mut self) {
        let is_due = self.reads.as_ref().is_some_and(|reads| !reads.unchecked.is_empty())
            && self.calls.started().next().is_none()
            && self.calls.iter().all(|call| call.origin != Origin::Host(Purpose::Annotations));
        if is_due {
            self.send_own_request(Purpose::Annotations, Method::ListTools, "{}");
        }
    }

    pub(super) fn record_annotations(&mut self, page: &Message) {
        let Some(reads) = &mut self.reads else { return };
        reads.read_only.extend(mcp::read_only_tools(page));
        reads.unchecked.retain(|tool| !reads.read_only.contains(tool));
        reads.pages += 1;
        let cursor =
            page.raw(&["result", "nextCursor"]).filter(|json| *json != "null" && reads.pages < COUNT_MAX);
        if reads.unchecked.is_empty() {
            reads.pages = 0;
            self.set_has_only_read(true);
        } else if let Some(cursor) = cursor {
            self.send_own_request(
                Purpose::Annotations,
                Method::ListTools,
                format!(r#"{{"cursor":{cursor}}}"#),
            );
        } else {
            self.reads = None;
        }
    }

    /// Handles a change of the tools. A call may have caused it, as one that enables more tools does.
    pub(super) fn forget_annotations(&mut self) {
        if self.gate.is_used {
            self.reads = None;
            self.set_has_only_read(false);
        }
    }

    fn set_has_only_read(&mut self, has_only_read: bool) {
        if self.policy.has_only_read.get() != has_only_read {
            self.policy.has_only_read.set(has_only_read);
            self.update_reports();
        }
    }
}
