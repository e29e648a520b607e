//! `GET /v1/calls`: the cluster's latest calls, or their figures by tool, caller or replica.
//!
//! A call through a merged route is in the history twice: as the client has made it, and as the member has got it. Only the
//! second has a replica. Each view takes one of the two.

use super::query::{QueryError, parse_limit};
use super::selection::{ReplicaNames, Selection};
use super::{Admin, callers};
use proto::id::RouteId;
use proto::wire::RouteCalls;
use ringway_admin_api::{Attribution, Call, CallGroup, CallList, CallSummary, Filter};
use ringway_cluster::queries::{Query, Responder};
use ringway_cluster::version::Feature;
use ringway_gateway::events::now_ms;
use ringway_metrics::call_history::{LATEST_MAX, Operation, SeriesKey, figures_of_call, period_start_ms};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// The outcome of a call that has no result yet.
const PENDING: &str = "pending";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Grouping {
    Tool,
    Caller,
    Replica,
}

/// What the calls of a series or a group have in common.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Description {
    attribution: Attribution,
    client: Option<String>,
    method: Option<String>,
}

/// The calls of a group.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct GroupFigures {
    /// Includes the pending calls, with their time so far.
    calls: RouteCalls,
    pending: u64,
}

impl GroupFigures {
    fn add(&mut self, calls: &RouteCalls, pending: u64) {
        self.calls.merge(calls);
        self.pending += pending;
    }
}

/// Takes a [`Filter`], `by` and `limit`.
pub(super) async fn list_calls(admin: &Admin, query: &str) -> Result<Value, QueryError> {
    let (mut filter, mut by, mut limit) = (Filter::default(), None, LATEST_MAX);
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "by" => {
                let invalid = QueryError::InvalidValue { key: "by", expected: "tool, caller or replica" };
                by = Some(serde_json::from_value(json!(value)).map_err(|_| invalid)?);
            }
            "limit" => limit = parse_limit(&value)?,
            key if filter.set(key, &value) => {}
            _ => {
                let known = "caller, route, tool, replica, by and limit";
                return Err(QueryError::UnknownKey { key: key.into_owned(), known });
            }
        }
    }

    let selection = Selection::resolve(admin, &filter).await;
    let (mut response, rows) = match by {
        Some(by) => (json!(summarize(admin, CountCalls { selection, by }, limit).await), "groups"),
        None => (json!(list(admin, FindCalls { selection, limit }).await), "calls"),
    };
    callers::add_names(admin, &mut response[rows]).await;
    Ok(response)
}

async fn list(admin: &Admin, query: FindCalls) -> CallList {
    let limit = query.limit;
    let (answers, unreachable) = admin.ask_all(query).await.into_parts();
    let mut all = FoundCalls::default();
    for (_, found) in answers {
        all.calls.extend(found.calls);
        all.missing_until_ms = all.missing_until_ms.max(found.missing_until_ms);
    }
    all.keep_latest(limit);
    CallList {
        calls: all.calls,
        more: all.missing_until_ms.is_some(),
        unreachable: unreachable.iter().map(ToString::to_string).collect(),
    }
}

async fn summarize(admin: &Admin, query: CountCalls, limit: usize) -> CallSummary {
    let (by, period_start_ms) = (query.by, period_start_ms(now_ms()));
    let (answers, unreachable) = admin.ask_all(query).await.into_parts();
    let mut totals = BTreeMap::<Description, GroupFigures>::new();
    let (mut capped, mut starts) = (Vec::new(), Vec::new());
    for (node, counted) in answers {
        for (description, GroupFigures { calls, pending }) in counted.groups {
            totals.entry(description).or_default().add(&calls, pending);
        }
        if counted.is_capped {
            capped.push(node.to_string());
        }
        starts.push((node, counted.started_ms.max(period_start_ms)));
    }
    let since = starts.iter().map(|(_, at_ms)| *at_ms).min().unwrap_or(period_start_ms);
    starts.retain(|(_, at_ms)| *at_ms > since);

    let mut totals = Vec::from_iter(totals);
    totals.sort_by_cached_key(|(_, figures)| Reverse(by.rank(&figures.calls)));
    CallSummary {
        more: totals.len() > limit,
        groups: totals.into_iter().take(limit).map(group_row).collect(),
        since,
        started_later: starts.iter().map(|(node, _)| node.to_string()).collect(),
        capped,
        unreachable: unreachable.iter().map(ToString::to_string).collect(),
    }
}

fn group_row((description, GroupFigures { calls, pending }): (Description, GroupFigures)) -> CallGroup {
    let Description { attribution, client, method } = description;
    let percentile_ms = |percent| f64::from(calls.percentile_us(percent).unwrap_or_default()) / 1e3;
    let (p50_ms, p99_ms) = (percentile_ms(50), percentile_ms(99));
    CallGroup {
        attribution,
        client,
        method,
        calls: calls.count(),
        errors: calls.errors,
        pending,
        p50_ms,
        p99_ms,
    }
}

impl Grouping {
    /// Keeps only what defines a group.
    fn group_of(self, Description { attribution, client, method }: Description) -> Description {
        let Attribution { caller, route, tool, replica, .. } = attribution;
        let none = Attribution::default();
        match self {
            Self::Tool => {
                Description { attribution: Attribution { route, tool, ..none }, client: None, method }
            }
            Self::Caller => Description { attribution: Attribution { caller, ..none }, client, method: None },
            Self::Replica => Description {
                attribution: Attribution { route, replica, ..none },
                client: None,
                method: None,
            },
        }
    }

    /// The group with the highest rank answers the operator's question.
    fn rank(self, calls: &RouteCalls) -> (u64, Option<u32>) {
        match self {
            Self::Caller => (calls.count(), None),
            Self::Tool | Self::Replica => {
                (100 * calls.errors / calls.count().max(1), calls.percentile_us(99))
            }
        }
    }
}

/// Picks this node's series for a view.
struct SeriesPicker<'a> {
    selection: &'a Selection,
    needs_replica: bool,
    replicas: ReplicaNames<'a>,
}

impl<'a> SeriesPicker<'a> {
    fn new(admin: &'a Admin, selection: &'a Selection, by: Option<Grouping>) -> Self {
        let needs_replica = by == Some(Grouping::Replica) || selection.names_replica();
        Self { selection, needs_replica, replicas: ReplicaNames::new(admin) }
    }

    fn pick(&self, key: &SeriesKey) -> Option<Description> {
        let is_needless_member =
            key.via.is_some() && !self.needs_replica && !self.selection.names_route(&key.route);
        if is_needless_member || !self.selection.matches_caller(key.caller) {
            return None;
        }
        let description = self.describe(key);
        let lacks_replica = self.needs_replica && description.attribution.replica.is_none();
        (!lacks_replica && self.selection.matches(&description.attribution, description.method.as_deref()))
            .then_some(description)
    }

    fn describe(&self, key: &SeriesKey) -> Description {
        let (method, tool) = match &key.operation {
            Operation::Tool(name) => ("tools/call".to_owned(), Some(name.to_string())),
            Operation::Method(method) => (method.to_string(), None),
            Operation::Http { method, section } => (format!("{method} {section}"), None),
        };
        let route = RouteId::from_path(&key.route);
        let attribution = Attribution {
            caller: key.caller.map(|caller| caller.to_string()),
            caller_name: None,
            route: Some(key.route.to_string()),
            via: key.via.as_deref().map(str::to_owned),
            tool,
            replica: key.replica.as_ref().and_then(|name| self.replicas.name(route, name, key.peer)),
        };
        let client = key.client.map(|address| address.to_canonical().to_string());
        Description { attribution, client, method: Some(method) }
    }
}

/// Asks for a node's latest calls.
#[derive(Clone, Serialize, Deserialize)]
pub struct FindCalls {
    selection: Selection,
    limit: usize,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FoundCalls {
    calls: Vec<Call>,
    /// The time of the latest call that may be missing.
    missing_until_ms: Option<u64>,
}

impl FoundCalls {
    /// Sorts the calls, newest first, and ends the list at `limit` or before a gap.
    fn keep_latest(&mut self, limit: usize) {
        self.calls.sort_by_key(|call| Reverse(call.at));
        self.missing_until_ms = self.missing_until_ms.max(self.calls.get(limit).map(|call| call.at));
        self.calls.truncate(limit);
        self.calls.retain(|call| Some(call.at) >= self.missing_until_ms);
    }
}

impl Query for FindCalls {
    type Answer = FoundCalls;
    const NAME: &'static str = "find_calls";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Responder<FindCalls> for Admin {
    async fn respond(&self, FindCalls { selection, limit }: FindCalls) -> Option<FoundCalls> {
        let picker = SeriesPicker::new(self, &selection, None);
        let latest = self.metrics.tool_calls.history.latest(limit, |key| picker.pick(key).is_some());
        let row = |key: &SeriesKey, at, took: Duration, outcome: &str, failed| {
            let Description { attribution, client, method } = picker.describe(key);
            Call {
                at,
                ms: took.as_micros() as f64 / 1e3,
                node: self.cluster.name().to_string(),
                attribution,
                client,
                method: method.unwrap_or_default(),
                outcome: outcome.to_owned(),
                failed,
            }
        };
        // Reversed, so that calls within one tick of the clock are newest first too.
        let ended = latest.calls.iter().rev();
        let ended = ended.map(|(key, call)| row(key, call.at_ms, call.took, call.outcome, call.has_failed));
        let now_ms = now_ms();
        let pending = self.pending_calls.list().into_iter().filter(|(key, _)| picker.pick(key).is_some());
        let pending = pending.map(|(key, waited)| {
            let began_ms = now_ms.saturating_sub(waited.as_millis() as u64);
            row(&key, began_ms, waited, PENDING, false)
        });

        let mut found =
            FoundCalls { calls: ended.chain(pending).collect(), missing_until_ms: latest.missing_until_ms };
        found.keep_latest(limit);
        Some(found)
    }
}

/// Asks for the figures of a node's calls.
#[derive(Clone, Serialize, Deserialize)]
pub struct CountCalls {
    selection: Selection,
    by: Grouping,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CountedCalls {
    groups: Vec<(Description, GroupFigures)>,
    is_capped: bool,
    started_ms: u64,
}

impl Query for CountCalls {
    type Answer = CountedCalls;
    const NAME: &'static str = "count_calls";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Responder<CountCalls> for Admin {
    async fn respond(&self, CountCalls { selection, by }: CountCalls) -> Option<CountedCalls> {
        let picker = SeriesPicker::new(self, &selection, Some(by));
        let figures = self.metrics.tool_calls.history.figures(now_ms());
        let mut groups = BTreeMap::<Description, GroupFigures>::new();
        for (key, calls) in &figures.series {
            if let Some(description) = picker.pick(key) {
                groups.entry(by.group_of(description)).or_default().add(calls, 0);
            }
            tokio::task::consume_budget().await; // this core also serves calls
        }
        for (key, waited) in self.pending_calls.list() {
            if let Some(description) = picker.pick(&key) {
                groups.entry(by.group_of(description)).or_default().add(&figures_of_call(waited), 1);
            }
        }
        Some(CountedCalls {
            groups: groups.into_iter().collect(),
            is_capped: figures.is_capped,
            started_ms: self.events.started_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_ends_at_its_limit_or_before_a_gap() {
        let keep = |limit, missing_until_ms| {
            let calls = [3, 9, 5, 7].map(|at| Call { at, ..Call::default() }).into();
            let mut found = FoundCalls { calls, missing_until_ms };
            found.keep_latest(limit);
            (Vec::from_iter(found.calls.iter().map(|call| call.at)), found.missing_until_ms)
        };
        assert_eq!(keep(4, None), (vec![9, 7, 5, 3], None));
        assert_eq!(keep(2, None), (vec![9, 7], Some(5)));
        assert_eq!(keep(4, Some(6)), (vec![9, 7], Some(6)));
    }
}
