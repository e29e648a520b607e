//! `GET /v1/upstreams`: the status of the upstream MCP servers.

use super::Admin;
use super::callers::add_names;
use super::query::QueryError;
use crate::timers::{REMOTE_SERVER_TIMEOUT, REPLICA_PROBE_PAUSE};
use proto::id::NodeName;
use proto::wire::{ReplicaReport, ReplicaState};
use ringway_cluster::queries::{Query, Responder, Wait};
use ringway_cluster::version::Feature;
use ringway_gateway::backends::RetiredUpstream;
use ringway_gateway::cluster_queries::replica_users::{
    ClusterUsers, ListReplicaUsers, ReplicaUser, ReplicaUsers,
};
use ringway_gateway::cluster_queries::upstreams::UpstreamStatus;
use ringway_gateway::events::now_ms;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tokio::time::{Instant, timeout};

/// Parses `scope=cluster|node`, and returns whether to query all nodes.
pub fn is_cluster_scope(query: &str) -> Result<bool, QueryError> {
    let mut is_cluster_scope = true;
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        is_cluster_scope = match (&*key, &*value) {
            ("scope", "cluster") => true,
            ("scope", "node") => false,
            _ => return Err(QueryError::Expected("scope=cluster or scope=node")),
        };
    }
    Ok(is_cluster_scope)
}

/// The replicas of the cluster or of this node, with their users.
pub(super) struct Listing {
    /// Sorted. Former replicas that nobody uses have no `nodes`.
    pub(super) upstreams: Vec<UpstreamStatus>,
    pub(super) users: ClusterUsers,
    pub(super) unreachable: BTreeSet<NodeName>,
}

impl Listing {
    pub(super) async fn new(admin: &Admin, is_cluster_scope: bool, query: ListReplicaUsers) -> Self {
        // The users come second, so that they include all that a replica has got before it was retired.
        let ((mut upstreams, mut unreachable), users) = if is_cluster_scope {
            (admin.queries.query_upstreams().await, admin.queries.query_replica_users(query).await)
        } else {
            ((admin.queries.own_upstreams(), BTreeSet::new()), admin.queries.own_replica_users(query).await)
        };
        unreachable.extend(users.unreachable.iter().cloned());

        let reported = BTreeSet::from_iter(upstreams.iter().map(|upstream| upstream.all.key()));
        for (route, upstream, address) in users.replicas.keys().filter(|key| !reported.contains(key)).cloned()
        {
            let state = ReplicaState::Retired;
            let all = ReplicaReport { route, upstream, address, state, sessions: 0, last_error: None };
            upstreams.push(UpstreamStatus { all, nodes: Vec::new() });
        }
        upstreams.sort_by_cached_key(|upstream| upstream.all.key());
        Self { upstreams, users, unreachable }
    }
}

pub(super) async fn list_upstreams(admin: &Admin, is_cluster_scope: bool) -> Value {
    if is_cluster_scope {
        // A node that does not answer is named in the list.
        let _ = admin.nodes.ask_all(admin, ProbeReplicas, Wait::AtMost(REMOTE_SERVER_TIMEOUT)).await;
    } else {
        admin.respond(ProbeReplicas).await;
    }
    let retired = admin.retired.snapshot();
    let query = ListReplicaUsers { with_sessions: !retired.is_empty() };
    let Listing { upstreams, users, unreachable } = Listing::new(admin, is_cluster_scope, query).await;

    let mut rows = Vec::new();
    for upstream in &upstreams {
        let nobody = ReplicaUsers::default();
        let own = users.replicas.get(&upstream.all.key()).unwrap_or(&nobody);
        if upstream.nodes.is_empty() && own.is_empty() {
            continue;
        }
        let mut row = upstream_json(admin, upstream, own, &users);
        if query.with_sessions && upstream.all.state == ReplicaState::Retired {
            row["sessions_in_use"] = count_in_use(upstream, own, &users, row["protocol"] == "http").into();
            row["users"] = own.named.iter().map(user_json).collect();
            add_names(admin, &mut row["users"]).await;
        }
        rows.push(row);
    }
    json!({
        "upstreams": rows,
        // Upstreams that operators have retired, even if no node currently has them.
        "retired": retired.iter().map(retirement_json).collect::<Vec<_>>(),
        "unreachable": unreachable,
        "sessions_moving": users.is_unsettled,
    })
}

/// Lets a node check its replicas before it lists them.
#[derive(Clone, Serialize, Deserialize)]
pub struct ProbeReplicas;

impl Query for ProbeReplicas {
    type Answer = ();
    const NAME: &'static str = "probe_replicas";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Responder<ProbeReplicas> for Admin {
    async fn respond(&self, _: ProbeReplicas) -> Option<()> {
        let Ok(mut probed_at) = self.probes.replicas_probed_at.clone().try_lock_owned() else {
            return Some(());
        };
        if probed_at.is_some_and(|at| at.elapsed() < REPLICA_PROBE_PAUSE) {
            return Some(());
        }
        // A probe of a silent replica outlasts this query, and its result shows in the next list.
        let backends = self.backends.clone();
        let probing = ringway_runtime::spawn(async move {
            backends.probe_replicas().await;
            *probed_at = Some(Instant::now());
        });
        let _ = timeout(REMOTE_SERVER_TIMEOUT, probing).await;
        Some(())
    }
}

fn retirement_json(entry: &RetiredUpstream) -> Value {
    let deadline_in_s = entry.deadline_ms.map(|deadline| deadline.saturating_sub(now_ms()).div_ceil(1_000));
    json!({ "upstream": entry.url, "address": entry.address, "deadline_in_s": deadline_in_s })
}

/// A web client counts only while it is active, and all sessions count at a node that can't tell which are.
fn count_in_use(upstream: &UpstreamStatus, own: &ReplicaUsers, all: &ClusterUsers, is_web: bool) -> u32 {
    if is_web {
        return upstream.all.sessions;
    }
    let at_older = upstream.nodes.iter().filter(|(name, _)| all.older.contains(name));
    at_older.fold(own.sessions_in_use, |sum, (_, report)| sum.saturating_add(report.sessions))
}

fn user_json(user: &ReplicaUser) -> Value {
    let caller = user.caller.map(|caller| caller.to_string());
    let key = user.key.map(|key| format!("{key:016x}"));
    json!({ "session": user.session, "key": key, "caller": caller, "address": user.address, "idle_s": user.idle_s })
}

fn upstream_json(
    admin: &Admin,
    upstream: &UpstreamStatus,
    own: &ReplicaUsers,
    users: &ClusterUsers,
) -> Value {
    let UpstreamStatus { all, nodes } = upstream;
    let routes = admin.backends.served_routes();
    let route = routes.iter().find(|route| route.path == *all.route);
    let incomplete_for = route.map(|route| {
        if route.speaks_mcp() {
            users.sessions_unknown_for(route)
        } else {
            admin.web.counts_incomplete_for(route)
        }
    });
    let nodes = nodes.iter().map(|(name, report)| {
        json!({
            "name": name,
            "state": report.state.as_str(),
            "sessions": report.sessions,
            "last_error": report.last_error,
        })
    });

    json!({
        "route": all.route,
        "protocol": route.map(|route| if route.speaks_mcp() { "mcp" } else { "http" }),
        "upstream": all.upstream,
        "address": all.address,
        "state": all.state.as_str(),
        "weight": own.weight,
        "sessions": all.sessions,
        "callers": own.callers(),
        "calls": own.calls,
        "sessions_incomplete_for_s": incomplete_for.unwrap_or_default().as_millis().div_ceil(1_000),
        "last_error": all.last_error,
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_defaults_to_cluster() {
        for (query, expected) in [("", Ok(true)), ("scope=cluster", Ok(true)), ("scope=node", Ok(false))] {
            assert_eq!(is_cluster_scope(query), expected);
        }
        assert!(is_cluster_scope("scope=world").is_err() && is_cluster_scope("limit=1").is_err());
    }
}
