//! `GET /v1/status`: the cluster's current problems, each with its cause and remedy.
//!
//! A node derives its list from its components' state whenever it is asked, so no code has to clear a problem. Whatever
//! the other checks miss, [`outcomes`] reports by its effect: requests that fail.

mod clues;
mod conditions;
mod files;
mod merge;
mod nodes;
mod outcomes;
mod probes;
mod problem;
mod restart;
mod service;
mod storage;
mod survival;

pub(super) use nodes::has_missing_seeds;
pub use probes::StatusProbes;
pub use restart::RestartCheck;

use super::node_queries::GetStatus;
use super::{Admin, callers, membership};
use clues::Clues;
use problem::{Kind, Problems};
use proto::id::{NodeName, Principal};
use proto::wire::Phase;
use ringway_admin_api::{BackupStatus, FailedRequest, NodeList, Problem, Status, Survival, name_any};
use ringway_config::Route;
use ringway_config::on_all_interfaces;
use ringway_gateway::backends::quorum::SharedRoutes;
use ringway_gateway::failures::Streak;
use ringway_metrics::ProblemLabels;
use ringway_text::join_list;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use survival::Links;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    problems: Vec<Problem>,
    streaks: Vec<Streak>,
    links: Option<Links>,
    backup: Option<BackupStatus>,
    clues: Clues,
    /// Whether the node is parked, and has routes that need no quorum.
    serves_without_quorum: bool,
}

/// Returns this node's list. A problem without `nodes` is the node's own, and callers are hashes.
pub(super) async fn of_node(admin: &Admin) -> NodeStatus {
    let (problems, ()) = tokio::join!(run_slow_checks(admin), admin.probes.recheck_servers(admin));
    complete(admin, problems).await
}

async fn run_slow_checks(admin: &Admin) -> Problems {
    let (mut problems, of_ports, of_departed) = tokio::join!(
        admin.restart.run(),
        admin.probes.check_client_ports(admin),
        probes::check_departed_nodes(admin)
    );
    problems.0.extend(of_ports.0);
    problems.0.extend(of_departed.0);
    problems
}

/// Adds what the node's components know.
async fn complete(admin: &Admin, mut problems: Problems) -> NodeStatus {
    let streaks = admin.failures.streaks();
    nodes::check(admin, &membership::node_list(admin), &mut problems);
    if streaks.iter().all(|streak| streak.success_age_ms.is_none()) {
        nodes::check_unused_client_port(admin, &mut problems);
    }
    files::check(admin, &mut problems);
    service::check(admin, &mut problems);
    storage::check_states(admin, &mut problems);
    restart::join_with_cause(&mut problems);
    let backup =
        admin.offsite.as_ref().map(|offsite| storage::check_backup(offsite, &admin.metrics, &mut problems));
    NodeStatus {
        problems: problems.0,
        streaks,
        links: Some(Links::of_node(admin)),
        backup,
        clues: Clues::of_node(admin),
        serves_without_quorum: admin.cluster.phase() == Phase::Active
            && admin.cluster.is_parked()
            && admin.backends.shared_routes() != SharedRoutes::None,
    }
}

pub(super) async fn of_cluster(admin: &Admin) -> Status {
    let (answers, unreachable) = admin.ask_all(GetStatus).await.into_parts();
    let list = membership::node_list(admin);
    let mut reported = nodes::of_unreachable(admin, &unreachable).0;
    let mut backups = Vec::new();
    let mut all_clues = Vec::new();
    let mut all_streaks = Vec::new();
    let mut all_links = BTreeMap::new();
    let mut without_quorum = Vec::new();
    for (node, NodeStatus { problems, streaks, links, backup, clues, serves_without_quorum }) in answers {
        // 0.6.0 lists every ordinary failure as `many_errors`.
        for mut problem in problems.into_iter().filter(|problem| !Kind::ManyErrors.is(problem)) {
            if problem.nodes.is_empty() {
                problem.nodes.push(node.to_string());
            }
            reported.push(problem);
        }
        if serves_without_quorum {
            without_quorum.push(node.clone());
        }
        backups.extend(backup);
        all_clues.push((node.to_string(), clues));
        all_streaks.extend(streaks.into_iter().map(|streak| (node.to_string(), streak)));
        all_links.extend(links.map(|links| (node, links)));
    }

    // The outcomes come first, because a merged problem keeps its first description.
    let routes = admin.backends.served_routes();
    let (mut all, examples) = outcomes::check(&all_streaks, &routes, has_key(admin));
    // A second query would wait for a silent node again.
    if unreachable.is_empty() {
        quote_stderr(admin, &mut all, examples).await;
    }
    all.0.extend(reported);

    let is_member = |merged: &str, member: &str| {
        routes.iter().any(|route| route.path == merged && route.members.iter().any(|it| it.route == member))
    };
    let mut problems = merge::merge(all.0, is_member);
    callers::replace_hashes(
        admin,
        problems.iter_mut().flat_map(|it| &mut it.failures).flat_map(|it| &mut it.callers).collect(),
    )
    .await;
    for problem in &mut problems {
        merge::describe_failures(problem);
        clues::mention(problem, &all_clues, is_member);
    }
    let survival = survival::compute(admin.cluster.topology().view.nodes(), all_links, &problems);
    Status {
        health: problems.first().map_or("ok", |worst| &worst.severity).to_owned(),
        summary: summarize(&list, &problems, &survival, &without_quorum),
        survival: Some(survival),
        problems,
        backup: backups.into_iter().max_by_key(|backup| (backup.failing, backup.lag_s)),
    }
}

/// Adds the last lines that a stdio server wrote during each problem's example.
async fn quote_stderr(admin: &Admin, problems: &mut Problems, mut examples: Vec<FailedRequest>) {
    const LINES_MAX: usize = 3;
    crate::failures::add_stderr(admin, &mut examples).await;
    for (problem, FailedRequest { mut stderr, .. }) in problems.0.iter_mut().zip(examples) {
        stderr.dedup();
        for line in &stderr[stderr.len().saturating_sub(LINES_MAX)..] {
            problem.cause += &format!("; stderr: {line:.200}");
        }
    }
}

fn has_key(admin: &Admin) -> impl Fn(&Route, Principal) -> bool {
    let front = admin.front.load_full();
    move |route, caller| front.auth().api_keys(route).is_some_and(|keys| keys.holders().contains(&caller))
}

pub(super) async fn update_metric(admin: &Admin) {
    let NodeStatus { mut problems, streaks, .. } = complete(admin, run_slow_checks(admin).await).await;
    let streaks = Vec::from_iter(streaks.into_iter().map(|streak| (String::new(), streak)));
    let (of_users, _) = outcomes::check(&streaks, &admin.backends.served_routes(), has_key(admin));
    problems.extend(of_users.0.into_iter().map(|problem| Problem { nodes: Vec::new(), ..problem }));
    let problems = merge::merge(problems, |_, _| false);
    for kind in Kind::ALL {
        let count = problems.iter().filter(|problem| problem.kind == kind.word()).count();
        admin
            .metrics
            .problems
            .get_or_create(&ProblemLabels { kind: kind.word(), severity: kind.severity() })
            .set(count as i64);
    }
}

fn summarize(
    list: &NodeList,
    problems: &[Problem],
    survival: &Survival,
    without_quorum: &[NodeName],
) -> String {
    let active =
        list.nodes.iter().filter(|node| node.phase == "active" && !node.parked && !node.silent).count();
    let found = match problems.len() {
        0 => "No problems".to_owned(),
        1 => "1 problem".to_owned(),
        count => format!("{count} problems"),
    };
    let nodes = match active {
        0 if !without_quorum.is_empty() => {
            format!(
                "No node has a quorum, but shared servers are still served by {}",
                join_list(without_quorum)
            )
        }
        1 => "1 node is active, so a restart interrupts the service".to_owned(),
        2.. if survival.drain_risks.is_empty() => {
            format!("{active} nodes are active, and any one of them may be drained and restarted")
        }
        _ if survival.may_drain.is_empty() => format!("{active} nodes are active"),
        _ => {
            format!("{active} nodes are active, and only {} may be drained", name_any(&survival.may_drain))
        }
    };
    let mut sentences = vec![format!("{found}. {nodes}.")];
    if active > 1 {
        sentences.extend(survival.warnings());
    }
    sentences.extend(describe_local_client_ports(list).map(|note| note + "."));
    sentences.join(" ")
}

/// Names the nodes that peers on other machines reach, but clients don't. A proxy on each host may serve the clients,
/// so this is a [`Problem`] only until a request succeeds.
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
