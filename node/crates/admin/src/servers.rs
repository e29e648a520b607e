//! The resources that stdio servers use: `GET /v1/servers`, and this node's totals in the metrics.

use super::query::QueryError;
use super::{Admin, callers};
use proto::id::{NodeName, Principal};
use proto::wire::{ChildUsage, GetUsage, NodeUsage, UsageOrder};
use ringway_admin_api::{NodeResources, Server, ServerList};
use ringway_gateway::cluster_queries::usage::ClusterUsage;
use ringway_metrics::{RouteUsage, ServerTotals};
use ringway_state::SHARED_CALLER;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const LIMIT_DEFAULT: u16 = 100;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ListQuery {
    cluster_wide: bool,
    request: GetUsage,
}

/// Parses `scope=cluster|node&sort=memory|cpu|disk&limit=`.
pub(super) fn list_query(query: &str) -> Result<ListQuery, QueryError> {
    let invalid = |key, expected| QueryError::InvalidValue { key, expected };
    let mut cluster_wide = true;
    let mut request = GetUsage { order: UsageOrder::Memory, limit: LIMIT_DEFAULT };

    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*key, &*value) {
            ("scope", "node") => cluster_wide = false,
            ("scope", "cluster") => cluster_wide = true,
            ("scope", _) => return Err(invalid("scope", "node or cluster")),
            ("sort", "memory") => request.order = UsageOrder::Memory,
            ("sort", "cpu") => request.order = UsageOrder::Cpu,
            ("sort", "disk") => request.order = UsageOrder::Disk,
            ("sort", _) => return Err(invalid("sort", "memory, cpu or disk")),
            ("limit", limit) => match limit.parse() {
                Ok(limit @ 1..=GetUsage::LIMIT_MAX) => request.limit = limit,
                Ok(_) | Err(_) => return Err(QueryError::InvalidLimit),
            },
            _ => {
                return Err(QueryError::UnknownKey { key: key.into_owned(), known: "scope, sort and limit" });
            }
        }
    }
    Ok(ListQuery { cluster_wide, request })
}

pub(super) async fn list_servers(admin: &Admin, query: &ListQuery) -> Value {
    let (ClusterUsage { nodes, servers }, unreachable) = if query.cluster_wide {
        admin.queries.query_usage(query.request).await
    } else {
        (admin.queries.own_usage(query.request), BTreeSet::new())
    };
    let mut list = json!(ServerList {
        nodes: nodes.iter().map(|(name, node)| node_row(name, node)).collect(),
        servers: servers.iter().map(|(node, server)| server_row(admin, node, server)).collect(),
        total: nodes.iter().map(|(_, node)| u64::from(node.servers)).sum(),
        unreachable: unreachable.iter().map(ToString::to_string).collect(),
        installing: installing_routes(admin),
    });
    callers::add_names(admin, &mut list["servers"]).await;
    list
}

fn installing_routes(admin: &Admin) -> Vec<String> {
    let packages = &admin.host.children.packages;
    let routes = admin.backends.served_routes();
    let installing =
        routes.iter().filter(|route| route.command().is_some_and(|it| packages.is_installing(it)));
    installing.map(|route| route.path.clone()).collect()
}

pub(super) fn update_metrics(admin: &Admin) {
    let host = &admin.host;
    let mut routes = BTreeMap::new();
    for route in admin.backends.served_routes().iter().filter(|route| route.command().is_some()) {
        routes.insert(route.path.clone(), RouteUsage::default());
    }
    for server in host.children.usage() {
        let usage = routes.entry(server.route).or_default();
        usage.servers += 1;
        usage.memory_bytes += server.memory;
        usage.cores += server.cpu;
    }
    let mut stops = host.children.overruns();
    stops.retain(|(route, ..)| routes.contains_key(route));

    let counters = host.permits().counters();
    admin.metrics.servers.set(ServerTotals {
        memory: admin.queries.local_memory(),
        routes,
        stops,
        evicted: counters.evicted,
        moved: counters.moved,
        refused: counters.refused,
    });
}

fn node_row(name: &NodeName, node: &NodeUsage) -> NodeResources {
    let memory = node.memory.as_ref();
    NodeResources {
        name: name.to_string(),
        memory_used_bytes: memory.map(|memory| memory.used_bytes),
        memory_limit_bytes: memory.map(|memory| memory.limit_bytes),
        memory_limit_source: memory.map(|memory| memory.source.clone()),
        servers: node.servers,
        servers_memory_bytes: node.servers_memory_bytes,
        servers_cpu_cores: f64::from(node.servers_millicores) / 1e3,
    }
}

fn server_row(admin: &Admin, node: &NodeName, server: &ChildUsage) -> Server {
    let caller = server.caller.filter(|caller| ![Principal::ANYONE, SHARED_CALLER].contains(caller));
    Server {
        node: node.to_string(),
        route: admin.backends.route_path(server.route),
        caller: caller.map(|caller| caller.to_string()),
        shared: server.caller == Some(SHARED_CALLER),
        child: server.child.clone(),
        pid: server.pid,
        memory_bytes: server.memory_bytes,
        cpu_cores: f64::from(server.millicores) / 1e3,
        cpu_time_ms: server.cpu_time_ms,
        disk_bytes: server.disk_bytes,
        age_s: server.age_s,
        caller_name: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_query_and_names_invalid_parameter() {
        for (query, cluster_wide, order, limit) in [
            ("", true, UsageOrder::Memory, LIMIT_DEFAULT),
            ("scope=node&sort=cpu&limit=1000", false, UsageOrder::Cpu, 1_000),
            ("sort=disk&limit=1", true, UsageOrder::Disk, 1),
        ] {
            assert_eq!(list_query(query), Ok(ListQuery { cluster_wide, request: GetUsage { order, limit } }));
        }
        for (key, value) in
            [("scope", "world"), ("sort", "age"), ("limit", "0"), ("limit", "1001"), ("page", "2")]
        {
            let message = list_query(&format!("{key}={value}")).expect_err(key).to_string();
            assert!(message.contains(key), "{message}");
        }
    }
}
