//! Remembers the tool and prompt names of unavailable members, so that calls of these names are not sent to another
//! member.

use crate::list_items::ListKind;
use crate::names::NameFilter;
use std::collections::VecDeque;

/// Limit on remembered absent members; equals the limit on a route's members.
const ABSENT_MAX: usize = 50;

/// A member that a reload has removed or given another prefix, or that needs a session which the client lacks.
#[derive(Clone)]
pub(crate) struct AbsentMember {
    pub(crate) path: String,
    pub(crate) prefix: String,
    pub(crate) names: NameFilter,
    /// Whether the client has left something in a removed member's memory, and has not been told.
    pub(crate) has_unreported_loss: bool,
}

#[derive(Clone, Default)]
pub(crate) struct AbsentMembers(VecDeque<AbsentMember>);

impl AbsentMembers {
    pub(crate) fn add(&mut self, member: AbsentMember) {
        self.0.retain(|other| other.path != member.path || other.prefix != member.prefix);
        self.0.push_front(member);
        self.0.truncate(ABSENT_MAX);
    }

    /// Returns whether `tool` may have been a removed member's, and the client has yet to be told of that loss.
    pub(crate) fn take_loss(&mut self, tool: &str) -> bool {
        let may_have_listed = |absent: &AbsentMember| {
            let own_name = tool.strip_prefix(&absent.prefix);
            own_name.is_some_and(|name| absent.names.may_contain(ListKind::Tools, name) != Some(false))
        };
        let mut untold = self.0.iter_mut().filter(|absent| absent.has_unreported_loss);
        let Some(absent) = untold.find(|absent| may_have_listed(absent)) else { return false };
        absent.has_unreported_loss = false;
        true
    }

    /// Returns whether `name` may be meant for an absent member rather than for the member with `path` and `prefix`.
    pub(crate) fn may_own(&self, kind: ListKind, name: &str, path: &str, prefix: &str) -> bool {
        for absent in self.0.iter().filter(|absent| absent.path != path) {
            let Some(own_name) = name.strip_prefix(&absent.prefix) else { continue };
            if absent.names.may_contain(kind, own_name).unwrap_or(absent.prefix.len() >= prefix.len()) {
                return true;
            }
        }
        false
    }
}
