//! `GET /v1/status`: the cluster's current problems, each with its cause and remedy.
//!
//! A node derives its list from its components' state whenever it is asked, so no code has to clear a problem. Whatever
//! the other checks miss, [`service`] reports by its effect: requests that fail.

mod merge;
mod nodes;
mod problem;
mod restart;
mod service;
mod storage;

pub(super) use nodes::has_missing_seeds;
pub use restart::RestartCheck;

use super::node_query::NodeQuery;
use super::{Admin, callers, membership};
use problem::Kind;
use ringway_admin_api::{BackupStatus, NodeList, Problem, Status};
use ringway_config::on_all_interfaces;
use ringway_metrics::ProblemLabels;
use ringway_text::join_list;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NodeStatus {
    problems: Vec<Problem>,
    calls: merge::CallCounts,
    backup: Option<BackupStatus>,
}

/// Returns this node's list. A problem without `nodes` is the node's own, and callers are hashes.
pub(super) async fn of_node(admin: &Admin) -> NodeStatus {
    let mut problems = admin.restart.run().await;
    nodes::check(admin, &membership::node_list(admin).await, &mut problems);
    service::check(admin, &mut problems);
    storage::check_states(admin, &mut problems);
    let backup =
        admin.offsite.as_ref().map(|offsite| storage::check_backup(offsite, &admin.metrics, &mut problems));
    let (routes, recent) = (admin.backends.served_routes(), &admin.metrics.tool_calls.recent);
    let calls =
        routes.iter().map(|route| (route.path.clone(), recent.last_minute(route.id).count())).collect();
    NodeStatus { problems: problems.0, calls, backup }
}

pub(super) async fn of_cluster(admin: &Admin) -> Status {
    let (answers, unreachable) = admin.ask_all::<NodeStatus>(NodeQuery::Status).await;
    let list = membership::node_list(admin).await;
    let mut all = nodes::of_unreachable(admin, &unreachable).0;
    let (mut backups, mut all_calls) = (Vec::new(), merge::CallCounts::new());
    for (node, NodeStatus { mut problems, calls, backup }) in answers {
        problems
            .iter_mut()
            .filter(|problem| problem.nodes.is_empty())
            .for_each(|problem| problem.nodes.push(node.to_string()));
        all.extend(problems);
        backups.extend(backup);
        for (route, count) in calls {
            *all_calls.entry(route).or_default() += count;
        }
    }

    let routes = admin.backends.served_routes();
    let is_member = |merged: &str, member: &str| {
        routes.iter().any(|route| route.path == merged && route.members.iter().any(|it| it.route == member))
    };
    let mut problems = merge::merge(all, &all_calls, is_member);
    callers::replace_hashes(
        admin,
        problems.iter_mut().flat_map(|it| &mut it.failures).flat_map(|it| &mut it.callers).collect(),
    )
    .await;
    problems.iter_mut().for_each(merge::describe_failures);
    Status {
        health: problems.first().map_or("ok", |worst| &worst.severity).to_owned(),
        summary: summarize(&list, &problems),
        problems,
        backup: backups.into_iter().max_by_key(|backup| (backup.failing, backup.lag_s)),
    }
}

pub(super) async fn update_metric(admin: &Admin) {
    let NodeStatus { problems, calls, .. } = of_node(admin).await;
    let problems = merge::merge(problems, &calls, |_, _| false);
    for kind in Kind::ALL {
        let count = problems.iter().filter(|problem| problem.kind == kind.word()).count();
        admin
            .metrics
            .problems
            .get_or_create(&ProblemLabels { kind: kind.word(), severity: kind.severity() })
            .set(count as i64);
    }
}

fn summarize(list: &NodeList, problems: &[Problem]) -> String {
    let active =
        list.nodes.iter().filter(|node| node.phase == "active" && !node.parked && !node.silent).count();
    let found = match problems.len() {
        0 => "No problems".to_owned(),
        1 => "1 problem".to_owned(),
        count => format!("{count} problems"),
    };
    let nodes = match active {
        1 => "1 node is active, so a restart interrupts the service".to_owned(),
        2.. if problems.is_empty() => {
            format!("{active} nodes are active, and any one of them may be drained and restarted")
        }
        _ => format!("{active} nodes are active"),
    };
    match describe_local_client_ports(list) {
        Some(note) => format!("{found}. {nodes}. {note}."),
        None => format!("{found}. {nodes}."),
    }
}

/// Names the nodes that peers on other machines reach, but clients don't. A proxy on each host may serve the clients,
/// so this is no [`Problem`], which would raise an alert.
fn describe_local_client_ports(list: &NodeList) -> Option<String> {
    let loopback = |address: &str| address.parse::<SocketAddr>().ok().filter(|addr| addr.ip().is_loopback());
    let exposed = list.nodes.iter().filter(|node| node.phase != "dead" && loopback(&node.peer).is_none());
    let (names, addresses): (Vec<_>, Vec<_>) =
        exposed.filter_map(|node| Some((&node.name, loopback(&node.listen)?))).unzip();
    let open = on_all_interfaces(*addresses.first()?);
    Some(format!(
        "Clients on other machines can't connect to {}: set `--listen {open}` to let them",
        join_list(names)
    ))
}
