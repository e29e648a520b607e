//! Runs the production gossip of many nodes on a paused clock, and counts the bytes that an idle node sends.
//!
//! Unlike the other simulations, this one is not repeatable, since gossip picks its peers without a seed.

use proto::wire::Phase;
use ringway_gossip::Gossip;
use ringway_gossip::simulation::{Network, count_in};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The heads of Ethernet, IPv4 and UDP, and a control datagram's own head and tag.
const DATAGRAM_OVERHEAD: f64 = 42.0 + 29.0;
/// Both ends of both lifelines to a peer send one TCP keep-alive or acknowledgement of 66 bytes every 5 s.
const LIFELINE_BYTES_PER_S: f64 = 2.0 * 66.0 / 5.0;
const PERIOD: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Rates are in bytes per node and second, on an Ethernet.
#[derive(Clone, Copy, Debug)]
pub struct MembershipReport {
    /// The time until nodes that start at once all know each other.
    pub start: Duration,
    /// The time until all nodes count a vanished node as dead.
    pub loss: Duration,
    pub gossip_rate: f64,
    pub lease_rate: f64,
    /// Computed, since the kernel sends these bytes.
    pub lifeline_rate: f64,
}

/// Returns `None` if the nodes don't agree within a minute.
pub fn membership(count: u16) -> Option<MembershipReport> {
    let leases = crate::large(count.into(), 1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without IO starts").block_on(async {
        let network = Network::default();
        let mut nodes = network.start_all(count).await;
        let start = wait_for_agreement(&nodes).await?;
        sleep(PERIOD).await;
        let idle = network.run_for(PERIOD).await;
        let bytes =
            (idle.datagram_bytes + idle.message_bytes) as f64 + idle.datagrams as f64 * DATAGRAM_OVERHEAD;
        nodes.pop();
        Some(MembershipReport {
            start,
            loss: wait_for_agreement(&nodes).await?,
            gossip_rate: bytes / f64::from(count) / PERIOD.as_secs_f64(),
            lease_rate: leases.bytes_per_node_and_s + leases.sent_per_node_and_s * DATAGRAM_OVERHEAD,
            lifeline_rate: f64::from(count - 1) * LIFELINE_BYTES_PER_S,
        })
    })
}

async fn wait_for_agreement(nodes: &[Arc<Gossip>]) -> Option<Duration> {
    let began = Instant::now();
    while began.elapsed() < WAIT_MAX {
        if nodes.iter().all(|node| count_in(Phase::Active, node) == nodes.len()) {
            return Some(began.elapsed());
        }
        sleep(Duration::from_millis(100)).await;
    }
    None
}

#[test]
fn idle_traffic_barely_grows() {
    let [small, large] = [8, 64].map(|count| membership(count).expect("the nodes agree"));
    let rate = |report: MembershipReport| report.gossip_rate + report.lease_rate;
    assert!(rate(large) < 1.1 * rate(small), "{small:?} {large:?}");
}
