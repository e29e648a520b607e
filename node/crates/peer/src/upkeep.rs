//! Maintains this node's outgoing connections.
//!
//! When the cluster's secrets change, each connection is replaced. In-flight requests on the old one run to completion,
//! unless the peer's secret was removed: then both ends enforce a time limit (`endpoint::wait_for_revocation`), so one end with
//! the new secrets suffices. Surplus connections are closed after a load peak, and unused
//! ones after some seconds.

use super::link::{PeerLink, Peers};
use crate::timers::UPKEEP_INTERVAL;
use proto::wire::Lane;
use ringway_runtime::periodic;
use std::sync::Arc;
use tokio::task::JoinSet;

impl Peers {
    /// Maintains all outgoing connections, and the relays that they use, until the endpoint is dropped.
    pub async fn maintain_connections(self: Arc<Self>) {
        let control = &*self.endpoint.control;
        tokio::select! {
            () = self.maintain_links() => {}
            () = control.relays.run(control) => {}
        }
    }

    async fn maintain_links(self: &Arc<Self>) {
        let mut credentials = self.endpoint.watch_credentials();
        loop {
            credentials.borrow_and_update();
            self.endpoint.control.echoes.remove_unused();
            self.maintain_all_links().await;
            tokio::select! {
                () = periodic::sleep(UPKEEP_INTERVAL) => {}
                changed = credentials.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Maintains all links concurrently, since dialling an unresponsive peer takes two seconds.
    async fn maintain_all_links(self: &Arc<Self>) {
        let mut all = JoinSet::new();
        for link in self.connected_links() {
            all.spawn(maintain_link(self.clone(), link));
        }
        all.join_all().await;
    }
}

async fn maintain_link(peers: Arc<Peers>, link: Arc<PeerLink>) {
    for lane in [Lane::Control, Lane::Calls, Lane::Streams] {
        link.maintain(&peers, lane).await;
    }
}

#[cfg(test)]
mod tests {
    use super::super::lane_pool::{PEAK_STREAMS_MAX, UNUSED_CHECKS_MAX};
    use super::super::{LifelineEvent, Lifelines};
    use super::*;
    use crate::test_support::{Node, TEST_TIMEOUT, node, relay, secrets, use_fast_clock, wait_until};
    use quinn::Connection;
    use std::time::Duration;
    use tokio::sync::mpsc::error::TryRecvError;
    use tokio::time::timeout;

    const OLD_NEW: &[u8] = &[1, 2];
    const NEW_OLD: &[u8] = &[2, 1];
    const NEW: &[u8] = &[2];

    fn set_secrets(node: &Node, list: &[u8]) {
        node.endpoint.set_secrets(&secrets(list)).expect("good secrets");
    }

    async fn connection(peers: &Arc<Peers>, to: &Node) -> Connection {
        let permit = timeout(TEST_TIMEOUT, peers.reserve_stream(to.addr, Lane::Calls))
            .await
            .expect("in time")
            .expect("a peer");
        permit.connection().clone()
    }

    async fn wait_for_replacement(last: &Connection, peers: &Arc<Peers>, to: &Node) -> Connection {
        let began = tokio::time::Instant::now();
        loop {
            let current = connection(peers, to).await;
            if current.stable_id() != last.stable_id() {
                return current;
            }
            assert!(began.elapsed() < TEST_TIMEOUT, "the same connection is used for ever");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn only_new_requests_use_connection_after_rotation() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let peers = Peers::new(a.endpoint.clone());
        let _renewing = tokio::spawn(peers.clone().maintain_connections());
        let permit = peers.reserve_stream(b.addr, Lane::Calls).await.expect("a peer");
        let first = permit.connection().clone();
        // The dialling node gets each list of secrets before its peer.
        for list in [OLD_NEW, NEW_OLD] {
            set_secrets(&a, list);
            assert!(connection(&peers, &b).await.close_reason().is_none());
            set_secrets(&b, list);
        }

        let second = wait_for_replacement(&first, &peers, &b).await;
        assert!(first.close_reason().is_none(), "a stream is still open");
        drop(permit);
        timeout(TEST_TIMEOUT, first.closed()).await.expect("the idle connection closes");
        assert!(second.close_reason().is_none());

        // Only the peer's own key matters, whichever secret it accepted.
        for node in [&b, &a] {
            set_secrets(node, NEW);
        }

        let third = connection(&peers, &b).await;
        let stranger = node("stranger", &[1]);
        assert!(Peers::new(stranger.endpoint.clone()).reserve_stream(b.addr, Lane::Calls).await.is_err());
        let newcomer = node("newcomer", NEW);
        assert!(Peers::new(newcomer.endpoint.clone()).reserve_stream(b.addr, Lane::Calls).await.is_ok());
        assert!(third.close_reason().is_none());
    }

    #[tokio::test]
    async fn closes_all_idle_connections_but_one_after_peak() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let peers = Peers::new(a.endpoint.clone());
        let _maintenance = tokio::spawn(peers.clone().maintain_connections());
        let mut slots = Vec::new();
        let mut connections = Vec::<Connection>::new();
        while connections.len() < 3 {
            let permit = peers.reserve_stream(b.addr, Lane::Calls).await.expect("room");
            if connections.iter().all(|known| known.stable_id() != permit.connection().stable_id()) {
                connections.push(permit.connection().clone());
            }
            slots.push(permit);
        }

        // Only the second connection still has an open stream.
        slots.retain(|permit| permit.connection().stable_id() == connections[1].stable_id());
        timeout(TEST_TIMEOUT, connections[2].closed()).await.expect("there is a spare one, the first");
        assert!(connections[..2].iter().all(|connection| connection.close_reason().is_none()));
        drop(slots);
        timeout(TEST_TIMEOUT, connections[1].closed()).await.expect("only one spare stays");
        assert!(connections[0].close_reason().is_none());
    }

    #[tokio::test]
    async fn unused_connection_closes_unless_it_is_kept() {
        let [a, kept, busy, unused] = ["a", "b", "c", "d"].map(|name| node(name, &[1]));
        let peers = Peers::new(a.endpoint.clone());
        peers.keep_connected(Some(vec![kept.addr]));
        let permit = peers.reserve_stream(busy.addr, Lane::Calls).await.expect("a peer");
        let all =
            [connection(&peers, &kept).await, permit.connection().clone(), connection(&peers, &unused).await];
        for _ in 0..UNUSED_CHECKS_MAX + 3 {
            peers.maintain_all_links().await;
        }
        assert_eq!(all.map(|connection| connection.close_reason().is_none()), [true, true, false]);
        assert!(connection(&peers, &unused).await.close_reason().is_none());
    }

    #[tokio::test]
    async fn closes_idle_connection_with_high_stream_peak() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let peers = Peers::new(a.endpoint.clone());
        let _maintenance = tokio::spawn(peers.clone().maintain_connections());
        let mut slots = Vec::new();
        for _ in 0..=PEAK_STREAMS_MAX {
            slots.push(peers.reserve_stream(b.addr, Lane::Streams).await.expect("room"));
        }

        let peaked = slots[0].connection().clone();
        slots.truncate(1);
        assert!(peaked.close_reason().is_none(), "a stream is still open");
        drop(slots);
        timeout(TEST_TIMEOUT, peaked.closed()).await.expect("the connection closes");
        assert!(peers.reserve_stream(b.addr, Lane::Streams).await.is_ok());
    }

    #[tokio::test]
    async fn keeps_old_connection_until_peer_accepts_new_secret() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let peers = Peers::new(a.endpoint.clone());
        let _renewing = tokio::spawn(peers.clone().maintain_connections());
        let first = connection(&peers, &b).await;
        // An operator has skipped a rotation step at the other node.
        set_secrets(&a, NEW_OLD);
        let refused = &b.endpoint.unauthenticated;
        wait_until("the new secret is tried", || refused.failures(crate::PeerChannel::Connection) > 1).await;
        assert_eq!(connection(&peers, &b).await.stable_id(), first.stable_id());
        set_secrets(&b, OLD_NEW);
        wait_for_replacement(&first, &peers, &b).await;
    }

    #[tokio::test]
    async fn replaces_lifeline_without_reporting_close() {
        use_fast_clock();
        let (a, b) = (node("a", &[1]), node("b", &[1]));
        let (addr, recorded) = relay::tcp(b.addr).await;
        let (lifelines, mut lifeline_events) = Lifelines::new(a.endpoint.clone());
        let peer = b.endpoint.greeting().node;
        lifelines.set_targets([(peer, addr)]);

        let event = timeout(TEST_TIMEOUT, lifeline_events.recv()).await.expect("a lifeline event");
        assert_eq!(event, Some(LifelineEvent::Alive(peer)));
        for list in [OLD_NEW, NEW_OLD] {
            set_secrets(&a, list);
            set_secrets(&b, list);
        }
        wait_until("a new lifeline opens", || recorded.connections() > 1).await;

        for node in [&b, &a] {
            set_secrets(node, NEW);
        }
        // Lifelines that the removed secret authenticated have yet to be replaced.
        wait_until("all are proved by the new secret", || recorded.open_connections() == 1).await;
        assert_eq!(lifeline_events.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(b.endpoint.unauthenticated.failures(crate::PeerChannel::Lifeline), 0);
    }
}
