//! Synchronizes the cluster-wide list of nodes that operators have declared permanently gone, and keeps it across restarts.

use super::effects::EffectRunner;
use crate::timers::FORGOTTEN_POLL;
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_cluster::Cluster;
use ringway_cluster::forgotten::Declarations;
use ringway_config::Config;
use ringway_runtime::periodic;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The list in `state_dir`. A node without saved state has one too.
#[derive(Clone, Debug)]
pub struct ForgottenFile {
    path: PathBuf,
    nodes: Vec<ForgottenNode>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ForgottenNode {
    last: NodeRef,
    /// A restarted node does not wait for a seed at this address.
    address: Option<SocketAddr>,
}

impl ForgottenFile {
    /// Without a readable file, the node waits for the forgotten nodes again, and names them.
    pub fn load(config: &Config, cluster: &Cluster) -> Self {
        let path =
            config.state_folders.parent.join(format!("forgotten-{}-{}.json", config.cluster, config.name));
        let stored = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let nodes: Vec<ForgottenNode> = stored.unwrap_or_default();
        cluster.forgotten().restore(nodes.iter().map(|node| node.last).collect());
        Self { path, nodes }
    }

    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.nodes.iter().filter_map(|node| node.address).collect()
    }
}

/// Announces the declarations made through this node, and applies and stores those of all nodes.
pub async fn sync(runner: Arc<EffectRunner>, file: ForgottenFile) -> anyhow::Result<()> {
    let cluster = &runner.cluster;
    // A disk that hangs must not delay a declaration.
    let (listed, changes) = watch::channel(file.nodes);
    ringway_runtime::spawn(store(cluster.clone(), file.path, changes));

    let mut own = cluster.forgotten().watch_local_declarations();
    loop {
        let forgotten = own.borrow_and_update().clone();
        if !forgotten.is_empty() {
            cluster.announce(&Declarations(forgotten));
        }
        let mut all = Vec::new();
        for (_, Declarations(nodes)) in cluster.announced() {
            all.extend(nodes);
        }
        all.sort_unstable();
        all.dedup();
        if !all.is_empty() || !cluster.forgotten().is_empty() {
            runner.execute(cluster.forget(&all));
            listed.send_if_modified(|nodes| update(nodes, cluster));
        }
        let _ = periodic::timeout(FORGOTTEN_POLL, own.changed()).await;
    }
}

/// Brings the list up to date, and returns whether it has changed.
fn update(nodes: &mut Vec<ForgottenNode>, cluster: &Cluster) -> bool {
    let view = &cluster.topology().view;
    let is_vacant = |address: &SocketAddr| {
        let mut at_address = view.nodes().iter().filter(|info| info.peer == *address);
        at_address.all(|info| info.phase == Phase::Dead || cluster.forgotten().contains(info.node.tag))
    };
    let mut updated = Vec::new();
    let mut has_new_node = false;
    for last in cluster.forgotten().list() {
        let known = nodes.iter().find(|node| node.last == last);
        has_new_node |= known.is_none();
        let address = view.by_tag(last.tag).map(|info| info.peer).or_else(|| known?.address);
        updated.push(ForgottenNode { last, address: address.filter(is_vacant) });
    }

    // A node that this process has never seen stands for a missing seed, once every such seed has its node.
    let missing = Vec::from_iter(cluster.join_status().borrow().missing().map(|seed| seed.address));
    let unplaced = Vec::from_iter(updated.iter_mut().filter(|node| node.address.is_none()));
    if has_new_node && missing.len() <= unplaced.len() {
        for (node, address) in unplaced.into_iter().zip(missing) {
            node.address = address;
        }
    }

    let has_changed = *nodes != updated;
    *nodes = updated;
    has_changed
}

async fn store(cluster: Arc<Cluster>, path: PathBuf, mut changes: watch::Receiver<Vec<ForgottenNode>>) {
    while changes.changed().await.is_ok() {
        let (path, nodes) = (path.clone(), changes.borrow_and_update().clone());
        let declarations = nodes.iter().map(|node| node.last).collect();
        let write = move || ringway_os::replace_file(&path, &serde_json::to_vec(&nodes)?);
        let written = tokio::task::spawn_blocking(write).await.map_err(std::io::Error::other).flatten();
        if let Err(error) = &written {
            tracing::warn!(%error, "can't store the forgotten nodes in state_dir; repeat `ringway forget` after a restart");
        }
        cluster.forgotten().record_write(declarations, written.is_ok());
    }
}
