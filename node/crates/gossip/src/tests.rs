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

fn absences(node: &Gossip) -> Absences {
    node.rounds.board.read_absences(Absences::clone)
}

#[tokio::test(start_paused = true)]
async fn values_reach_all_nodes_and_outlive_their_node() {
    let mut nodes = Network::default().start_all(3).await;
    let mut values = Values::default();
    for value in ["first", "second"] {
        values.set("key", value);
        nodes[2].rounds.board.add_own_values(values.clone());
        sleep(3 * SECOND).await;
    }
    nodes.pop();
    sleep(MINUTE).await;
    for node in nodes {
        assert_eq!(*node.rounds.board.peer_values()[&node_info(3).node], values);
    }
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
    assert_eq!((active_counts(&nodes)[1], absences(&nodes[1])), (3, Absences::default()));

    nodes.pop();
    sleep(3 * SECOND).await;
    assert!(nodes.iter().all(|node| absences(node).silent == [node_info(3).node]));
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

/// Returns a later process with the name of the node `name`, at the address of the node `address`.
fn later_process(name: u16, address: u16) -> NodeInfo {
    let info = node_info(name);
    NodeInfo { node: NodeRef { inc: Incarnation(2), ..info.node }, peer: node_info(address).peer, ..info }
}

#[tokio::test(start_paused = true)]
async fn node_that_has_left_is_not_contacted() {
    let network = Network::default();
    let mut nodes = network.start_all(3).await;
    sleep(5 * SECOND).await;
    // The node's earlier process has crashed, and must not be searched either.
    nodes[2] = network.start_as(later_process(3, 3), 1).await;
    sleep(10 * SECOND).await;
    nodes[2].announce_phase(Phase::Dead).await;
    sleep(SECOND).await;
    nodes.pop();
    assert_eq!(nodes[0].exited_nodes(), []);

    nodes.push(network.start(4, 1).await);
    network.run_for(MINUTE).await;
    assert_eq!([network.contacts(3), network.contacts(4).min(1)], [0, 1]);
    assert_eq!(nodes[0].exited_nodes(), [later_process(3, 3).node]);
}

#[tokio::test(start_paused = true)]
async fn stranger_at_a_lost_address_stays_apart() {
    // In the second case, the other cluster is a copy with the same names.
    for (names, is_exit_proven) in [([11, 13], false), ([1, 3], false), ([11, 13], true)] {
        let network = Network::default();
        let mut nodes = network.start_all(3).await;
        let other_seed = network.start_as(later_process(names[0], 11), 11).await;
        sleep(5 * SECOND).await;
        nodes.pop();
        if is_exit_proven {
            nodes.iter().for_each(|node| node.mark_gone(|node| node == node_info(3).node));
        } else {
            sleep(10 * SECOND).await;
        }

        network.cut(|from, to| from < 3 && to == 3);
        let stranger = network.start_as(later_process(names[1], 3), 11).await;
        sleep(SECOND).await;
        network.cut(|_, _| false);
        sleep(10 * SECOND).await;
        // A newcomer learns of the lost node too.
        nodes.push(network.start(4, 1).await);
        network.run_for(MINUTE).await;

        assert!(network.contacts(3) > 0);
        assert_eq!(active_counts(&nodes), [3; 3], "{names:?}");
        for node in [other_seed, stranger] {
            assert_eq!(node.peer_addresses().await.len(), 1, "{names:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_node_without_seeds_is_found_again() {
    for has_restarted in [false, true] {
        let network = Network::default();
        let mut nodes = network.start_all(3).await;
        sleep(5 * SECOND).await;
        // Node 1 was the only seed.
        nodes.remove(0);
        network.cut(|_, _| true);
        sleep(MINUTE).await;
        if has_restarted {
            nodes[1] = network.start_as(later_process(3, 3), 3).await;
        }
        network.cut(|_, _| false);
        sleep(MINUTE).await;
        assert_eq!(active_counts(&nodes), [2, 2], "restarted: {has_restarted}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_node_at_a_seeds_address_is_accepted() {
    for phase in [Phase::Active, Phase::Dead] {
        let network = Network::default();
        let mut nodes = network.start_all(2).await;
        nodes[0].announce_phase(phase).await;
        sleep(5 * SECOND).await;
        nodes.remove(0);
        sleep(MINUTE).await;
        nodes.push(network.start_as(later_process(9, 1), 1).await);
        sleep(5 * SECOND).await;
        assert_eq!(active_counts(&nodes), [2, 2], "{phase:?}");
    }
}

fn outdated(node: &Gossip) -> Vec<NodeInfo> {
    node.rounds.board.read_outdated(<[_]>::to_vec)
}

#[tokio::test(start_paused = true)]
async fn outdated_node_is_reported_apart_until_it_stops() {
    let network = Network::default();
    let member = network.start_as(NodeInfo { version: "0.8.0".into(), ..node_info(1) }, 1).await;
    let refused = NodeInfo { version: "0.7.9".into(), ..node_info(2) };
    let running = network.start_as(refused.clone(), 1).await;
    let node = network.start(3, 1).await;
    sleep(5 * SECOND).await;
    assert!(node.has_outdated_node().await);
    assert_eq!(outdated(&node), [refused]);
    assert_eq!(count_in(Phase::Active, &node), 2);
    assert_eq!(Vec::from_iter(node.rounds.board.peer_values().keys()), [&node_info(1).node]);

    drop(running);
    sleep(MINUTE).await;
    assert!(!node.has_outdated_node().await);
    assert_eq!((outdated(&node), outdated(&member)), (vec![], vec![]));
    assert_eq!((count_in(Phase::Dead, &node), absences(&node)), (0, Absences::default()));
}

#[tokio::test(start_paused = true)]
async fn upgraded_node_becomes_a_member_at_once() {
    let network = Network::default();
    let node = network.start(1, 1).await;
    let before = network.start_as(NodeInfo { version: "0.7.0".into(), ..node_info(2) }, 1).await;
    sleep(5 * SECOND).await;
    assert_eq!((outdated(&node).len(), count_in(Phase::Active, &node)), (1, 1));

    drop(before);
    let _after = network.start_as(later_process(2, 2), 1).await;
    sleep(4 * SECOND).await;
    assert_eq!((outdated(&node).len(), count_in(Phase::Active, &node)), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn announces_the_keys_that_released_nodes_require() {
    let node = Network::default().start(1, 1).await;
    let keys = node.update(|state| ["summaries", "wire"].map(|key| state.get(key).map(str::to_owned))).await;
    assert_eq!(keys, [Some(String::new()), Some("3".to_owned())]);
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
    let gossip = Gossip::start(
        &node_info(1),
        &ClusterName::default(),
        SeedResolver::start(seeds),
        channel,
        Arc::default(),
    )
    .await;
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
