//! Adds to a problem what has happened shortly before it: its servers' errors, and changes of the configuration.

use super::problem::Kind;
use crate::Admin;
use crate::timers::EDIT_SHOWN_FOR;
use ringway_admin_api::Problem;
use ringway_gateway::failures::{Blame, FailureReason};
use ringway_gateway::timers::FAILURE_WINDOW;
use ringway_text::join_list;
use serde::{Deserialize, Serialize};

const CHANGES_MAX: usize = 5;

/// One node's recent past.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Clues {
    errors: Vec<ServerError>,
    edit: Option<Edit>,
}

#[derive(Serialize, Deserialize)]
struct ServerError {
    age_s: u32,
    route: String,
    server: String,
    what: String,
}

#[derive(Serialize, Deserialize)]
struct Edit {
    age_s: u64,
    /// Each change, with the route that it is limited to.
    changes: Vec<(Option<String>, String)>,
}

impl Clues {
    pub(super) fn of_node(admin: &Admin) -> Self {
        let errors = admin.backends.replicas().into_iter().filter_map(|replica| {
            let server = super::servers::name_replica(&replica);
            let error =
                replica.last_error.filter(|error| u64::from(error.age_s) < FAILURE_WINDOW.as_secs())?;
            Some(ServerError {
                age_s: error.age_s,
                route: replica.route.to_string(),
                server,
                what: error.what.to_string(),
            })
        });
        let front = admin.front.load();
        let (age, changes) = (front.last_edit().at.elapsed(), &front.last_edit().changes);
        let edit = (age < EDIT_SHOWN_FOR && !changes.is_empty())
            .then(|| Edit { age_s: age.as_secs(), changes: changes.clone() });
        Self { errors: errors.collect(), edit }
    }
}

/// `clues` has each node's name. `is_member` tells whether the second route is a member of the first.
pub(super) fn mention(
    problem: &mut Problem,
    clues: &[(String, Clues)],
    is_member: impl Fn(&str, &str) -> bool,
) {
    let found = [latest_error(problem, clues), latest_edit(problem, clues, is_member)];
    for clue in found.into_iter().flatten() {
        problem.cause += &format!("; {clue}");
    }
}

fn latest_error(problem: &Problem, clues: &[(String, Clues)]) -> Option<String> {
    FailureReason::from_word(&problem.failures.as_ref()?.reason)
        .filter(|reason| reason.blame() == Blame::Server || *reason == FailureReason::Overloaded)?;
    let all = clues.iter().flat_map(|(node, clues)| clues.errors.iter().map(move |error| (node, error)));
    let of_route = all.filter(|(_, error)| Some(&error.route) == problem.subject.as_ref());
    let (node, ServerError { server, what, .. }) = of_route.min_by_key(|(_, error)| error.age_s)?;
    (!problem.cause.contains(what))
        .then(|| format!("the latest error is that of {server}, at {node}: {what}"))
}

fn latest_edit(
    problem: &Problem,
    clues: &[(String, Clues)],
    is_member: impl Fn(&str, &str) -> bool,
) -> Option<String> {
    if problem.failures.is_none() && !Kind::RouteDown.is(problem) && !Kind::ServerFailing.is(problem) {
        return None;
    }
    let at_its_nodes = clues.iter().filter(|(node, _)| problem.nodes.contains(node));
    let edit = at_its_nodes.filter_map(|(_, clues)| clues.edit.as_ref()).min_by_key(|edit| edit.age_s)?;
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
    (!changes.is_empty()).then(|| format!("{} s ago, a reload {}", edit.age_s, join_list(changes)))
}
