//! `GET /v1/failures`: the failed requests in all nodes' histories, with their servers' stderr.

use super::node_queries::{FindFailures, FindStderr};
use super::query::{QueryError, parse_limit};
use super::selection::{ReplicaNames, Selection};
use super::stderr::plain_text;
use super::{Admin, callers};
use crate::timers::{MEMBER_FAILURE_GAP_MS, STDERR_SLACK_MS};
use proto::id::{Principal, RouteId};
use proto::wire::StderrLine;
use ringway_admin_api::{FailedRequest, FailureList, Filter};
use ringway_gateway::failures::FailureReason;
use ringway_log::LoggedFailure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::ops::RangeInclusive;

const LIMIT_DEFAULT: usize = 20;
/// Enough for the end of a stack trace.
const STDERR_LINES_MAX: usize = 15;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FailureSearch {
    #[serde(flatten)]
    selection: Selection,
    limit: usize,
}

/// Asks for what a caller's servers have written during a request.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StderrSearch {
    route: RouteId,
    caller: Option<Principal>,
    period_ms: RangeInclusive<u64>,
}

impl FailureSearch {
    /// Searches this node's history, newest first.
    pub(super) fn find(&self, admin: &Admin) -> Vec<FailedRequest> {
        let replicas = ReplicaNames::new(admin);
        let lines = ringway_log::failure_history().into_iter();
        let lines = lines.filter(|(logged, _)| self.selection.matches_caller(logged.kind.caller));
        let failures = lines.filter_map(|(LoggedFailure { kind, peer, repeats }, line)| {
            let mut failure =
                FailedRequest { at: line.at_ms, repeats, ..serde_json::from_str(&line.json).ok()? };
            let replica = kind.route.zip(kind.upstream);
            failure.attribution.caller = kind.caller.map(|caller| caller.to_string());
            failure.attribution.replica =
                replica.and_then(|(route, name)| replicas.name(RouteId::from_path(&route), &name, peer));
            Some(failure)
        });
        failures
            .filter(|failure| self.selection.matches(&failure.attribution, failure.method.as_deref()))
            .take(self.limit)
            .collect()
    }
}

/// Takes a [`Filter`] and `limit`.
pub(super) async fn list_failures(admin: &Admin, query: &str) -> Result<Value, QueryError> {
    let (mut filter, mut limit) = (Filter::default(), LIMIT_DEFAULT);
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        if key == "limit" {
            limit = parse_limit(&value)?;
        } else if !filter.set(&key, &value) {
            let known = "caller, route, tool, replica and limit";
            return Err(QueryError::UnknownKey { key: key.into_owned(), known });
        }
    }
    let selection = Selection::resolve(admin, &filter).await;
    // A merged route's failure has two lines.
    let search = FailureSearch { selection: selection.clone(), limit: 2 * (limit + 1) };

    let (answers, unreachable) = admin.ask_all(FindFailures(search)).await.into_parts();
    let mut failures = Vec::new();
    for (node, found) in answers {
        // A node of 0.8.0 selects neither by tool nor by replica.
        let selected = found
            .into_iter()
            .filter(|failure| selection.matches(&failure.attribution, failure.method.as_deref()));
        failures.extend(selected.map(|failure| FailedRequest { node: node.to_string(), ..failure }));
    }
    let mut failures = without_echoes(failures);
    let more = failures.len() > limit;
    failures.truncate(limit);
    add_stderr(admin, &mut failures).await;

    let mut list = json!(FailureList {
        failures,
        more,
        unreachable: unreachable.iter().map(ToString::to_string).collect()
    });
    callers::add_names(admin, &mut list["failures"]).await;
    Ok(list)
}

/// Drops a merged route's line if a member has one about the same call, with the more exact reason. Sorts newest first.
fn without_echoes(all: Vec<FailedRequest>) -> Vec<FailedRequest> {
    let (mut of_members, mut others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|failure| failure.attribution.via.is_some());
    for member in &mut of_members {
        let is_echo = |other: &FailedRequest| {
            let (outer, inner) = (&other.attribution, &member.attribution);
            let [outer_tool, inner_tool] = [outer, inner].map(|it| it.tool.as_deref().unwrap_or_default());
            (&outer.route, &outer.caller, &other.method) == (&inner.via, &inner.caller, &member.method)
                && other.at.abs_diff(member.at) <= MEMBER_FAILURE_GAP_MS
                && outer_tool.ends_with(inner_tool)
                && reason_of(other)
                    .zip(reason_of(member))
                    .is_some_and(|(own, cause)| own.may_result_from(cause))
        };
        let echoes = others.iter().enumerate().filter(|(_, other)| is_echo(other));
        if let Some((index, _)) = echoes.min_by_key(|(_, other)| other.at.abs_diff(member.at)) {
            let echo = others.remove(index);
            // As the user knows them.
            member.attribution.tool = echo.attribution.tool;
            member.session = echo.session;
        }
    }
    others.extend(of_members);
    others.sort_by_key(|failure| Reverse(failure.at));
    others
}

fn reason_of(failure: &FailedRequest) -> Option<FailureReason> {
    FailureReason::from_word(&failure.reason)
}

pub(super) async fn add_stderr(admin: &Admin, failures: &mut [FailedRequest]) {
    /// Keeps a query within one frame.
    const SEARCHES_MAX: usize = 500;
    let search = |failure: &FailedRequest| {
        reason_of(failure).filter(|reason| reason.blame().concerns_server())?;
        let route = admin
            .backends
            .route(RouteId::from_path(failure.attribution.route.as_deref()?))
            .filter(|route| route.command().is_some())?;
        let has_own_server = route.auth.is_some() && !route.has_shared_state();
        let caller = failure.attribution.caller.as_deref().and_then(callers::parse_hash);
        Some(StderrSearch {
            route: route.id,
            caller: if has_own_server { caller } else { None },
            period_ms: failure.at.saturating_sub(failure.ms)..=failure.at,
        })
    };
    for chunk in failures.chunks_mut(SEARCHES_MAX) {
        let (searches, mut explained): (Vec<_>, Vec<_>) =
            chunk.iter_mut().filter_map(|failure| Some((search(failure)?, failure))).unzip();
        if searches.is_empty() {
            continue;
        }
        let (answers, _silent) = admin.ask_all(FindStderr(searches)).await.into_parts();
        for (_, found) in answers {
            explained.iter_mut().zip(found).for_each(|(failure, lines)| failure.stderr.extend(lines));
        }
    }
}

impl StderrSearch {
    /// Returns this node's lines. A line just outside the period counts, unless it is closer to one of `all` searches.
    pub(super) fn find(&self, admin: &Admin, all: &[Self]) -> Vec<String> {
        let Some(route) = admin.backends.route(self.route) else { return Vec::new() };
        let rivals = Vec::from_iter(
            all.iter().filter(|other| (other.route, other.caller) == (self.route, self.caller)),
        );
        let is_wanted = |line: &StderrLine| {
            // A server that is chosen by an affinity key has no caller.
            let is_callers = self.caller.is_none()
                || line.caller == self.caller
                || (line.caller.is_none() && route.key.is_some());
            let distance = self.distance_ms(line);
            is_callers
                && distance <= STDERR_SLACK_MS
                && rivals.iter().all(|other| other.distance_ms(line) >= distance)
        };
        let mut lines =
            admin.host.health(&route).map(|health| health.search_stderr(is_wanted)).unwrap_or_default();
        let rollbacks = ringway_host::rollbacks::of_route(&route.path).into_iter().map(|it| StderrLine {
            at_ms: it.at.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
            child: String::new(),
            text: format!("[ringway: {}]", it.cause),
            caller: it.caller,
        });
        lines.extend(rollbacks.filter(is_wanted));
        lines[lines.len().saturating_sub(STDERR_LINES_MAX)..]
            .iter()
            .map(|line| plain_text(&line.text))
            .collect()
    }

    fn distance_ms(&self, line: &StderrLine) -> u64 {
        self.period_ms
            .start()
            .saturating_sub(line.at_ms)
            .max(line.at_ms.saturating_sub(*self.period_ms.end()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_admin_api::Attribution;

    fn failure(at: u64, route: &str, tool: &str, reason: &str) -> FailedRequest {
        let via = (route != "/all").then(|| "/all".to_owned());
        let attribution =
            Attribution { route: Some(route.into()), via, tool: Some(tool.into()), ..Attribution::default() };
        FailedRequest { at, attribution, reason: reason.into(), ..FailedRequest::default() }
    }

    #[test]
    fn merged_call_is_listed_once_with_its_members_reason() {
        let mut of_another_caller = failure(1, "/all", "t_x", "tool_error");
        of_another_caller.attribution.caller = Some("ann".into());
        let timed_out = [failure(9, "/all", "t_y", "call_timeout"), failure(8, "/t", "y", "unanswered")];
        let mut all = vec![
            of_another_caller.clone(),
            failure(3, "/all", "t_x", "tool_error"),
            failure(2, "/t", "x", "rate_limited"),
        ];
        all.extend(timed_out.clone());
        assert_eq!(
            without_echoes(all),
            [timed_out, [failure(2, "/t", "t_x", "rate_limited"), of_another_caller]].concat()
        );
    }
}
