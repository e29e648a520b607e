//! Runs chitchat over an in-memory network, on a paused clock.

use super::*;
use crate::GossipChannel;
use crate::carrier::GossipTransport;
use crate::timers::{DEAD_NODE_GRACE, LISTED_FOR};
use bytes::Bytes;
use chitchat::{ChitchatConfig, ChitchatHandle, FailureDetectorConfig, spawn_chitchat};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Far longer than a real round, so that half an hour takes few messages.
const ROUND: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Network {
    inboxes: BTreeMap<SocketAddr, mpsc::Sender<(SocketAddr, Bytes)>>,
    is_down: bool,
    /// The number of messages that have carried changes.
    deltas: usize,
}

impl Network {
    fn send(&mut self, from: SocketAddr, to: SocketAddr, bytes: Bytes) {
        let message = ChitchatMessage::deserialize(&mut bytes.as_ref()).expect("readable by older versions");
        if let ChitchatMessage::SynAck { delta, .. } | ChitchatMessage::Ack { delta } = message {
            self.deltas += usize::from(delta != Default::default());
        }
        if let Some(inbox) = self.inboxes.get(&to).filter(|_| !self.is_down) {
            let _ = inbox.try_send((from, bytes));
        }
    }
}

fn id(number: u16) -> ChitchatId {
    ChitchatId::new(format!("node-{number}"), number.into(), ([127, 0, 0, 1], number).into())
}

/// Starts a node whose seed is the node with the previous number.
async fn start(network: &Arc<Mutex<Network>>, number: u16) -> ChitchatHandle {
    let addr = id(number).gossip_advertise_addr;
    let (sender, inbox) = mpsc::channel(64);
    network.locked().inboxes.insert(addr, sender);
    let network = network.clone();
    let send = Box::new(move |to, bytes| network.locked().send(addr, to, bytes));
    let config = ChitchatConfig {
        chitchat_id: id(number),
        cluster_id: String::new(),
        gossip_interval: ROUND,
        listen_addr: addr,
        seed_nodes: vec![id(number - 1).gossip_advertise_addr.to_string()],
        failure_detector_config: FailureDetectorConfig::new(8.0, 100, MINUTE, ROUND, DEAD_NODE_GRACE),
        marked_for_deletion_grace_period: DEAD_NODE_GRACE,
        catchup_callback: None,
        extra_liveness_predicate: None,
    };
    let transport = GossipTransport::new(GossipChannel { send, inbox });
    spawn_chitchat(config, vec![("key".into(), "value".into())], &transport).await.expect("it starts")
}

#[tokio::test(start_paused = true)]
async fn newcomers_learn_only_of_recent_departures() {
    let network = Arc::default();
    let mut nodes = VecDeque::new();
    for number in 1..=30 {
        if nodes.len() == 3 {
            nodes.pop_front().inspect(ChitchatHandle::abort);
        }
        let newcomer = start(&network, number).await;
        sleep(MINUTE * 3 / 4).await;
        network.locked().deltas = 0;
        sleep(MINUTE / 4).await;

        // Three live nodes, and those that left 0 to 7 minutes before the newcomer started.
        let known = newcomer.with_chitchat(|chitchat| chitchat.node_states().len()).await;
        assert_eq!(known, usize::from(number).min(3 + 8), "at node {number}");
        assert_eq!(network.locked().deltas, 0, "states are resent after node {number} has joined");
        nodes.push_back(newcomer);
    }
}

#[tokio::test(start_paused = true)]
async fn unlisted_nodes_return_after_a_partition() {
    let network = Arc::default();
    let nodes = [start(&network, 1).await, start(&network, 2).await];
    for (is_down, time, expected) in [(false, MINUTE, 2), (true, LISTED_FOR + ROUND, 1), (false, MINUTE, 2)] {
        network.locked().is_down = is_down;
        sleep(time).await;
        for node in &nodes {
            assert_eq!(node.with_chitchat(|chitchat| chitchat.live_nodes().count()).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn older_peer_does_not_restart_the_silence() {
    let syn = |heartbeat| {
        let entry = DigestEntry { heartbeat, last_gc_version: 0, max_version: 1 };
        let digest = write_digest(&[(id(1), entry)].into()).expect("a digest");
        ChitchatMessage::Syn { cluster_id: String::new(), digest }
    };
    let mut codec = SilenceCodec::default();
    for (heartbeat, is_listed) in [(5, true), (5, true), (5, false), (6, true)] {
        let received = codec.decode(&syn(heartbeat).serialize_to_vec()).expect("a message");
        let sent = codec.encode(received).expect("a message");
        assert_eq!(sent.starts_with(&syn(heartbeat).serialize_to_vec()), is_listed);
        sleep(LISTED_FOR / 2).await;
    }
}
