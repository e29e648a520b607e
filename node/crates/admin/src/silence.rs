//! Finds the nodes that have fallen silent but do not count as dead yet. It only listens to gossip: probing a node
//! would hasten its takeover.

use proto::id::NodeRef;
use ringway_cluster::heartbeats::Heartbeats;
use ringway_gossip::Gossip;
use ringway_lifecycle::timers::GOSSIP_SYNC_INTERVAL;
use ringway_runtime::MutexExt;
use ringway_runtime::periodic;
use std::sync::{Arc, Mutex};
use tokio_util::task::AbortOnDropHandle;

/// 2 s: longer than a lease, and ten rounds of gossip.
const SILENT_POLLS_MAX: u32 = 4;

/// Watches the nodes' heartbeats until dropped.
pub struct SilenceWatch {
    heartbeats: Arc<Mutex<Heartbeats>>,
    _task: AbortOnDropHandle<()>,
}

impl SilenceWatch {
    pub fn start(gossip: Arc<Gossip>) -> Self {
        let heartbeats = Arc::new(Mutex::new(Heartbeats::new(SILENT_POLLS_MAX)));
        let shared = heartbeats.clone();
        let task = ringway_runtime::spawn(async move {
            loop {
                let nodes = gossip.reachability().await;
                shared.locked().poll(nodes.iter().map(|reach| (reach.node, reach.heartbeat)));
                periodic::sleep(GOSSIP_SYNC_INTERVAL).await;
            }
        });
        Self { heartbeats, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn is_silent(&self, node: NodeRef) -> bool {
        self.heartbeats.locked().is_silent(node)
    }
}
