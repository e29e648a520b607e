//! The interface between durable state and the cluster.

use crate::timers::FRAME_TIMEOUT;
use bytes::Bytes;
use proto::id::{NodeName, NodeRef, Zone};
use proto::wire::StateStream;
use ringway_cluster::SeatStatus;
use ringway_runtime::BoxFuture;
use ringway_runtime::awake::timeout;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::futures::Notified;
use tokio::sync::mpsc;

const FRAMES_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatePeer {
    pub name: NodeName,
    pub node: NodeRef,
    /// The address that other nodes dial.
    pub address: SocketAddr,
    pub zone: Option<Zone>,
    /// Whether the node is neither joining nor draining.
    pub is_active: bool,
    pub is_draining: bool,
}

/// Whether a node has found live peers at its seed addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seeds {
    Reached,
    Missing,
    /// An operator has forgotten the nodes of the missing seeds.
    Forgotten,
}

pub trait Network: Debug + Send + Sync {
    fn me(&self) -> StatePeer;

    /// Returns the other live peers that can store state.
    fn others(&self) -> Vec<StatePeer>;

    /// Returns whether the peer held no state a moment ago, as far as this node knows without asking.
    fn was_empty(&self, _node: NodeRef) -> bool {
        false
    }

    /// Returns whether every node expects that a holder may lack the latest change. A node of 0.8.0 does not, and neither
    /// does one with `min_state_copies = 1`, which must be able to continue from its own copy.
    fn may_holders_lag(&self) -> bool {
        true
    }

    /// Returns whether so many nodes are joining that work with every peer should wait.
    fn is_forming(&self) -> bool {
        false
    }

    fn is_leased(&self) -> bool;

    /// Returns how often this node has regained its lease without the witnesses that could have declared it dead.
    fn lease_rebuilds(&self) -> u64;

    /// Returns how often this node has acquired its lease after a time without one.
    fn lease_lapses(&self) -> u64;

    /// Returns how long a silent peer may remain among the [`others`](Self::others).
    fn takeover_time_max(&self) -> Duration;

    /// Returns whether this node has begun to drain.
    fn is_draining(&self) -> bool;

    fn seeds(&self) -> Seeds;

    /// Returns the seeds as configured.
    fn seed_names(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Returns whether an operator has declared the node permanently gone.
    fn is_forgotten(&self, name: &NodeName) -> bool;

    fn seat_of(&self, _name: &NodeName) -> SeatStatus {
        SeatStatus::Unknown
    }

    /// Returns whether the process of an absent node is known to have exited, as opposed to being silent.
    fn has_exited(&self, _name: &NodeName) -> bool {
        true
    }

    /// Returns whether the cluster has agreed that this incarnation has ended.
    fn has_ended(&self, node: NodeRef) -> bool;

    /// Returns whether this incarnation can't serve any more: it has ended, or its process is known to have exited.
    fn is_gone(&self, node: NodeRef) -> bool;

    /// Reports an incarnation that ended before the cluster restarted, so that its sessions get an heir.
    fn report_ended(&self, node: NodeRef);

    /// Resolves at the next change of the membership, the verdicts, the seeds, or this node's phase or lease. Changes
    /// count from this call on, not from the first poll, so call this before reading what may change.
    ///
    /// A silent peer that responds again is no change.
    fn changed(&self) -> Notified<'_>;

    /// Probes a peer, and returns whether the peer has recently shown that it is alive.
    fn is_alive(&self, node: NodeRef) -> bool;

    /// Probes a peer until the peer [is alive](Self::is_alive). Never resolves for a peer that has ended.
    fn wait_alive(&self, node: NodeRef) -> BoxFuture<'_, ()>;

    /// Probes a peer whose response is due. A peer that stays silent then gets a verdict, which closes its links.
    fn keep_probing(&self, node: NodeRef) -> BoxFuture<'_, Infallible>;

    /// Opens a link to a node. The first frame waits for a sign of life, and the link closes if the node is lost. A link
    /// to a store keeps probing by itself.
    fn connect(&self, to: NodeRef, stream: StateStream) -> FrameLink;
}

impl dyn Network + '_ {
    /// Waits for the next frame from a peer's host, while probing the peer. Returns `None` if the link closes.
    pub async fn reply(&self, node: NodeRef, link: &mut FrameLink) -> Option<Bytes> {
        tokio::select! {
            biased;
            frame = link.from.recv() => frame,
            never = self.keep_probing(node) => match never {},
        }
    }

    /// Waits for a condition that only a [change](Network::changed) of the cluster can make true.
    pub async fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        loop {
            let changed = self.changed();
            if condition() {
                return;
            }
            changed.await;
        }
    }
}

/// One end of a bidirectional channel of frames.
#[derive(Debug)]
pub struct FrameLink {
    pub to: mpsc::Sender<Bytes>,
    pub from: mpsc::Receiver<Bytes>,
}

impl FrameLink {
    pub fn pair() -> (Self, Self) {
        let (to_b, from_a) = mpsc::channel(FRAMES_MAX);
        let (to_a, from_b) = mpsc::channel(FRAMES_MAX);
        (Self { to: to_b, from: from_b }, Self { to: to_a, from: from_a })
    }

    pub async fn send(&self, frame: impl Into<Bytes>) -> io::Result<()> {
        timeout(FRAME_TIMEOUT, self.to.send(frame.into())).await?.map_err(|_| closed_error())
    }

    pub async fn receive(&mut self) -> io::Result<Bytes> {
        timeout(FRAME_TIMEOUT, self.from.recv()).await?.ok_or_else(closed_error)
    }

    pub async fn send_json(&self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        self.send(serde_json::to_vec(message)?).await
    }

    pub async fn receive_json<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.receive().await?)?)
    }
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the node can't be reached")
}
