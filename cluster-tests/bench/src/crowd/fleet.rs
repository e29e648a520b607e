//! The nodes of a run, with their memory limits and a stand-in for a load balancer.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::ensure;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::MIB;
use super::cgroups::Cgroups;
use crate::context::progress;
use crate::process;
use cluster_tests::real::cluster::{Cluster, Node, Plan};
use cluster_tests::real::wait;

pub(super) const FIRST_NODES: [&str; 3] = ["a", "b", "c"];
pub(super) const ADDED_NODES: [&str; 3] = ["d", "e", "f"];
pub(super) const BALANCE_TIME_MAX: Duration = Duration::from_secs(120);

/// Limit on a start or a drain. A new node waits up to five minutes for its copies.
const STEP_DEADLINE: Duration = Duration::from_secs(360);
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);
const MEMORY_INTERVAL: Duration = Duration::from_millis(100);

/// The names and URLs of the nodes that get requests.
#[derive(Clone, Debug, Default)]
pub(super) struct Balancer(Arc<Mutex<VecDeque<(&'static str, String)>>>);

impl Balancer {
    /// Returns the name and URL of each node in turn.
    pub(super) fn pick(&self) -> (&'static str, String) {
        let mut nodes = self.nodes();
        nodes.rotate_left(1);
        nodes[0].clone()
    }

    fn remove(&self, name: &str) {
        self.nodes().retain(|(other, _)| *other != name);
    }

    fn nodes(&self) -> MutexGuard<'_, VecDeque<(&'static str, String)>> {
        self.0.lock().expect("nothing panics")
    }
}

#[derive(Debug)]
pub(super) struct Fleet {
    /// Dropped before the cgroups, which must be empty.
    cluster: Cluster,
    cgroups: anyhow::Result<Cgroups>,
    balancer: Balancer,
    /// The most resident bytes that any node's own process has had.
    peak: Arc<AtomicU64>,
    samplers: JoinSet<()>,
}

impl Fleet {
    pub(super) async fn start(config: &str, limit_mib: u64) -> anyhow::Result<Fleet> {
        let names = [FIRST_NODES, ADDED_NODES].concat();
        let cgroups = Cgroups::create(&names, limit_mib * MIB);
        let plan = Plan::nodes(0).ready_within(STEP_DEADLINE);
        let plan = match &cgroups {
            Ok(cgroups) => {
                names.iter().fold(plan.config(config), |plan, name| plan.wrapper(name, cgroups.wrapper(name)))
            }
            Err(_) => plan.config(format!("max_memory = \"{limit_mib}MiB\"\n{config}")),
        };
        let cluster = plan.start().await?;
        progress(&format!("the nodes' logs are in {}", cluster.dir().display()));

        let mut fleet = Fleet {
            cluster,
            cgroups,
            balancer: Balancer::default(),
            peak: Arc::default(),
            samplers: JoinSet::new(),
        };
        progress(&fleet.describe_limit());
        fleet.add(&FIRST_NODES).await?;
        fleet.cluster.settled().await?;
        Ok(fleet)
    }

    pub(super) fn describe_limit(&self) -> String {
        match &self.cgroups {
            Ok(cgroups) => format!("cgroup {} limits each node's memory", cgroups.version()),
            Err(error) => {
                format!("only max_memory limits each node's memory, so none can be killed for it ({error:#})")
            }
        }
    }

    pub(super) fn balancer(&self) -> Balancer {
        self.balancer.clone()
    }

    pub(super) fn any_node(&self) -> &Node {
        self.cluster.node(FIRST_NODES[0])
    }

    pub(super) fn peak_mib(&self) -> f64 {
        self.peak.load(Relaxed) as f64 / MIB as f64
    }

    pub(super) fn oom_kills(&self) -> anyhow::Result<usize> {
        self.cgroups.as_ref().map_or(Ok(0), Cgroups::oom_kills)
    }

    /// Starts nodes, and returns the time until all are ready.
    pub(super) async fn add(&mut self, names: &[&'static str]) -> anyhow::Result<Duration> {
        let began = Instant::now();
        for name in names {
            self.cluster.add(name, &[]).await?;
            self.samplers.spawn(sample_peak(self.cluster.node(name).process.pid(), self.peak.clone()));
        }
        for name in names {
            wait::try_wait_for(&format!("{name} is ready"), STEP_DEADLINE, async || {
                let response = self.cluster.admin(name, "/readyz").await?;
                ensure!(response.status == 200, "{}", response.text());
                Ok(())
            })
            .await?;
            self.balancer.nodes().push_back((name, self.cluster.url(name)));
        }
        Ok(began.elapsed())
    }

    /// Sends SIGTERM, and returns the time until the node has exited.
    pub(super) async fn drain(&mut self, name: &str) -> anyhow::Result<Duration> {
        let began = Instant::now();
        self.balancer.remove(name);
        let status = self.cluster.terminate(name, STEP_DEADLINE).await?;
        ensure!(status.success(), "the drain of {name} has failed: {status}");
        Ok(began.elapsed())
    }

    pub(super) async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        self.balancer.remove(name);
        self.cluster.kill(name).await
    }

    /// Returns the time until a balance that lasts for `hold`, and each node's servers at the end. Gives up with a time
    /// above [`BALANCE_TIME_MAX`].
    pub(super) async fn wait_for_balance(&self, hold: Duration) -> anyhow::Result<(Duration, Vec<usize>)> {
        let began = Instant::now();
        let mut balanced_after = Duration::ZERO;
        loop {
            let mut servers = Vec::new();
            for name in self.cluster.names() {
                servers.push(self.cluster.metric(&name, "ringway_children", &[]).await? as usize);
            }
            if !is_balanced(&servers) {
                balanced_after = began.elapsed() + BALANCE_INTERVAL;
            }
            if began.elapsed() >= balanced_after + hold || balanced_after > BALANCE_TIME_MAX {
                return Ok((balanced_after, servers));
            }
            sleep(BALANCE_INTERVAL).await;
        }
    }
}

/// Returns whether servers run, and no node has more than 1.25 times its share, rounded up.
fn is_balanced(servers: &[usize]) -> bool {
    let bound = (5 * servers.iter().sum::<usize>()).div_ceil(4 * servers.len());
    bound > 0 && servers.iter().all(|count| *count <= bound)
}

/// Follows the peak memory of a process until it exits.
async fn sample_peak(pid: libc::pid_t, peak: Arc<AtomicU64>) {
    while let Ok(bytes) = process::peak_resident(pid) {
        peak.fetch_max(bytes, Relaxed);
        sleep(MEMORY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balance_allows_a_quarter_above_the_share() {
        assert!(is_balanced(&[13, 9, 8]));
        assert!(!is_balanced(&[14, 8, 8]));
        assert!(!is_balanced(&[0, 0, 0]));
    }
}
