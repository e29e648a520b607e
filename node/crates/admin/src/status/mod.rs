//! `GET /v1/status`: the cluster's current problems, each with its cause and remedy.
//!
//! A node derives its list from its components' state whenever it is asked, so no code has to clear a problem. The
//! gateway's [checks](ringway_gateway::checks) keep the state of routes current. What no check can see, [`outcomes`]
//! finds by comparing attempts.

mod clocks;
mod clues;
mod conditions;
mod files;
mod homes;
mod host_files;
mod links;
mod merge;
mod nodes;
mod offers;
mod outcomes;
mod path_sample;
mod plain_clients;
mod probes;
mod problem;
mod restart;
mod runs;
mod secrets;
mod servers;
mod service;
mod storage;
mod survival;

pub use links::Echo;
pub(super) use nodes::has_missing_seeds;
pub use probes::StatusProbes;
pub use restart::RestartCheck;

use super::node_queries::GetStatus;
use super::{Admin, callers, membership};
use clues::Clues;
use host_files::HostFiles;
use links::EchoResults;
use outcomes::{Findings, Outcomes};
use problem::{Kind, Problems};
use proto::id::{NodeName, Principal};
use proto::wire::Phase;
use ringway_admin_api::{BackupStatus, FailedRequest, NodeList, Problem, Status, Survival, name_any};
use ringway_config::Route;
use ringway_config::on_all_interfaces;
use ringway_gateway::backends::quorum::ExternalRoutes;
use ringway_gateway::failures::RouteAttempts;
use ringway_gateway::front::PlainUse;
use ringway_gateway::sessions::secret_use::SecretUse;
use ringway_metrics::ProblemLabels;
use ringway_text::join_list;
use secrets::SecretReports;
use serde::{Deserialize, Serialize};
use servers::StartErrors;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use survival::Links;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    problems: Vec<Problem>,
    attempts: Vec<RouteAttempts>,
    links: Option<Links>,
    backup: Option<BackupStatus>,
    clues: Clues,
    /// Unix time.
    now_s: Option<u64>,
    /// Whether the node is parked, and has routes that need no quorum.
    serves_without_quorum: bool,
    host_files: HostFiles,
    secrets: Option<SecretUse>,
    /// What this host's sandbox can't separate, if a route has one.
    sandbox_gaps: Option<String>,
    /// The routes whose commands are not known to start yet.
    pending_routes: Vec<String>,
    /// Why the last start of each route's command has failed.
    start_errors: StartErrors,
    echoes: EchoResults,
    plain_use: Option<PlainUse>,
}

/// Returns [this node's list](of_node), with the files, secrets and links that only a comparison of all nodes can judge.
pub(super) async fn for_comparison(admin: &Admin) -> NodeStatus {
    let (mut status, host_files, secrets, echoes) = tokio::join!(
        of_node(admin),
        host_files::survey(admin),
        admin.sessions.directory.count_secret_use(),
        admin.probes.links.run(admin),
    );
    status.secrets = Some(secrets);
    status.echoes = echoes;
    match host_files {
        Some(host_files) => status.host_files = host_files,
        None => host_files::report_unfinished(&mut status.problems),
    }
    status
}

/// Returns this node's list. A problem without `nodes` is the node's own, and callers are hashes.
async fn of_node(admin: &Admin) -> NodeStatus {
    complete(admin, run_slow_checks(admin).await).await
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
    let attempts = admin.failures.attempts();
    nodes::check(admin, &membership::node_list(admin), &mut problems);
    if attempts.iter().all(|route| route.successes.is_empty()) {
        nodes::check_unused_client_port(admin, &mut problems);
    }
    files::check(admin, &mut problems);
    service::check(admin, &mut problems).await;
    homes::check(admin, &mut problems).await;
    offers::check(admin, &mut problems);
    storage::check_states(admin, &mut problems);
    restart::join_with_cause(&mut problems);
    let backup =
        admin.offsite.as_ref().map(|offsite| storage::check_backup(offsite, &admin.metrics, &mut problems));
    let routes = admin.backends.served_routes();
    let pending = routes.iter().filter(|route| admin.host.probes.is_pending(route));
    let start_error = |route: &Arc<Route>| Some((route.path.clone(), admin.host.probes.failure(route)?));
    let has_sandbox = routes.iter().any(|route| route.is_sandboxed());
    NodeStatus {
        problems: probes::check_descriptors().unwrap_or(problems).0,
        attempts,
        links: Some(Links::of_node(admin)),
        backup,
        clues: Clues::of_node(admin),
        now_s: Some(clocks::now_s()),
        serves_without_quorum: admin.cluster.phase() == Phase::Active
            && admin.cluster.is_parked()
            && admin.backends.external_routes() != ExternalRoutes::None,
        host_files: HostFiles::default(),
        secrets: None,
        sandbox_gaps: has_sandbox.then(ringway_config::sandbox_gaps).flatten(),
        pending_routes: pending.map(|route| route.path.clone()).collect(),
        start_errors: routes.iter().filter_map(start_error).collect(),
        echoes: EchoResults::new(),
        plain_use: admin.plain_clients.as_ref().map(|clients| clients.report()),
    }
}

pub(super) async fn of_cluster(admin: &Admin) -> Status {
    let asked_at = clocks::now_s();
    let (answers, unreachable) = admin.ask_all(GetStatus).await.into_parts();
    let list = membership::node_list(admin);
    let mut of_peers = nodes::of_unreachable(admin, &unreachable);
    let times = answers.iter().filter_map(|(node, status)| Some((status.now_s?, node.to_string())));
    clocks::check(times.collect(), asked_at..=clocks::now_s(), &mut of_peers);

    let mut reported = of_peers.0;
    let mut backups = Vec::new();
    let mut all_clues = Vec::new();
    let mut all_attempts = Vec::new();
    let mut all_links = BTreeMap::new();
    let mut without_quorum = Vec::new();
    let mut all_files = Vec::new();
    let mut all_pending = BTreeSet::new();
    let mut all_start_errors = BTreeMap::new();
    let mut all_echoes = BTreeMap::new();
    let mut all_plain_use = Vec::new();
    let mut restart_doubts = BTreeMap::new();
    let mut nodes_by_gaps = BTreeMap::<String, Vec<String>>::new();
    let mut all_secrets = SecretReports::new(&unreachable, admin.cluster.topology().succession.digest());
    for (node, status) in answers {
        let NodeStatus {
            problems,
            attempts,
            links,
            backup,
            clues,
            now_s: _,
            serves_without_quorum,
            host_files,
            secrets,
            sandbox_gaps,
            pending_routes,
            start_errors,
            echoes,
            plain_use,
        } = status;
        restart_doubts.extend(
            servers::doubt_restart(&pending_routes, &problems, &start_errors).map(|why| (node.clone(), why)),
        );
        all_start_errors.insert(node.to_string(), start_errors);
        all_echoes.insert(node.to_string(), echoes);
        all_plain_use.extend(plain_use.map(|plain_use| (node.to_string(), plain_use)));
        all_pending.extend(pending_routes);
        if let Some(gaps) = sandbox_gaps {
            nodes_by_gaps.entry(gaps).or_default().push(node.to_string());
        }
        for mut problem in problems {
            if problem.nodes.is_empty() {
                problem.nodes.push(node.to_string());
            }
            reported.push(problem);
        }
        if serves_without_quorum {
            without_quorum.push(node.clone());
        }
        backups.extend(backup);
        all_files.push((node.to_string(), host_files));
        all_secrets.add(node.to_string(), secrets);
        all_clues.push((node.to_string(), clues));
        all_attempts.extend(attempts.into_iter().map(|report| (node.to_string(), report)));
        all_links.extend(links.map(|links| (node, links)));
    }

    let (routes, topology, is_dismissed) =
        (admin.backends.served_routes(), admin.cluster.topology(), is_dismissed(admin));
    let outcomes = Outcomes {
        reports: all_attempts.iter().map(|(node, report)| (node.as_str(), report)).collect(),
        routes: &routes,
        node_names: topology.view.nodes().iter().map(|info| (info.node.tag, info.name.as_str())).collect(),
        is_dismissed: &is_dismissed,
    };
    let Findings { problems: mut all, notes } = outcomes.check();
    all.0.extend(reported);
    host_files::check(&all_files, &mut all);
    links::check(&all_echoes, &mut all);
    servers::rule_out_copies(&mut all.0, &all_start_errors);

    let is_member = |merged: &str, member: &str| {
        routes.iter().any(|route| route.path == merged && route.members.iter().any(|it| it.route == member))
    };
    let mut problems = merge::merge(all.0, is_member);
    servers::explain_failed_starts(&mut problems, &routes);
    // A second query would wait for a silent node again.
    if unreachable.is_empty() {
        quote_examples(admin, &mut problems, &outcomes).await;
    }
    callers::replace_hashes(
        admin,
        problems.iter_mut().flat_map(|it| &mut it.failures).flat_map(|it| &mut it.callers).collect(),
    )
    .await;
    for problem in &mut problems {
        merge::describe_failures(problem);
        clues::mention(problem, &all_clues, is_member);
    }
    let survival =
        survival::compute(admin.cluster.topology().view.nodes(), all_links, &problems, &restart_doubts);
    let other_secrets = all_secrets.other_secrets();
    let mut sentences = vec![summarize(&list, &problems, &survival, &without_quorum)];
    if !all_pending.is_empty() {
        sentences.push(format!("Still installing or starting: {}.", ringway_text::join_list(all_pending)));
    }
    sentences.extend(notes);
    sentences.extend(plain_clients::describe(&all_plain_use));
    for (gaps, nodes) in nodes_by_gaps {
        sentences.push(format!(
            "At {}, the sandbox does not separate users' {gaps}.",
            ringway_text::join_list(nodes)
        ));
    }
    sentences.extend(other_secrets.iter().map(|secret| all_secrets.describe(secret)));
    Status {
        health: problems.first().map_or("ok", |worst| &worst.severity).to_owned(),
        summary: sentences.join(" "),
        other_secrets,
        survival,
        problems,
        backup: backups.into_iter().max_by_key(|backup| (backup.failing, backup.lag_s)),
    }
}

/// Adds the tool of each problem's latest request, and the last lines that a stdio server wrote meanwhile.
async fn quote_examples(admin: &Admin, problems: &mut [Problem], outcomes: &Outcomes<'_>) {
    const LINES_MAX: usize = 3;
    let (mut examples, problems): (Vec<_>, Vec<_>) =
        problems.iter_mut().filter_map(|problem| Some((outcomes.example(problem)?, problem))).unzip();
    crate::failures::add_stderr(admin, &mut examples).await;
    for (problem, FailedRequest { attribution, mut stderr, .. }) in problems.into_iter().zip(examples) {
        // A run's cause has these already.
        if problem.failures.as_ref().is_some_and(|total| !total.ongoing) {
            problem.cause.extend(attribution.tool.map(|tool| format!("; the latest request was {tool}")));
            let owner = outcomes.sole_owner(problem);
            problem.cause.extend(owner.map(|node| format!("; only requests that {node} serves have failed")));
        }
        stderr.dedup();
        for line in &stderr[stderr.len().saturating_sub(LINES_MAX)..] {
            problem.cause += &format!("; stderr: {line:.200}");
        }
    }
}

fn is_dismissed(admin: &Admin) -> impl Fn(&Route, Principal) -> bool + use<> {
    let front = admin.front.load_full();
    move |route, caller| front.auth().api_keys(route).is_some_and(|keys| keys.has_dismissed(caller))
}

pub(super) async fn update_metric(admin: &Admin) {
    let NodeStatus { mut problems, attempts, .. } = of_node(admin).await;
    let outcomes = Outcomes {
        reports: attempts.iter().map(|report| (admin.cluster.name().as_str(), report)).collect(),
        routes: &admin.backends.served_routes(),
        node_names: BTreeMap::new(),
        is_dismissed: &is_dismissed(admin),
    };
    problems.extend(outcomes.check().problems.0);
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
                "No node has a quorum, but external servers are still served by {}",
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
