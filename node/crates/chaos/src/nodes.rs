//! Applies faults to the processes of a cluster.

use anyhow::ensure;

use crate::schedule::{Fault, FaultKind, Glitch};

/// How a node is asked to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainBy {
    AdminApi,
    Signal,
}

/// The node processes that a tool has started.
pub trait Nodes {
    /// Returns the names of all nodes, running or not.
    fn names(&self) -> Vec<String>;
    fn is_running(&self, name: &str) -> bool;
    async fn start(&mut self, name: &str) -> anyhow::Result<()>;
    async fn wait_until_ready(&mut self, name: &str) -> anyhow::Result<()>;
    async fn kill(&mut self, name: &str) -> anyhow::Result<()>;
    fn freeze(&mut self, name: &str) -> anyhow::Result<()>;
    fn thaw(&mut self, name: &str) -> anyhow::Result<()>;
    /// Drains a node, and waits until the node has left.
    async fn drain(&mut self, name: &str, by: DrainBy) -> anyhow::Result<()>;
}

/// Injects the part of a fault that affects processes. If nodes drain, returns once they have left.
pub async fn inject(nodes: &mut impl Nodes, fault: &Fault, rollout: DrainBy) -> anyhow::Result<()> {
    for name in &victims(nodes, fault) {
        ensure!(nodes.is_running(name), "{name} is not running");
        match fault.kind {
            FaultKind::Kill | FaultKind::ZoneLoss => nodes.kill(name).await?,
            FaultKind::Freeze | FaultKind::Glitch(Glitch::Pause) => nodes.freeze(name)?,
            FaultKind::Drain => nodes.drain(name, DrainBy::AdminApi).await?,
            FaultKind::Restart => nodes.drain(name, DrainBy::Signal).await?,
            // Restart the nodes one by one, as in docs/guides/upgrades.md#rolling-restart.
            FaultKind::Rollout => {
                nodes.drain(name, rollout).await?;
                nodes.start(name).await?;
                nodes.wait_until_ready(name).await?;
            }
            FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::Glitch(_)
            | FaultKind::Loss
            | FaultKind::Busy
            | FaultKind::Upstream(_) => {}
        }
    }
    Ok(())
}

/// Restarts or resumes the nodes of a fault.
pub async fn revert(nodes: &mut impl Nodes, fault: &Fault) -> anyhow::Result<()> {
    for name in &victims(nodes, fault) {
        if !nodes.is_running(name) {
            nodes.start(name).await?;
        } else if fault.kind.freezes() {
            nodes.thaw(name)?;
        }
    }
    Ok(())
}

fn victims(nodes: &impl Nodes, fault: &Fault) -> Vec<String> {
    if fault.kind == FaultKind::Rollout { nodes.names() } else { fault.nodes.clone() }
}
