//! `GET /v1/members` and `GET /v1/ring`: the nodes of the cluster, and each one's share of the ring.

use super::query::has_flag;
use super::{Admin, zones};
use crate::config_drift::Comparison;
use proto::id::NodeName;
use proto::protocol::POINTS_PER_NODE;
use proto::wire::{NodeInfo, Phase, WIRE_VERSION};
use ringway_admin_api::{Difference, ListedNode, NodeList, Seed};
use ringway_cluster::{Cluster, Topology};
use ringway_state::handover::count_unconfirmed;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;

pub(super) fn node_list(admin: &Admin) -> NodeList {
    let comparison = admin.comparison.borrow().clone();
    let cluster = &admin.cluster;
    let topology = cluster.topology();
    let is_parked = |info: &NodeInfo| {
        // Joining and draining nodes are expected to lack a lease, so only an active node counts as parked.
        info.phase == Phase::Active
            && if info.name == *cluster.name() {
                cluster.is_parked()
            } else {
                cluster.has_announced_parking(info.node)
            }
    };

    let is_silent = |info: &NodeInfo| {
        info.phase != Phase::Dead && info.name != *cluster.name() && cluster.is_silent(info.node)
    };
    let exposed = topology.view.nodes().iter().find(|info| cluster.has_lost_witness_in_drain(info.node));
    let nodes = topology.view.nodes().iter().enumerate().map(|(index, info)| {
        let is_self = info.node == cluster.me();
        let is_leaving = is_self && info.phase == Phase::Draining;
        let differs = comparison.differing_parts(&info.name);
        ListedNode {
            name: info.name.to_string(),
            incarnation: info.node.inc.0,
            phase: info.phase.to_string(),
            left: info.phase == Phase::Dead && cluster.has_departed(info.node),
            parked: is_parked(info),
            silent: is_silent(info),
            zone: info.zone.as_ref().map(ToString::to_string),
            listen: info.listen.to_string(),
            peer: info.peer.to_string(),
            admin: info.admin.to_string(),
            dashboard: dashboard_url(info),
            sessions: session_count(cluster, &topology, index),
            version: info.version.clone(),
            wire: WIRE_VERSION,
            differs: differs.map(|parts| parts.iter().map(ToString::to_string).collect()),
            transport: (!is_self).then(|| admin.links.transport(info)).map(str::to_owned),
            is_self,
            kept: is_leaving.then(|| count_unconfirmed(&admin.states) as u64),
        }
    });

    NodeList {
        view: topology.view.fingerprint().to_string(),
        nodes: nodes.collect(),
        waits_for: cluster.missing_nodes(),
        wire: WIRE_VERSION,
        cluster: admin.links.cluster_name().as_str().to_owned(),
        differences: differences(&comparison),
        seeds: seeds(cluster),
        zone_loss: zones::survival(&topology.view, exposed, cluster.electorate().as_ref(), |info| {
            !is_parked(info) && !is_silent(info)
        }),
    }
}

/// Returns the nodes that have drained or died, and may return with their disks.
pub(super) fn stopped_nodes(admin: &Admin) -> Vec<NodeName> {
    let topology = admin.cluster.topology();
    let may_return =
        |info: &&NodeInfo| info.phase == Phase::Dead && !admin.cluster.forgotten().contains(info.node.tag);
    topology.view.nodes().iter().filter(may_return).map(|info| info.name.clone()).collect()
}

fn dashboard_url(&NodeInfo { mut admin, peer, .. }: &NodeInfo) -> Option<String> {
    if admin.ip().is_unspecified() {
        admin.set_ip(peer.ip());
    }
    (!admin.ip().is_loopback() || peer.ip().is_loopback()).then(|| format!("http://{admin}/"))
}

fn differences(comparison: &Comparison) -> Vec<Difference> {
    let names = |group: &Vec<_>| group.iter().map(ToString::to_string).collect();
    let differences = comparison.lasting_differences().map(|difference| Difference {
        part: difference.part.to_owned(),
        groups: difference.groups.iter().map(names).collect(),
        age_s: difference.age.as_secs(),
        why: difference.to_string(),
        remedy: difference.remedy().to_owned(),
    });
    differences.collect()
}

/// Returns how many sessions the node at `index` of the view owns. Other nodes' counts come from gossip.
fn session_count(cluster: &Cluster, topology: &Topology, index: usize) -> u32 {
    if topology.view.nodes()[index].node == cluster.me() {
        cluster.sessions().load(Ordering::Relaxed)
    } else {
        topology.session_count(index)
    }
}

fn seeds(cluster: &Cluster) -> Vec<Seed> {
    let join_status = cluster.join_status().borrow().clone();
    let seeds = join_status.seeds.iter().map(|seed| Seed {
        seed: seed.seed.clone(),
        address: seed.address.map(|address| address.to_string()),
        found: seed.probe.as_str().to_owned(),
        problem: seed.problem.clone(),
    });
    seeds.collect()
}

/// Returns each node's share of the ring and its sessions. `arcs=1` adds the arcs as fractions of the circle, for
/// drawing: about 9 KB per node (128 points of 70 bytes).
pub(super) fn ring_json(admin: &Admin, query: &str) -> Value {
    let topology = admin.cluster.topology();
    let nodes = topology.ring.shares().into_iter().filter_map(|(node, share)| {
        let index = topology.view.index_of(node)?;
        let info = &topology.view.nodes()[index];
        let sessions = session_count(&admin.cluster, &topology, index);
        Some(json!({ "name": info.name, "phase": info.phase, "share": share, "sessions": sessions }))
    });

    let mut ring = json!({
        "view": topology.view.fingerprint().to_string(),
        "points_per_node": POINTS_PER_NODE,
        "nodes": nodes.collect::<Vec<_>>(),
    });
    if has_flag(query, "arcs") {
        let arcs = topology.ring.arcs().into_iter().filter_map(|arc| {
            let info = topology.view.get(arc.owner)?;
            Some(json!({ "from": arc.from, "to": arc.to, "owner": info.name }))
        });
        ring["arcs"] = arcs.collect();
    }
    ring
}
