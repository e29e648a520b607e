//! The problems of this node's membership, and of the peers that can't report their own.

use super::problem::{Kind, Problems};
use super::survival::relayed_peers;
use crate::node_queries::GetStatus;
use crate::{Admin, health};
use proto::id::NodeName;
use proto::wire::Phase;
use ringway_admin_api::NodeList;
use ringway_cluster::queries::Query;
use ringway_config::{closed_seed_remedy, on_all_interfaces};
use ringway_decisions::seeds::SeedProbe;
use ringway_text::join_list;
use std::collections::BTreeSet;

const ONE_AT_A_TIME: &str = "restart no other node meanwhile";

/// For a node that has served no request yet.
pub(super) fn check_unused_client_port(admin: &Admin, problems: &mut Problems) {
    let topology = admin.cluster.topology();
    let Some(me) = topology.view.get(admin.cluster.me()) else { return };
    if me.listen.ip().is_loopback() && !me.peer.ip().is_loopback() {
        problems.add(
            Kind::PortLocal,
            format!(
                "clients on other machines can't connect to {}, and no local one has been served",
                me.listen
            ),
            format!(
                "set listen = \"{}\" and restart, or send a request through the local proxy",
                on_all_interfaces(me.listen)
            ),
        );
    }
}

pub(super) fn check(admin: &Admin, list: &NodeList, problems: &mut Problems) {
    let cluster = &admin.cluster;
    match (health::explain_unready(admin), cluster.phase()) {
        (Some(_), Phase::Draining | Phase::Dead) => {
            problems.add(Kind::NodeDraining, "the node is handing over its sessions", ONE_AT_A_TIME);
        }
        (_, Phase::Active) if !cluster.is_leased() => {
            problems.add(
                Kind::NodeParked,
                health::explain_parked(admin),
                "bring back the other nodes, or repair the network between them",
            );
        }
        (None, _) => {}
        (Some(why), Phase::Active | Phase::Joining) => {
            problems.add(Kind::NodeUnready, why, format!("if this lasts, remove the cause; {ONE_AT_A_TIME}"));
        }
    }
    if admin.metrics.overloaded.get() > 0 {
        problems.add(
            Kind::NodeOverloaded,
            "clients connect faster than the node serves them",
            "add nodes or cores",
        );
    }

    for peer in relayed_peers(admin) {
        let mut pair = [cluster.name().as_str(), peer.name.as_str()];
        pair.sort_unstable();
        let cause = format!("{} reach each other only through another node", pair.join(" and "));
        problems.add(
            Kind::LinkRelayed,
            cause,
            "let UDP and TCP pass between their peer ports, in both directions",
        );
    }

    let mut dead = admin.states.missed_nodes();
    dead.retain(|name| !cluster.join_status().borrow().is_running(name));
    for name in &dead {
        let remedy = format!(
            "start or replace the node, or run `ringway forget NAME` if it is gone for good; {ONE_AT_A_TIME}"
        );
        let topology = cluster.topology();
        let silent =
            topology.view.nodes().iter().find(|info| info.name == *name && !cluster.is_gone(info.node));
        let remedy = match silent {
            Some(info) => format!(
                "if the node runs, let UDP and TCP pass to its peer port {}; or else {remedy}",
                info.peer
            ),
            None => remedy,
        };
        problems
            .add(Kind::NodeDead, "the node has stopped or is cut off, and no drain of it is known", remedy)
            .nodes = vec![name.to_string()];
    }
    for node in
        list.nodes.iter().filter(|node| node.silent && !dead.iter().any(|name| name.as_str() == node.name))
    {
        add_silent(&node.name, problems);
    }
    if cluster.phase() == Phase::Active {
        // The seed of a known node fails for that node's own reason.
        let is_known =
            |address: &Option<String>| list.nodes.iter().any(|node| Some(&node.peer) == address.as_ref());
        let awaited = list.seeds.iter().filter(|seed| seed.problem.is_none() && !is_known(&seed.address));
        for seed in awaited.filter(|seed| {
            seed.found != SeedProbe::Joined.as_str() && dead.is_empty() && has_missing_seeds(admin)
        }) {
            let remedy = match seed.address.as_ref().and_then(|address| address.parse().ok()) {
                Some(address) if seed.found == SeedProbe::Refused.as_str() => closed_seed_remedy(address),
                _ => "wait until that node has joined".to_owned(),
            };
            let remedy =
                format!("{remedy}; if it is gone for good, remove the seed, or run `ringway forget NAME`");
            problems.add(
                Kind::SeedUnusable,
                format!("no node of this cluster answers at the seed {}", seed.seed),
                remedy,
            );
        }
        for problem in
            list.seeds.iter().filter(|seed| !is_known(&seed.address)).filter_map(|seed| seed.problem.as_ref())
        {
            problems.add(
                Kind::SeedUnusable,
                problem,
                "correct this, or the nodes may form separate clusters",
            );
        }
    }

    check_drained_seeds(admin, list, problems);

    for difference in list.differences.iter().flatten() {
        problems.add(Kind::NodesDiffer, &difference.why, &difference.remedy).subject =
            Some(difference.part.clone());
    }
    let versions: BTreeSet<_> =
        list.nodes.iter().filter(|node| node.phase != "dead").map(|node| &node.version).collect();
    if versions.len() > 1 {
        let cause = format!("nodes run the versions {}", join_list(versions));
        let remedy = "finish the rolling restart; nodes before 0.7.0 can't confirm that a drain is safe";
        problems.add(Kind::NodesDiffer, cause, remedy).subject = Some("version".to_owned());
    }
}

/// A drained node that the seeds still name was meant to return. Its clients fail, and no other node sees them.
fn check_drained_seeds(admin: &Admin, list: &NodeList, problems: &mut Problems) {
    for node in list.nodes.iter().filter(|node| node.left) {
        let is_seed = list.seeds.iter().any(|seed| seed.address.as_ref() == Some(&node.peer));
        let is_replaced = list.nodes.iter().any(|other| other.peer == node.peer && !other.left);
        let is_forgotten = node.name.parse().is_ok_and(|name| admin.states.network().is_forgotten(&name));
        if is_seed && !is_replaced && !is_forgotten {
            problems.add(
                Kind::SeedUnusable,
                "this seed has stopped after a drain and has not returned, so clients that use only this node fail",
                "start the node, whose log says why if it can't; run `ringway forget NAME` if it is gone for good",
            ).nodes = vec![node.name.clone()];
        }
    }
}

/// After a restart of the whole cluster, only a seed may tell of a node that has not returned.
pub(crate) fn has_missing_seeds(admin: &Admin) -> bool {
    admin.states.network().seeds() == ringway_state::Seeds::Missing
}

/// Reports the nodes whose lists are unknown, since they may have any problem.
pub(super) fn of_unreachable(admin: &Admin, unreachable: &BTreeSet<NodeName>) -> Problems {
    let (mut problems, dead) = (Problems::default(), admin.states.missed_nodes());
    for info in admin.cluster.topology().view.nodes() {
        if unreachable.contains(&info.name) && !dead.contains(&info.name) && GetStatus::SINCE.is_on(info) {
            add_silent(info.name.as_str(), &mut problems);
        }
    }
    problems
}

fn add_silent(name: &str, problems: &mut Problems) {
    let remedy = format!("check the node's process, machine and network; {ONE_AT_A_TIME}");
    problems.add(Kind::NodeSilent, "the node does not answer, so calls that need it wait", remedy).nodes =
        vec![name.to_owned()];
}
