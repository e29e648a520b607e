//! Joins the cluster: checks that this node's name is free, announces the node, and activates it once another node is
//! found or the seed timeout passes.

use super::effects::EffectRunner;
use super::exits;
use super::missed_changes::MissedChanges;
use super::name_check::NameCheck;
use super::outdated_nodes;
use super::past_verdicts;
use super::retired_upstreams::RetiredUpstreams;
use crate::timers::{CONTACT_TIMEOUT, GOSSIP_SYNC_INTERVAL};
use proto::protocol::LEASE;
use proto::wire::{NodeInfo, Phase};
use ringway_accounts::Accounts;
use ringway_cluster::Cluster;
use ringway_gateway::backends::Backends;
use ringway_gossip::Gossip;
use ringway_os::clock;
use ringway_runtime::periodic;
use ringway_state::States;
use ringway_state::cluster_network::HoldsNothing;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// What a starting node knows of its past.
#[derive(Clone, Copy, Debug)]
pub struct PreviousRun {
    pub may_lack_state: bool,
    /// The time since the node last ran, if its disk shows that.
    pub downtime: Option<Duration>,
}

/// Announces `me` to the cluster, then keeps the cluster state and gossip in sync.
///
/// # Errors
/// If another node has this node's name, or gossip has stopped.
pub async fn run_membership(
    name_check: Arc<NameCheck>,
    me: NodeInfo,
    accounts: Arc<Accounts>,
    states: Arc<States>,
) -> anyhow::Result<()> {
    outdated_nodes::claim_name(&name_check).await?;
    let cluster = &name_check.runner.cluster;
    name_check.gossip.announce(&NodeInfo { node: cluster.me(), phase: cluster.phase(), ..me }).await;
    tokio::try_join!(
        follow_gossip(&name_check),
        exits::sync(&name_check.gossip, &name_check.runner),
        exchange_state(&name_check.gossip, cluster, &accounts, &states)
    )?;
    Ok(())
}

/// Applies each census from gossip to the cluster.
async fn follow_gossip(name_check: &Arc<NameCheck>) -> anyhow::Result<()> {
    let runner = &name_check.runner;
    let mut census = name_check.gossip.census();
    loop {
        let nodes = census.borrow_and_update().clone();
        // A census without this node predates its announcement.
        let has_me = nodes.iter().any(|(info, _)| info.name == *runner.cluster.name());
        if has_me && !name_check.recheck(&nodes).await? {
            runner.apply_census(nodes);
        }
        if census.changed().await.is_err() {
            anyhow::bail!("the gossip task has stopped unexpectedly");
        }
    }
}

/// Announces those of this node's values that change without an event, and reads the other nodes'.
async fn exchange_state(
    gossip: &Gossip,
    cluster: &Cluster,
    accounts: &Accounts,
    states: &States,
) -> anyhow::Result<()> {
    let mut missed_changes = MissedChanges::default();
    let mut phases = cluster.watch_phase();
    let mut joined_at = None;
    loop {
        let phase = *phases.borrow_and_update();
        // Don't announce a node as parked while it is still waiting for its first lease after joining.
        let is_lease_due =
            phase != Phase::Joining && *joined_at.get_or_insert_with(clock::now) + LEASE <= clock::now();
        cluster.exchange_parking(is_lease_due && cluster.is_parked());
        gossip.announce_takeover_after(cluster.takeover_after()).await;
        gossip.announce_phase(phase).await;
        gossip.announce_incarnation(cluster.me().inc).await;
        gossip.announce_sessions(cluster.sessions().load(Ordering::Relaxed)).await;
        cluster.announce(&HoldsNothing(states.holder().is_empty()));
        missed_changes.sync(cluster, accounts);
        let _ = periodic::timeout(GOSSIP_SYNC_INTERVAL, phases.changed()).await;
    }
}

/// Activates the node once it finds a peer or times out.
///
/// A node `has_contacts` if it has seeds or [former peers](super::former_peers). Without any it is active at once, unless
/// it `may_lack_state`. It may then be the seed of running nodes, and an empty state that it created before they find it
/// would replace the real one.
pub async fn join(
    runner: Arc<EffectRunner>,
    retired: Arc<RetiredUpstreams>,
    backends: Arc<Backends>,
    has_contacts: bool,
    PreviousRun { may_lack_state, downtime }: PreviousRun,
) -> anyhow::Result<()> {
    runner.endpoint.turns.wait_for_address().await;

    let cluster = &runner.cluster;
    loop {
        if has_contacts || may_lack_state {
            wait_for_contact(cluster, has_contacts).await;
        }
        if !cluster.has_outdated_peer() {
            break;
        }
        let _ = cluster.board().watch_outdated().wait_for(Vec::is_empty).await;
    }
    past_verdicts::wait_for_sources(cluster).await;
    if let Some(downtime) = downtime.filter(|_| cluster.topology().view.active().next().is_none()) {
        backends.record_forgotten_sessions(downtime);
    }
    // An active node may inherit users of replicas that its own configuration and DNS no longer list.
    backends.learn_replicas().await;
    // An active node gets new clients, which must not reach a retired replica.
    retired.exchange(cluster, &backends);
    past_verdicts::learn_and_activate(&runner).await;
    std::future::pending().await
}

/// Waits until the view has another node, or this node may start alone.
async fn wait_for_contact(cluster: &Cluster, has_contacts: bool) {
    let mut topology_rx = cluster.watch_topology();
    let is_alive = |info: &&NodeInfo| info.phase != Phase::Dead;
    tokio::select! {
        _ = topology_rx.wait_for(|topology| topology.view.nodes().iter().filter(is_alive).count() > 1) => {}
        () = seed_timeout(cluster), if has_contacts => {
            tracing::warn!("no other node found; serving alone and retrying the seeds");
        }
        () = tokio::time::sleep(CONTACT_TIMEOUT), if !has_contacts => {}
    }
}

/// Waits until the deadline for finding a seed or a former peer has passed.
async fn seed_timeout(cluster: &Cluster) {
    let mut join_status = cluster.join_status();
    loop {
        let alone_at = join_status.borrow_and_update().alone_at;
        let timed_out = async {
            match alone_at {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = join_status.changed() => {}
            () = timed_out => return,
        }
    }
}
