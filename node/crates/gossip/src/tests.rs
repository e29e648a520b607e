use super::*;
use crate::simulation::{Network, count_in, node_info};
use crate::timers::{DEAD_NODE_GRACE, LISTED_FOR};
use bytes::Bytes;
use std::collections::VecDeque;
use tokio::sync::mpsc;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn active_counts(nodes: &[Arc<Gossip>]) -> Vec<usize> {
    nodes.iter().map(|node| count_in(Phase::Active, node)).collect()
}

#[tokio::test(start_paused = true)]
async fn nodes_that_agree_send_only_summaries() {
    let network = Network::default();
    let nodes = network.start_all(32).await;
    sleep(5 * SECOND).await;
    assert_eq!(active_counts(&nodes), [32; 32]);
    nodes[7].announce_phase(Phase::Draining).await;
    sleep(3 * SECOND).await;

    let traffic = network.run_for(20 * SECOND).await;
    assert_eq!(active_counts(&nodes), [31; 32]);
    assert_eq!(traffic.message_bytes, 0);
    assert_eq!(traffic.datagram_bytes / traffic.datagrams, 34 + 32);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_pass_through_other_nodes_until_the_node_vanishes() {
    let network = Network::default();
    let mut nodes = network.start_all(3).await;
    network.cut(|from, to| from != 1 && to != 1);
    sleep(DEAD_NODE_GRACE + MINUTE).await;
    assert_eq!(nodes[1].heard_nodes().len(), 3);

    nodes.pop();
    sleep(3 * SECOND).await;
    assert!(nodes.iter().all(|node| node.is_silent(node_info(3).node)));
    sleep(4 * SECOND).await;
    assert_eq!(active_counts(&nodes), [3, 3]);
    sleep(2 * SECOND).await;
    assert_eq!(active_counts(&nodes), [2, 2]);
    sleep(DEAD_NODE_GRACE + MINUTE).await;
    assert!(nodes.iter().all(|node| count_in(Phase::Dead, node) == 0));
}

#[tokio::test(start_paused = true)]
async fn replayed_summary_is_no_sign_of_life() {
    let mut nodes = Network::default().start_all(2).await;
    sleep(5 * SECOND).await;
    let summaries = nodes.remove(1).rounds.state.locked().table.summaries();
    for _ in 0..9 {
        assert!(nodes[0].receive_datagram(&summaries[0]));
        sleep(SECOND).await;
    }
    assert_eq!(active_counts(&nodes), [1]);
}

#[tokio::test(start_paused = true)]
async fn newcomers_learn_only_of_recent_departures() {
    let network = Network::default();
    let mut nodes = VecDeque::new();
    for number in 1..=30 {
        if nodes.len() == 3 {
            nodes.pop_front();
        }
        let newcomer = network.start(number, number - 1).await;
        sleep(MINUTE * 3 / 4).await;
        let traffic = network.run_for(MINUTE / 4).await;

        // Three live nodes, and those that left 0 to 7 minutes before the newcomer started.
        let known = newcomer.peer_addresses().await.len() + 1;
        assert_eq!(known, usize::from(number).min(3 + 8), "at node {number}");
        assert_eq!(traffic.exchanged_bytes, 0, "states are resent after node {number} has joined");
        nodes.push_back(newcomer);
    }
}

#[tokio::test(start_paused = true)]
async fn unlisted_nodes_return_after_a_partition() {
    let network = Network::default();
    let nodes = network.start_all(2).await;
    for length in [MINUTE, LISTED_FOR + 5 * SECOND, LISTED_FOR + 2 * MINUTE, 2 * DEAD_NODE_GRACE] {
        sleep(MINUTE).await;
        network.cut(|_, _| true);
        sleep(length).await;
        assert_eq!(active_counts(&nodes), [1, 1]);
        network.cut(|_, _| false);
        sleep(3 * SECOND).await;
        assert_eq!(active_counts(&nodes), [2, 2], "after {length:?}");
    }
}

struct PanickingSender;

impl GossipSender for PanickingSender {
    fn send_message(&self, _: SocketAddr, _: Bytes, _: Option<Carrier>) {
        panic!("as chitchat does with too many nodes");
    }

    fn send_datagram(&self, _: SocketAddr, _: &[u8]) {}
}

/// Waits until the census channel closes, which shuts a node down.
async fn wait_for_census_close(seeds: Vec<String>, inbox: mpsc::Receiver<(SocketAddr, Bytes)>) {
    let channel = GossipChannel { sender: Arc::new(PanickingSender), inbox };
    let gossip =
        Gossip::start(&node_info(1), &ClusterName::default(), SeedResolver::start(seeds), channel).await;
    let mut census = gossip.as_ref().expect("it starts").census();
    while census.changed().await.is_ok() {}
}

#[tokio::test]
async fn census_closes_when_gossip_panics() {
    let (_sender, inbox) = mpsc::channel(1);
    wait_for_census_close(vec![node_info(2).peer.to_string()], inbox).await;
}

#[tokio::test]
async fn census_closes_when_inbox_closes() {
    let (_, inbox) = mpsc::channel(1);
    wait_for_census_close(Vec::new(), inbox).await;
}
