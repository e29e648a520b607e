//! Chooses the core of an incoming QUIC connection, by its lane.
//!
//! The first core reads the socket, so each datagram for a connection on another core costs a wake-up. A connection stays
//! on the core that begins its handshake, before the greeting names the lane. The length of the connection's first id
//! therefore announces the lane too.

use proto::wire::Lane;
use quinn::{ClientConfig, Incoming};
use quinn_proto::{ConnectionIdGenerator, RandomConnectionIdGenerator};
use ringway_runtime::cores::{CoreBalancer, Prefer};
use std::sync::Arc;

/// Each lane is balanced separately, so that the cost of a call does not depend on which lane a peer has used first.
pub(super) struct Placement {
    calls: CoreBalancer,
    streams: CoreBalancer,
}

impl Placement {
    pub(super) fn new() -> Self {
        Self { calls: CoreBalancer::new(Prefer::First), streams: CoreBalancer::new(Prefer::Last) }
    }

    /// Spawns the task of a connection. Must be called on the first core.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        lane: Lane,
        make: impl FnOnce() -> F + Send + 'static,
    ) {
        match lane {
            Lane::Control => drop(ringway_runtime::spawn(make())), // beside gossip
            Lane::Calls => self.calls.spawn(make),
            Lane::Streams => self.streams.spawn(make),
        }
    }
}

pub(super) fn announce_lane(config: &mut ClientConfig, lane: Lane) {
    let first_id = move || RandomConnectionIdGenerator::new(first_id_len(lane)).generate_cid();
    config.initial_dst_cid_provider(Arc::new(first_id));
}

pub(super) fn announced_lane(incoming: &Incoming) -> Lane {
    let len = incoming.orig_dst_cid().len();
    [Lane::Control, Lane::Streams].into_iter().find(|lane| first_id_len(*lane) == len).unwrap_or(Lane::Calls)
}

fn first_id_len(lane: Lane) -> usize {
    match lane {
        Lane::Control => 16,
        Lane::Streams => 18,
        Lane::Calls => 20, // quinn's default
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::dial;
    use crate::identity::SERVER_NAME;
    use crate::test_support::{endpoint, node};

    #[tokio::test]
    async fn lane_is_known_before_the_handshake() {
        let dialler = node("a", &[1]).endpoint.clone();
        let greeting = dialler.greeting();
        for lane in [Lane::Control, Lane::Calls, Lane::Streams] {
            let peer = endpoint("b", &[1]);
            let addr = peer.local_addr().expect("a bound socket");
            tokio::select! {
                _ = dial(&dialler, &greeting, addr, lane) => panic!("nothing was accepted"),
                Some(incoming) = peer.quic.accept() => assert_eq!(announced_lane(&incoming), lane),
            }
        }
    }

    #[tokio::test]
    async fn unannounced_lane_counts_as_calls() {
        let (dialler, peer) = (endpoint("a", &[1]), endpoint("b", &[1]));
        let addr = peer.local_addr().expect("a bound socket");
        let config = dialler.credentials().client.clone();
        let _connecting = dialler.quic.connect_with(config, addr, SERVER_NAME).expect("a good address");
        assert_eq!(announced_lane(&peer.quic.accept().await.expect("an open endpoint")), Lane::Calls);
    }
}
