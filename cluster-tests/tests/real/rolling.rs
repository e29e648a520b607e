//! Replaces nodes one at a time under SDK client load, for the rolling restart and upgrade tests.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_tests::real::clients::{Report, RunningDriver};
use cluster_tests::real::{Balancer, Cluster, DriverConfig, Tool, wait_for};

/// For events that take a second or two, with margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a node to exit after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(35);
/// The deadline of a drain requested through the admin API.
const DRAIN_DEADLINE: Duration = Duration::from_secs(20);

/// A cluster behind a health-checking balancer, with SDK clients running.
pub(crate) struct RollingRestart {
    pub(crate) cluster: Cluster,
    pub(crate) balancer: Balancer,
    /// The nodes that the balancer sends clients to.
    entries: BTreeSet<String>,
    drivers: Vec<RunningDriver>,
    sessions: usize,
    replaced: usize,
    killed: usize,
    /// The disruptions counted by nodes that have left.
    disruptions: Disruptions,
}

/// Counts of the disruptions that clients would notice.
#[derive(Debug, Default, PartialEq)]
struct Disruptions {
    reinitialized: f64,
    streams_given_up: f64,
}

impl RollingRestart {
    /// Starts `sessions` sessions per SDK through `entries`, with `pace` between calls.
    pub(crate) async fn start(
        cluster: Cluster,
        entries: &[String],
        sessions: usize,
        pace: Duration,
    ) -> RollingRestart {
        let entries: BTreeSet<_> = entries.iter().cloned().collect();
        let balancer = Balancer::start(cluster.listen_addrs()).await.unwrap();
        set_entries(&balancer, &cluster, &entries);
        let config = DriverConfig::paced(vec![balancer.url("/mcp")], Tool::Count, sessions, pace);
        let drivers = config.start_all_sdks().await.unwrap();
        let rolling = RollingRestart {
            cluster,
            balancer,
            entries,
            drivers,
            sessions,
            replaced: 0,
            killed: 0,
            disruptions: Disruptions::default(),
        };
        for name in &rolling.entries {
            rolling.wait_for_traffic(name).await;
        }
        rolling
    }

    /// Restarts a node, and waits until it receives requests.
    pub(crate) async fn replace(&mut self, name: &str) {
        self.replace_by(name, name).await;
    }

    /// Drains the node `name` and starts the node `next` at a new address.
    pub(crate) async fn replace_by(&mut self, name: &str, next: &str) {
        let began = Instant::now();
        self.record_disruptions(name).await;
        // Alternate between SIGTERM and the admin API.
        let status = match self.replaced % 2 {
            0 => self.cluster.terminate(name, EXIT_TIMEOUT).await.unwrap(),
            _ => self.cluster.drain(name, DRAIN_DEADLINE).await.unwrap(),
        };
        self.replaced += 1;
        assert_eq!(status.code(), Some(0), "{name}");
        let left = began.elapsed();
        // Another process may get its ports.
        self.entries.remove(name);
        set_entries(&self.balancer, &self.cluster, &self.entries);
        self.cluster.join(next).await.unwrap();
        self.entries.insert(next.to_owned());
        set_entries(&self.balancer, &self.cluster, &self.entries);
        self.wait_for_traffic(next).await;
        let left = left.as_secs_f64();
        let back = began.elapsed().as_secs_f64();
        println!("{name} left after {left:.1} s, and {next} was there after {back:.1} s");
    }

    /// Kills a node that owns sessions and is no entry. The node restarts once its peers have taken those sessions over.
    pub(crate) async fn kill_and_restart(&mut self, name: &str) {
        assert!(!self.entries.contains(name), "the kill would break the clients' connections");
        wait_for(&format!("{name} owns sessions"), TIMEOUT, async || {
            anyhow::ensure!(self.cluster.metric(name, "ringway_sessions", &[]).await? > 0.0, "it has none");
            Ok(())
        })
        .await;
        self.record_disruptions(name).await;

        self.cluster.kill_and_detect(name).await.unwrap();
        self.killed += 1;
        wait_for("the other nodes own all sessions", TIMEOUT, async || {
            let owned = self.cluster.metric_total("ringway_sessions", &[]).await?;
            anyhow::ensure!(owned == (self.sessions * self.drivers.len()) as f64, "they own {owned}");
            Ok(())
        })
        .await;
        self.cluster.join(name).await.unwrap();
    }

    /// Ends all sessions and asserts that no count was wrong, no session was reinitialized and no stream was abandoned.
    /// No call may have failed, except that each kill may have lost one call of each session.
    pub(crate) async fn finish(mut self) -> Cluster {
        // Read the metrics before ending the sessions closes their streams.
        for name in self.cluster.names() {
            self.record_disruptions(&name).await;
        }
        for driver in self.drivers {
            let report = driver.finish().await.unwrap();
            println!("{}", summary(&report));
            assert_eq!((report.error_count, report.wrong), (report.lost, 0), "{report:#?}");
            assert!(report.calls > 0 && report.lost <= self.killed * self.sessions, "{report:#?}");
            assert_eq!(report.sessions, self.sessions);
        }
        assert_eq!(self.disruptions, Disruptions::default());
        self.cluster
    }

    async fn record_disruptions(&mut self, name: &str) {
        let count = async |metric, labels| self.cluster.metric(name, metric, labels).await.unwrap();
        let reinitialized = count("ringway_takeovers_total", &[("how", "reinitialize")]).await;
        let given_up = count("ringway_reattached_total", &[("outcome", "given_up")]).await;
        self.disruptions.reinitialized += reinitialized;
        self.disruptions.streams_given_up += given_up;
    }

    async fn wait_for_traffic(&self, name: &str) {
        wait_for(&format!("{name} carries requests"), TIMEOUT, async || {
            let requests = self.cluster.metric(name, "ringway_requests_total", &[]).await?;
            anyhow::ensure!(requests > 5.0, "{requests}");
            Ok(())
        })
        .await;
    }
}

/// Limits the balancer to the ready nodes among `entries`.
fn set_entries(balancer: &Balancer, cluster: &Cluster, entries: &BTreeSet<String>) {
    let nodes = entries.iter().map(|name| cluster.node(name));
    balancer.set_checked_targets(nodes.map(|node| (node.listen, node.admin_url("/readyz"))).collect());
}

pub(crate) fn summary(report: &Report) -> String {
    let Report { client, sessions, calls, error_count, wrong, statuses, .. } = report;
    format!("{client}: {sessions} sessions, {calls} calls, {error_count} errors, {wrong} wrong, {statuses:?}")
}
