//! The interface to the states that a node backs up.

use async_trait::async_trait;
use proto::wire::{ChunkHash, ClusterIdentity, StateHead, StateId};
use std::io;

/// Receives a state that this node must back up, with its stored head.
pub type Duty<'a> = &'a mut dyn FnMut(StateId, &StateHead);

/// What the other nodes of the cluster have reported.
#[derive(Debug, Default)]
pub struct Peers {
    pub identities: Vec<ClusterIdentity>,
    pub has_silent: bool,
    /// Whether this node is draining.
    pub is_leaving: bool,
}

#[async_trait]
pub trait Source: Send + Sync {
    /// Waits until this node has found its cluster, and asks the other nodes for their identities.
    async fn peers(&self) -> Peers;

    /// Sets the identity that this node reports to others.
    fn announce(&self, identity: ClusterIdentity);

    /// Returns what [`Self::save_cut_off`] has last saved, perhaps in an earlier process.
    fn cut_off(&self) -> Option<(ClusterIdentity, u64)>;

    /// Saves on disk that this cluster was the writer, and could not reach the store at a Unix time.
    async fn save_cut_off(&self, cut_off: Option<(ClusterIdentity, u64)>);

    /// Reports that the repository has changes that this node's copy of a state lacks.
    fn report_outdated(&self, id: StateId);

    /// Returns the states whose backup has failed a verification since the last call.
    fn take_suspects(&self) -> Vec<StateId>;

    /// Visits the states and tombstones that this node must back up. Other nodes may back up the same ones.
    fn visit(&self, duty: Duty<'_>);

    /// Opens the stored version, which stays readable while the state changes.
    async fn open(&self, id: StateId) -> io::Result<Box<dyn SourceVersion>>;

    /// Reports that the repository knows of a deletion, so that the node may drop its tombstone.
    fn confirm_deletion(&self, id: StateId);

    /// Returns the node's wall clock, which may be wrong.
    fn now_s(&self) -> u64;

    /// Returns whether to keep each snapshot, given their ascending Unix times.
    fn thin(&self, times_s: &[u64], now_s: u64) -> Vec<bool>;
}

#[async_trait]
pub trait SourceVersion: Send + Sync {
    fn head(&self) -> &StateHead;

    /// Returns all chunks, in an order that changes little between versions. Empty for a tombstone.
    fn chunks(&self) -> &[ChunkHash];

    async fn read(&self, chunks: &[ChunkHash]) -> io::Result<Vec<Vec<u8>>>;
}
