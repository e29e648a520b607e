//! Carries the frames of a link to another node's store of saved states, or to one of its processes.

use super::Links;
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{Lane, Phase, StateStream};
use ringway_peer::{OpenStream, copy_frames};
use ringway_runtime::awake;
use tokio::sync::mpsc;

impl Links {
    /// Carries frames until either end closes the link, or the peer is lost.
    pub async fn carry(
        &self,
        to: NodeRef,
        opening: StateStream,
        received: mpsc::Sender<Bytes>,
        to_send: mpsc::Receiver<Bytes>,
    ) {
        let Some(stream) = self.open_when_alive(to, opening, &received).await else { return };
        // A link to a store exists only while a request waits. A link to a process may be idle, so its user probes.
        tokio::select! {
            () = copy_frames(stream.reader, stream.writer, received, to_send) => {}
            never = self.peer(to).keep_probing(), if matches!(opening, StateStream::Store) => match never {},
        }
    }

    /// Waits for a silent peer until the peer responds or ends, or the link's user gives up.
    async fn open_when_alive(
        &self,
        to: NodeRef,
        opening: StateStream,
        received: &mpsc::Sender<Bytes>,
    ) -> Option<OpenStream> {
        let peer = self.peer(to);
        let deadline = awake::Instant::now() + self.cluster.takeover_time_max();
        loop {
            if !peer.is_alive() && self.awaits_sign_of_life(to) {
                tokio::select! {
                    alive = awake::timeout_at(deadline, peer.wait_alive()) => alive.ok()?,
                    () = self.wait_until_not_awaited(to) => return None,
                    () = received.closed() => return None,
                }
            }
            let opened = self.open(to, opening).await;
            if opened.is_some() || peer.is_alive() || !self.awaits_sign_of_life(to) {
                return opened;
            }
        }
    }

    async fn open(&self, to: NodeRef, opening: StateStream) -> Option<OpenStream> {
        let addr = self.cluster.topology().view.get(to)?.peer;
        // Avoid the calls lane, where large transfers would delay calls.
        let mut stream = self.peers.open_stream(to, addr, Lane::Streams).await?;
        stream.writer.write_message(&opening).await.ok()?;
        Some(stream)
    }

    /// A node that is joining or has drained may serve links without answering probes.
    fn awaits_sign_of_life(&self, node: NodeRef) -> bool {
        let topology = self.cluster.topology();
        let is_in_cluster = topology.view.get(node).is_some_and(|info| match info.phase {
            Phase::Active => true,
            Phase::Draining => !topology.owns_nothing(node),
            Phase::Joining | Phase::Dead => false,
        });
        is_in_cluster && self.peer(node).can_probe()
    }

    async fn wait_until_not_awaited(&self, node: NodeRef) {
        loop {
            let changed = self.cluster.changed(); // registers before the check
            if !self.awaits_sign_of_life(node) {
                return;
            }
            changed.await;
        }
    }
}
