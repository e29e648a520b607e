//! Presents a node's states to the uploader and the election.

use async_trait::async_trait;
use proto::wire::{ChunkHash, ClusterIdentity, StateHead, StateId};
use ringway_backup::{Duty, Peers, Source, SourceVersion};
use ringway_state::States;
use ringway_state::decide::thinning;
use ringway_state::offsite::{self, StoredVersion};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

pub(crate) struct LocalStates {
    pub(crate) states: Arc<States>,
    pub(crate) outdated: mpsc::UnboundedSender<StateId>,
}

struct LocalVersion(StoredVersion);

#[async_trait]
impl Source for LocalStates {
    async fn peers(&self) -> Peers {
        let (identities, is_whole) = offsite::peer_identities(&self.states).await;
        Peers { identities, has_silent: !is_whole, is_leaving: self.states.network().is_draining() }
    }

    fn announce(&self, identity: ClusterIdentity) {
        offsite::announce_identity(&self.states, identity);
    }

    fn cut_off(&self) -> Option<(ClusterIdentity, u64)> {
        offsite::cut_off(&self.states)
    }

    async fn save_cut_off(&self, cut_off: Option<(ClusterIdentity, u64)>) {
        // A failing disk is reported elsewhere.
        let _ = offsite::save_cut_off(&self.states, cut_off).await;
    }

    fn report_outdated(&self, id: StateId) {
        let _ = self.outdated.send(id);
    }

    fn take_suspects(&self) -> Vec<StateId> {
        offsite::take_suspects(&self.states)
    }

    fn visit(&self, duty: Duty<'_>) {
        offsite::visit_duties(&self.states, duty);
    }

    async fn open(&self, id: StateId) -> io::Result<Box<dyn SourceVersion>> {
        Ok(Box::new(LocalVersion(StoredVersion::open(&self.states, id).await.map_err(io::Error::other)?)))
    }

    fn confirm_deletion(&self, id: StateId) {
        offsite::confirm_deletion(&self.states, id);
    }

    fn now_s(&self) -> u64 {
        self.states.store().now_s()
    }

    fn thin(&self, times_s: &[u64], now_s: u64) -> Vec<bool> {
        let times_ms: Vec<_> = times_s.iter().map(|time_s| time_s * 1_000).collect();
        thinning::thin(&times_ms, now_s * 1_000, Duration::MAX)
    }
}

#[async_trait]
impl SourceVersion for LocalVersion {
    fn head(&self) -> &StateHead {
        &self.0.head
    }

    fn chunks(&self) -> &[ChunkHash] {
        &self.0.chunks
    }

    async fn read(&self, chunks: &[ChunkHash]) -> io::Result<Vec<Vec<u8>>> {
        self.0.read(chunks.to_vec()).await.map_err(io::Error::other)
    }
}
