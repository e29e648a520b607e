//! The problems of this node's membership, and of the peers that can't report their own.

use super::problem::{Kind, Problems};
use super::survival::relayed_peers;
use crate::Admin;
use crate::health::{self, advise_forgetting};
use proto::id::NodeName;
use proto::wire::{NodeInfo, Phase};
use ringway_admin_api::{NodeList, Problem};
use ringway_config::{closed_seed_remedy, on_all_interfaces};
use ringway_decisions::seeds::SeedProbe;
use ringway_gateway::failures::FailureReason;
use ringway_text::join_list;
use std::collections::BTreeSet;

const ONE_AT_A_TIME: &str = "restart no other node meanwhile";

/// A node's problems, each with the other problems that it causes at that node.
const EFFECTS: [(Kind, &[Kind]); 7] = [
    // The node's report has not passed the link.
    (Kind::LinkStalled, &[Kind::NodeSilent]),
    (Kind::NodeParked, &[Kind::PortUnreachable]),
    (Kind::NodeSilent, &[Kind::PortUnreachable]),
    (Kind::NodeOverloaded, &[Kind::PortUnreachable]),
    (Kind::NodeDraining, &[Kind::PortUnreachable]),
    // Peers give a node up at different times.
    (Kind::NodeDead, &[Kind::PortUnreachable, Kind::NodeSilent]),
    // A node that runs again, but can't join.
    (Kind::NodeUnready, &[Kind::NodeDead]),
];

/// Returns whether `effect` is only how peers or users see a node's problem, `cause`.
pub(super) fn explains(cause: &Problem, effect: &Problem) -> bool {
    if let Some(failures) = &effect.failures {
        // These requests fail at whichever node they have entered.
        let lacks_owner = failures.reason == FailureReason::OwnerUnreachable.word();
        return lacks_owner
            && [Kind::NodeParked, Kind::NodeSilent, Kind::LinkStalled].iter().any(|kind| kind.is(cause));
    }

    let is_effect =
        EFFECTS.iter().any(|(kind, effects)| kind.is(cause) && effects.iter().any(|it| it.is(effect)));
    // The node leaves that route's servers to its peers, so no user fails.
    let is_left_to_peers =
        Kind::NodeUnready.is(cause) && Kind::RouteDown.is(effect) && cause.subject == effect.subject;
    (is_effect || is_left_to_peers) && effect.nodes.iter().all(|node| cause.nodes.contains(node))
}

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
                "set `listen = \"{}\"` and restart, or send a request through the local proxy",
                on_all_interfaces(me.listen)
            ),
        );
    }
}

pub(super) fn check(admin: &Admin, list: &NodeList, problems: &mut Problems) {
    check_own_node(admin, problems);
    check_links(admin, problems);

    let mut dead = dead_nodes(admin);
    dead.retain(|name| !admin.cluster.join_status().borrow().is_running(name));
    check_returning_nodes(admin, list, problems);
    check_absent_nodes(admin, list, &dead, problems);
    if admin.cluster.phase() == Phase::Active {
        check_seeds(list, dead.is_empty() && has_missing_seeds(admin), problems);
    }
    check_drained_seeds(admin, list, problems);
    check_differences(list, problems);
}

/// Returns the absent nodes that still count: those with a seat, and those that had one before a restart.
fn dead_nodes(admin: &Admin) -> Vec<NodeName> {
    let names = admin.cluster.absent_members().into_iter().chain(admin.states.missed_nodes());
    BTreeSet::from_iter(names).into_iter().collect()
}

/// A node that has started again is no longer dead, but can report itself only once it is in the view.
fn check_returning_nodes(admin: &Admin, list: &NodeList, problems: &mut Problems) {
    let is_in_view =
        |name: &NodeName| list.nodes.iter().any(|it| it.name == name.as_str() && it.phase != "dead");
    for name in dead_nodes(admin) {
        if admin.cluster.join_status().borrow().is_running(&name) && !is_in_view(&name) {
            let remedy = format!("if this lasts, see that node's log; {ONE_AT_A_TIME}");
            problems.add(Kind::NodeUnready, "the node runs again, but has not joined yet", remedy).nodes =
                vec![name.to_string()];
        }
    }
}

fn check_own_node(admin: &Admin, problems: &mut Problems) {
    let unproven = admin.commands.unproven_routes();
    match (health::explain_unready(admin), admin.cluster.phase()) {
        (Some(_), Phase::Draining | Phase::Dead) => {
            let remedy = format!("wait until the node has exited; {ONE_AT_A_TIME}");
            problems.add(Kind::NodeDraining, "the node is handing over its sessions", remedy);
        }
        // A node that has just started, or has new witnesses, needs a round trip for its lease.
        (_, Phase::Active) if !admin.cluster.is_leased() && !admin.cluster.is_parked() => {
            let cause = "the node waits for the other nodes to confirm its lease";
            problems.add(Kind::NodeUnready, cause, format!("wait a moment; {ONE_AT_A_TIME}"));
        }
        (_, phase)
            if (phase == Phase::Active && !admin.cluster.is_leased()) || admin.cluster.awaits_admission() =>
        {
            let mut remedy = "bring back the other nodes, or repair the network between them".to_owned();
            let awaited = awaited_nodes(admin);
            if !awaited.is_empty() {
                remedy = format!("{remedy}; {}", advise_forgetting(&awaited));
            }
            problems.add(Kind::NodeParked, health::explain_parked(admin, |_| String::new()), remedy);
        }
        (None, _) => {}
        (Some(_), Phase::Active) if !unproven.is_empty() => {
            for (route, why) in unproven {
                let remedy = format!("if this lasts, repair the command at this node; {ONE_AT_A_TIME}");
                problems.add(Kind::NodeUnready, why, remedy).subject = Some(route);
            }
        }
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
}

/// Returns the nodes for which this node is parked. That problem names them, so they get none of their own.
fn awaited_nodes(admin: &Admin) -> Vec<String> {
    let is_waiting = admin.cluster.phase() == Phase::Active || admin.cluster.awaits_admission();
    if is_waiting { admin.cluster.missing_nodes() } else { Vec::new() }
}

fn check_links(admin: &Admin, problems: &mut Problems) {
    for peer in relayed_peers(admin) {
        let mut pair = [admin.cluster.name().as_str(), peer.name.as_str()];
        pair.sort_unstable();
        let cause = format!("{} reach each other only through another node", pair.join(" and "));
        problems.add(
            Kind::LinkRelayed,
            cause,
            "let UDP and TCP pass between their peer ports, in both directions",
        );
    }
}

fn check_absent_nodes(admin: &Admin, list: &NodeList, dead: &[NodeName], problems: &mut Problems) {
    let awaited = awaited_nodes(admin);
    let mut names = Vec::from_iter(dead.iter().map(NodeName::to_string));
    names.retain(|name| !awaited.contains(name));
    if !names.is_empty() {
        let cause = "the node has stopped or is cut off, and no drain of it is known";
        let remedy = remedy_for_dead(admin, &names);
        problems.add(Kind::NodeDead, cause, remedy).nodes = names;
    }

    for node in list.nodes.iter().filter(|node| node.silent && !awaited.contains(&node.name)) {
        if !dead.iter().any(|name| name.as_str() == node.name) {
            add_silent(&node.name, problems);
        }
    }
}

fn remedy_for_dead(admin: &Admin, names: &[String]) -> String {
    let remedy = format!("start or replace the node; {}; {ONE_AT_A_TIME}", advise_forgetting(names));
    let may_run =
        |info: &&NodeInfo| names.contains(&info.name.to_string()) && !admin.cluster.is_gone(info.node);
    let ports = join_list(admin.cluster.topology().view.nodes().iter().filter(may_run).map(|info| info.peer));
    if ports.is_empty() {
        return remedy;
    }
    format!("if the node runs, let UDP and TCP pass to its peer port {ports}; or else {remedy}")
}

/// `awaits_seeds` is whether states wait for the seeds at which no node has answered.
fn check_seeds(list: &NodeList, awaits_seeds: bool, problems: &mut Problems) {
    for seed in &list.seeds {
        // The seed of a known node fails for that node's own reason.
        if list.nodes.iter().any(|node| Some(&node.peer) == seed.address.as_ref()) {
            continue;
        }

        if let Some(problem) = &seed.problem {
            problems.add(
                Kind::SeedUnusable,
                problem,
                "correct this, or the nodes may form separate clusters",
            );
        } else if awaits_seeds && seed.found != SeedProbe::Joined.as_str() {
            let remedy = match seed.address.as_ref().and_then(|address| address.parse().ok()) {
                Some(address) if seed.found == SeedProbe::Refused.as_str() => closed_seed_remedy(address),
                _ => "wait until that node has joined".to_owned(),
            };
            problems.add(
                Kind::SeedUnusable,
                format!("no node of this cluster answers at the seed {}", seed.seed),
                format!("{remedy}; if it is gone for good, remove the seed and restart, or give its name to `ringway forget`"),
            );
        }
    }
}

fn check_differences(list: &NodeList, problems: &mut Problems) {
    for difference in &list.differences {
        problems.add(Kind::NodesDiffer, &difference.why, &difference.remedy).subject =
            Some(difference.part.clone());
    }
    let versions: BTreeSet<_> =
        list.nodes.iter().filter(|node| node.phase != "dead").map(|node| &node.version).collect();
    if versions.len() > 1 {
        let cause = format!("nodes run the versions {}", join_list(versions));
        let remedy = "finish the rolling restart";
        problems.add(Kind::NodesDiffer, cause, remedy).subject = Some("version".to_owned());
    }
}

/// A drained node that the seeds still name was meant to return. Its clients fail, and no other node sees them.
fn check_drained_seeds(admin: &Admin, list: &NodeList, problems: &mut Problems) {
    let mut names = Vec::new();
    for node in list.nodes.iter().filter(|node| node.left) {
        let is_seed = list.seeds.iter().any(|seed| seed.address.as_ref() == Some(&node.peer));
        let is_replaced = list.nodes.iter().any(|other| other.peer == node.peer && !other.left);
        let is_forgotten = node.name.parse().is_ok_and(|name| admin.states.network().is_forgotten(&name));
        if is_seed && !is_replaced && !is_forgotten {
            names.push(node.name.clone());
        }
    }
    if !names.is_empty() {
        let cause = "this seed has stopped after a drain and has not returned, so clients that use only this node fail";
        let remedy = format!("start the node, whose log says why if it can't; {}", advise_forgetting(&names));
        problems.add(Kind::SeedUnusable, cause, remedy).nodes = names;
    }
}

/// After a restart of the whole cluster, only a seed may tell of a node that has not returned.
pub(crate) fn has_missing_seeds(admin: &Admin) -> bool {
    admin.states.network().seeds() == ringway_state::Seeds::Missing
}

/// Reports the nodes whose lists are unknown, since they may have any problem.
pub(super) fn of_unreachable(admin: &Admin, unreachable: &BTreeSet<NodeName>) -> Problems {
    let (mut problems, dead) = (Problems::default(), dead_nodes(admin));
    let awaited = awaited_nodes(admin);
    for info in admin.cluster.topology().view.nodes() {
        let is_reported = dead.contains(&info.name) || awaited.contains(&info.name.to_string());
        let is_forgotten = admin.cluster.forgotten().contains(info.node.tag);
        let is_stranger = admin.cluster.is_stranger(info);
        if unreachable.contains(&info.name) && !is_reported && !is_forgotten && !is_stranger {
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
