//! Adds recent changes of the configuration to the problems that they may have caused.

use super::problem::Kind;
use crate::Admin;
use crate::timers::EDIT_SHOWN_FOR;
use ringway_admin_api::Problem;
use ringway_text::join_list;
use serde::{Deserialize, Serialize};

const CHANGES_MAX: usize = 5;

/// A node's last reload.
#[derive(Serialize, Deserialize)]
pub(super) struct Edit {
    age_s: u64,
    /// Each change, with the route that it is limited to.
    changes: Vec<(Option<String>, String)>,
}

impl Edit {
    pub(super) fn of_node(admin: &Admin) -> Option<Self> {
        let front = admin.front.load();
        let (age, changes) = (front.last_edit().at.elapsed(), &front.last_edit().changes);
        (age < EDIT_SHOWN_FOR && !changes.is_empty())
            .then(|| Self { age_s: age.as_secs(), changes: changes.clone() })
    }
}

/// `edits` has each node's name. `is_member` tells whether the second route is a member of the first.
pub(super) fn mention(
    problem: &mut Problem,
    edits: &[(String, Edit)],
    is_member: impl Fn(&str, &str) -> bool,
) {
    if problem.failures.is_none() && !Kind::RouteDown.is(problem) && !Kind::ServerFailing.is(problem) {
        return;
    }
    let at_its_nodes = edits.iter().filter(|(node, _)| problem.nodes.contains(node));
    let Some((_, edit)) = at_its_nodes.min_by_key(|(_, edit)| edit.age_s) else { return };
    let is_related = |(own, other)| own == other || is_member(own, other) || is_member(other, own);
    let related = edit
        .changes
        .iter()
        .filter(|(route, _)| problem.subject.as_deref().zip(route.as_deref()).is_none_or(is_related));
    let mut changes = Vec::from_iter(related.map(|(_, change)| change.as_str()));
    if changes.len() > CHANGES_MAX {
        changes.truncate(CHANGES_MAX);
        changes.push("and more");
    }
    if !changes.is_empty() {
        problem.cause += &format!("; {} s ago, a reload {}", edit.age_s, join_list(changes));
    }
}
