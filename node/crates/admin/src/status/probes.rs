//! The checks that connect to other nodes' ports.

use super::links::LinkProbes;
use super::problem::{Kind, Problems};
use crate::Admin;
use crate::timers::PROBE_TIMEOUT;
use futures_util::future::join_all;
use proto::wire::{NodeInfo, Phase};
use ringway_upstream::is_local_resource_error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

const PROBED_PEERS: usize = 2;

#[derive(Default)]
pub struct StatusProbes {
    /// A network policy may keep all nodes from each other's client ports, so a failure alone proves nothing.
    has_reached_a_port: AtomicBool,
    /// Locked while the [host's files](super::host_files) are read, so that a hanging mount holds only one thread.
    pub(super) reading_files: Arc<Mutex<()>>,
    /// When the last probes of the replicas have ended. Locked while they run.
    pub(crate) replicas_probed_at: Arc<Mutex<Option<Instant>>>,
    pub(super) links: LinkProbes,
}

impl StatusProbes {
    /// Connects to the next nodes of the view. No node sees the clients that a firewall drops.
    pub(super) async fn check_client_ports(&self, admin: &Admin) -> Problems {
        let topology = admin.cluster.topology();
        let mut peers = Vec::from_iter(topology.view.active());
        let own_index = peers.iter().position(|info| info.node == admin.cluster.me()).unwrap_or(0);
        peers.rotate_left(own_index);
        let is_probed = |info: &&NodeInfo| {
            let has_link = !admin.cluster.is_silent(info.node) && !admin.links.is_relayed(info);
            // A parked node closes its port itself.
            let is_serving =
                info.node != admin.cluster.me() && !admin.cluster.has_announced_parking(info.node);
            has_link && is_serving && !info.listen.ip().is_loopback()
        };
        let peers = Vec::from_iter(peers.into_iter().filter(is_probed).take(PROBED_PEERS));

        let results = join_all(peers.iter().map(|info| connect(info))).await;
        if results.iter().any(Result::is_ok) {
            self.has_reached_a_port.store(true, Relaxed);
        }
        let mut problems = Problems::default();
        for (info, result) in peers.iter().zip(results) {
            if self.has_reached_a_port.load(Relaxed)
                && let Err(error) = result
                && !is_local_resource_error(&error)
            {
                let cause = format!("a peer can't connect to the client port {}: {error}", info.listen);
                problems.add(Kind::PortUnreachable, cause, "open that port in the firewalls").nodes =
                    vec![info.name.to_string()];
            }
        }
        problems
    }
}

/// Returns the problem of a node that can't open a file or a socket. All of its other checks then fail for that reason.
pub(super) fn check_descriptors() -> Option<Problems> {
    let error = std::io::pipe().err()?;
    let mut problems = Problems::default();
    problems.add(
        Kind::NodeOverloaded,
        format!("the node can't open connections or files: {error}"),
        "raise the node's limit on open files, with `ulimit -Hn` or systemd's LimitNOFILE, and restart the node",
    );
    Some(problems)
}

/// Finds departed nodes that run again, but can't join. Such a node is in no view, and so can't report itself.
pub(super) async fn check_departed_nodes(admin: &Admin) -> Problems {
    let mut problems = Problems::default();
    let Some(refused) = admin.links.last_unauthenticated() else { return problems };
    let topology = admin.cluster.topology();
    let departed = topology.view.nodes().iter().filter(|info| info.phase == Phase::Dead);
    let suspects = Vec::from_iter(departed.filter(|info| info.peer.ip() == refused.ip().to_canonical()));
    let results = join_all(
        suspects.iter().map(|info| timeout(PROBE_TIMEOUT, admin.links.finds_other_cluster_at(info))),
    )
    .await;
    for (info, _) in suspects.iter().zip(results).filter(|(_, it)| *it == Ok(true)) {
        let cause = format!("a node runs at {} again, but has another secret or cluster name", info.peer);
        let remedy = "give that node the others' cluster and secret_file, and restart it; restart no other node meanwhile";
        problems.add(Kind::NodeUnready, cause, remedy).nodes = vec![info.name.to_string()];
    }
    problems
}

async fn connect(peer: &NodeInfo) -> std::io::Result<()> {
    timeout(PROBE_TIMEOUT, TcpStream::connect(peer.listen)).await?.map(drop)
}
