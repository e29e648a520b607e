//! Applies faults to the local cluster, and keeps new requests away from the affected nodes.

use super::traffic::Traffic;
use crate::local::LocalCluster;
use crate::timers::LEAVE_GRACE;
use anyhow::{Context, ensure};
use hyper::Method;
use nix::sys::signal::Signal;
use ringway_chaos::nodes::{DrainBy, Nodes};
use ringway_runtime::MutexExt;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

pub(super) struct Testbed {
    pub(super) cluster: LocalCluster,
    pub(super) traffic: Arc<Traffic>,
    pub(super) drain_timeout: Duration,
}

impl Testbed {
    /// Resumes the node that an interrupted run has left frozen.
    pub(super) fn thaw_frozen_node(&mut self) {
        for name in self.traffic.frozen.send_replace([].into()) {
            let _ = self.thaw(&name);
        }
    }

    /// Stops a node without warning, and records the time before any session can record an error.
    fn strike(&mut self, name: &str, signal: Signal) -> anyhow::Result<()> {
        self.traffic.rotation.locked().remove(name);
        let mut tally = self.traffic.tally.locked();
        self.cluster.node(name)?.process.signal(signal)?;
        tally.current.struck = Some(Instant::now());
        Ok(())
    }

    /// Waits until the nodes agree, and then lets all of them get requests.
    pub(super) async fn settle(&self) -> anyhow::Result<()> {
        self.cluster.wait_until_settled().await?;
        let origins = self.cluster.nodes.iter().map(|(name, node)| (name.clone(), node.origin()));
        *self.traffic.rotation.locked() = origins.collect();
        Ok(())
    }
}

impl Nodes for Testbed {
    fn names(&self) -> Vec<String> {
        self.cluster.nodes.keys().cloned().collect()
    }

    fn is_running(&self, name: &str) -> bool {
        self.cluster.nodes.get(name).is_some_and(|node| node.process.pid().is_some())
    }

    async fn start(&mut self, name: &str) -> anyhow::Result<()> {
        self.cluster.restart(name).await
    }

    async fn wait_until_ready(&mut self, _name: &str) -> anyhow::Result<()> {
        self.settle().await
    }

    async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        self.strike(name, Signal::SIGKILL)?;
        self.cluster.node(name)?.process.wait().await.map(drop)
    }

    fn freeze(&mut self, name: &str) -> anyhow::Result<()> {
        self.strike(name, Signal::SIGSTOP)?;
        self.traffic.frozen.send_replace([name.to_owned()].into());
        Ok(())
    }

    fn thaw(&mut self, name: &str) -> anyhow::Result<()> {
        self.traffic.frozen.send_replace([].into());
        self.cluster.node(name)?.process.signal(Signal::SIGCONT)
    }

    async fn drain(&mut self, name: &str, by: DrainBy) -> anyhow::Result<()> {
        self.traffic.rotation.locked().remove(name);
        let node = self.cluster.node(name)?;
        let began = Instant::now();
        match by {
            DrainBy::Signal => node.process.signal(Signal::SIGTERM)?,
            DrainBy::AdminApi => {
                let body = json!({ "deadline_s": self.drain_timeout.as_secs() }).to_string();
                node.admin().fetch(Method::POST, "/v1/drain", body).await?;
            }
        }
        let status = timeout(self.drain_timeout + LEAVE_GRACE, node.process.wait()).await;
        let period = &mut self.traffic.tally.locked().current;
        period.longest_drain = period.longest_drain.max(began.elapsed());
        let status = status.with_context(|| format!("{name} has not left"))??;
        ensure!(status.success(), "{name} exited with {status}");
        Ok(())
    }
}
