//! Ensures that live nodes have unique names. A process that starts under a name in use exits before it is announced,
//! because the running node would exit on seeing a newer process with its name.
//!
//! Duplicates can only arise if neither node could know of the other, such as in separately started parts of a cluster.
//! Then the node that started first exits.

use super::effects::EffectRunner;
use crate::timers::{
    GOSSIP_POLL, HEARTBEAT_TIMEOUT, INCARNATION_TIMEOUT, LATER_RESPONSE_TIMEOUT, NAMESAKE_ALIVE_AFTER,
    NAMESAKE_WAIT, QUERY_WAVE_PAUSE,
};
use proto::id::{Incarnation, NodeName};
use proto::protocol::is_large_cluster;
use proto::wire::{NodeInfo, Phase};
use ringway_cluster::Cluster;
use ringway_cluster::timers::OPTIONAL_QUERY_TIMEOUT;
use ringway_gossip::Gossip;
use ringway_gossip::nodes::Census;
use ringway_peer::PeerProbeResult;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The number of peers that a joining node asks first.
const FIRST_QUERIES_MAX: usize = 3;

/// Error: another process has this node's name. Restarting would not help.
#[derive(Debug, derive_more::Display)]
pub struct NameTaken(pub String);

impl std::error::Error for NameTaken {}

impl NameTaken {
    fn new(name: &NodeName, other: &NodeInfo) -> Self {
        let (other, addr) = (&other.name, other.peer);
        Self(if name == other {
            format!(
                "another node named {name} runs at {addr}: names must be unique in a cluster, give this one \
                 another name"
            )
        } else {
            format!(
                "the name {name} collides with that of node {other} at {addr} (same tag): rename this node"
            )
        })
    }
}

/// Checks that this node's name is free, and stays so.
pub struct NameCheck {
    pub gossip: Arc<Gossip>,
    pub runner: Arc<EffectRunner>,
    /// This node's address. Earlier processes at this address have exited, unless the address is a proxy's.
    pub own_addr: SocketAddr,
}

impl NameCheck {
    fn cluster(&self) -> &Cluster {
        &self.runner.cluster
    }

    /// Waits until this node may be announced under its name. Returns immediately if it starts alone.
    ///
    /// # Errors
    /// [`NameTaken`]
    pub(crate) async fn claim(self: &Arc<Self>) -> anyhow::Result<()> {
        self.runner.endpoint.turns.wait_for_address().await;
        let mut phases = self.cluster().watch_phase();
        let contact = async {
            while self.runner.endpoint.is_behind_proxy() && !self.has_own_address().await {
                tokio::time::sleep(GOSSIP_POLL).await;
            }
            self.wait_for_peers().await
        };
        let others = tokio::select! {
            others = contact => others,
            _ = phases.wait_for(|phase| *phase != Phase::Joining) => return Ok(()),
        };
        let name = self.cluster().name();
        let known = match self.query_known_incarnation(others).await {
            Some(Incarnation(0)) => return Ok(()),
            Some(known) => known,
            // Busy peers may not answer in time. Gossip then tells whether the name is in use.
            None if self.gossip.nodes_named(name).await.is_empty() => return Ok(()),
            None => Incarnation(0),
        };

        let began = Instant::now();
        let mut is_logged = false;
        loop {
            let namesakes = self.gossip.nodes_named(name).await;
            if namesakes.is_empty() && began.elapsed() < NAMESAKE_WAIT {
                tokio::time::sleep(GOSSIP_POLL).await;
                continue;
            }

            let latest = namesakes.iter().map(|(info, _)| info.node.inc).max();
            match self.find_alive(namesakes).await {
                None => {
                    return self.raise_incarnation(known.max(latest.unwrap_or(known))).await;
                }
                // The other process is leaving, and this node replaces it.
                Some(other)
                    if other.name == *name && matches!(other.phase, Phase::Draining | Phase::Dead) =>
                {
                    if !is_logged {
                        tracing::info!(%name, at = %other.peer, "a node with this name is leaving; waiting for it to exit");
                        is_logged = true;
                    }
                    tokio::time::sleep(GOSSIP_POLL).await;
                }
                Some(other) => return Err(NameTaken::new(name, &other).into()),
            }
        }
    }

    /// Checks that no other node has this node's name. Returns whether this node has switched to a new incarnation,
    /// which makes the census stale.
    ///
    /// # Errors
    /// [`NameTaken`]
    pub(crate) async fn recheck(self: &Arc<Self>, census: &Census) -> anyhow::Result<bool> {
        let name = self.cluster().name();
        let me = self.cluster().me();
        let has_same_tag = |info: &&NodeInfo| info.node.tag == me.tag && info.name != *name;
        let older = |info: &&NodeInfo| info.phase != Phase::Dead && info.node.inc < me.inc;
        if let Some(other) = census.iter().map(|(info, _)| info).filter(has_same_tag).find(older) {
            return Err(NameTaken::new(name, other).into());
        }

        // The census shows an ended process only after some seconds, so gossip is queried directly: while peers
        // remember a later incarnation, they all treat this node as dead.
        let mut later = self.gossip.nodes_named(name).await;
        later.retain(|(info, _)| info.name == *name && info.node.inc >= me.inc);
        let Some(latest) = later.iter().map(|(info, _)| info.node.inc).max() else { return Ok(false) };
        if let Some(other) = self.find_alive(later).await {
            return Err(NameTaken::new(name, &other).into());
        }
        tracing::warn!(%name, "the clock was set back: the cluster knows a later incarnation of this node; switching to a higher one");
        self.raise_incarnation(latest).await?;
        Ok(true)
    }

    /// Returns whether no earlier process uses this node's address on a proxy.
    ///
    /// Peers ignore this process while they have a tunnel to an earlier one, which then seems silent too. A silence
    /// therefore counts only if a peer answers both before and after it.
    async fn has_own_address(&self) -> bool {
        let others = self.wait_for_peers().await;
        match self.query_known_incarnation(others.clone()).await {
            None => return false,
            Some(Incarnation(0)) => return true,
            Some(_) => {}
        }

        let namesakes = self.gossip.nodes_named(self.cluster().name()).await;
        match namesakes.iter().max_by_key(|(info, _)| info.node) {
            Some((info, _)) if info.peer != self.own_addr || info.phase == Phase::Dead => return true,
            Some((info, beats)) => self.wait_for_silence(info, *beats).await,
            None => tokio::time::sleep(HEARTBEAT_TIMEOUT).await,
        }
        self.query_known_incarnation(others).await.is_some()
    }

    /// Waits until gossip knows other nodes, and returns their addresses.
    async fn wait_for_peers(&self) -> Vec<SocketAddr> {
        loop {
            let others = self.gossip.present_addresses();
            if !others.is_empty() {
                return others;
            }
            tokio::time::sleep(GOSSIP_POLL).await;
        }
    }

    /// Queries peers for the latest incarnation that they know under this node's name. `None` if no peer answers.
    async fn query_known_incarnation(&self, mut others: Vec<SocketAddr>) -> Option<Incarnation> {
        // Any peer can answer, so others are asked only if the first ones are slow or gone.
        fastrand::shuffle(&mut others);
        let first_len = if is_large_cluster(others.len()) { 1 } else { FIRST_QUERIES_MAX };
        // A peer that has sent gossip to this node is alive, and so suffices as the fallback.
        let is_alive = |addr: &SocketAddr| self.runner.peers.gossips_in_datagrams(*addr);
        if let Some(alive) = others.iter().position(is_alive)
            && others.len() > first_len
        {
            others.swap(first_len, alive.max(first_len));
            others.truncate(first_len + 1);
        }

        let mut queries = JoinSet::new();
        for (index, addr) in others.into_iter().enumerate() {
            let endpoint = self.runner.endpoint.clone();
            let delay = QUERY_WAVE_PAUSE * u32::from(index >= first_len);
            queries.spawn(async move {
                tokio::time::sleep(delay).await;
                endpoint.known_incarnation(addr).await
            });
        }

        let mut latest = None;
        let mut until = Instant::now() + OPTIONAL_QUERY_TIMEOUT;
        while let Ok(Some(response)) = tokio::time::timeout_at(until, queries.join_next()).await {
            if let Ok(Some(known)) = response {
                latest = latest.max(Some(known));
                until = until.min(Instant::now() + LATER_RESPONSE_TIMEOUT);
            }
        }
        latest.map(Incarnation)
    }

    /// Makes this node's incarnation higher than the remembered one.
    async fn raise_incarnation(&self, remembered: Incarnation) -> anyhow::Result<()> {
        let began = Instant::now();
        while self.cluster().me().inc <= remembered {
            // This incarnation's witnesses may not respond. After a restart the node has no witnesses, so it needs no
            // verdict.
            anyhow::ensure!(
                began.elapsed() < INCARNATION_TIMEOUT,
                "the clock was set back: the cluster knows a later incarnation of {}: start it again",
                self.cluster().name()
            );
            self.runner.execute(self.cluster().raise_incarnation(remembered));
            tokio::time::sleep(GOSSIP_POLL).await;
        }
        self.gossip.announce_incarnation(self.cluster().me().inc).await;
        Ok(())
    }

    /// Returns one of the processes that is alive, if any.
    async fn find_alive(self: &Arc<Self>, mut namesakes: Vec<(NodeInfo, u64)>) -> Option<NodeInfo> {
        // Of several processes at one address, only the latest can be alive.
        namesakes.sort_by_key(|(info, _)| info.node);
        let latest: BTreeMap<_, _> = namesakes.into_iter().map(|entry| (entry.0.peer, entry)).collect();
        let mut queries = JoinSet::new();
        for (info, beats) in latest.into_values().filter(|(info, _)| info.peer != self.own_addr) {
            let check = self.clone();
            queries.spawn(async move { check.is_alive(&info, beats).await.then_some(info) });
        }

        while let Some(response) = queries.join_next().await {
            if let Ok(Some(alive)) = response {
                return Some(alive);
            }
        }
        None
    }

    async fn is_alive(&self, namesake: &NodeInfo, beats: u64) -> bool {
        let me = self.cluster().me();
        let response = async {
            match self.runner.peers.probe(namesake.peer).await {
                PeerProbeResult::Node(node) => node.tag == me.tag && node != me,
                // A proxy refuses while it restarts.
                PeerProbeResult::Refused if self.runner.endpoint.is_behind_proxy() => {
                    std::future::pending().await
                }
                // The address is unused, or used by another cluster.
                PeerProbeResult::Refused | PeerProbeResult::OtherCluster => false,
                PeerProbeResult::Silent | PeerProbeResult::NotRingway | PeerProbeResult::OtherVersion(_) => {
                    std::future::pending().await
                }
            }
        };
        tokio::select! {
            is_alive = response => is_alive,
            () = self.wait_for_silence(namesake, beats) => false,
            () = tokio::time::sleep(NAMESAKE_ALIVE_AFTER) => true,
        }
    }

    /// Waits until the process has had no new heartbeat for [`HEARTBEAT_TIMEOUT`].
    async fn wait_for_silence(&self, namesake: &NodeInfo, mut beats: u64) {
        let mut since = Instant::now();
        while since.elapsed() < HEARTBEAT_TIMEOUT {
            tokio::time::sleep(GOSSIP_POLL).await;
            let latest = self.gossip.nodes_named(&namesake.name).await.into_iter();
            let latest = latest.filter(|(info, _)| info.peer == namesake.peer).map(|(_, beats)| beats).max();
            if latest.is_some_and(|latest| latest > beats) {
                beats = latest.unwrap_or(beats);
                since = Instant::now();
            }
        }
    }
}
