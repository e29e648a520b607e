//! Simulated nodes, whose states a test sets directly.

use super::checker::Checker;
use crate::test_util::{FaultyBucket, MemoryBucket, Network};
use crate::{Duty, Election, Peers, Repository, Selection, Source, SourceVersion, Uploader};
use async_trait::async_trait;
use bytes::Bytes;
use proto::wire::{ChunkHash, ClusterIdentity, StateHead, StateId, StateVersion};
use ringway_metrics::Metrics;
use ringway_runtime::{MutexExt, boxed};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::task::JoinHandle;

pub(super) const HISTORY: Duration = Duration::from_secs(200);

pub(super) struct World {
    pub(super) bucket: Arc<FaultyBucket>,
    pub(super) checker: Arc<Checker>,
    pub(super) metrics: Arc<Metrics>,
    /// What the nodes of the present cluster have announced.
    identities: Mutex<Identities>,
}

type Identities = Arc<Mutex<Vec<ClusterIdentity>>>;

/// Dropping a node kills it.
pub(super) struct Node {
    pub(super) disk: Arc<Disk>,
    pub(super) uploader: Arc<Uploader>,
    pub(super) election: Arc<Election>,
    task: JoinHandle<()>,
}

pub(super) struct Disk {
    pub(super) states: Mutex<BTreeMap<StateId, Version>>,
    pub(super) suspects: Mutex<Vec<StateId>>,
    identities: Identities,
    clock: Arc<MemoryBucket>,
    skew_s: i64,
}

#[derive(Clone, Default)]
pub(super) struct Version {
    pub(super) head: StateHead,
    pub(super) hashes: Vec<ChunkHash>,
    data: BTreeMap<ChunkHash, Bytes>,
}

pub(super) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let memory = MemoryBucket::new();
        let repository = memory.repository();
        let checker =
            Arc::new(Checker { repository, ledgers: Mutex::default(), violation: Mutex::default() });
        let observing = checker.clone();
        let observer = move |name: String| {
            let checker = observing.clone();
            boxed(async move { checker.check_after_change(&name).await })
        };
        let bucket = FaultyBucket::new(memory, seed, Some(Arc::new(observer)));
        Self { bucket, checker, metrics: Metrics::new().into(), identities: Mutex::default() }
    }

    pub(super) fn network(&self) -> MutexGuard<'_, Network> {
        self.bucket.network.locked()
    }

    pub(super) fn repository(&self) -> &Repository {
        &self.checker.repository
    }

    pub(super) async fn select(&self, id: StateId, at_s: Option<u64>) -> crate::Result<Selection> {
        self.bucket.memory.repository().look_up(id).await?.select(None, at_s)
    }

    /// Makes the nodes that start from now on another cluster.
    pub(super) fn begin_cluster(&self) {
        std::mem::take(&mut *self.identities.locked());
    }

    pub(super) fn start_node(&self, skew_s: i64) -> Node {
        self.start_node_with_interval(skew_s, Duration::from_secs(2))
    }

    pub(super) fn start_node_with_interval(&self, skew_s: i64, interval: Duration) -> Node {
        let (clock, identities) = (self.bucket.memory.clone(), self.identities.locked().clone());
        let disk = Arc::new(Disk {
            states: Mutex::default(),
            suspects: Mutex::default(),
            identities,
            clock,
            skew_s,
        });
        let repository = Arc::new(self.bucket.repository());
        let election = Arc::new(Election::new(repository.clone(), disk.clone()));
        let uploader = Uploader::new(
            repository,
            election.clone(),
            disk.clone(),
            self.metrics.clone(),
            interval,
            HISTORY,
        );
        let uploader = Arc::new(uploader);
        let (electing, running) = (election.clone(), uploader.clone());
        let task = tokio::spawn(async move { tokio::join!(electing.run(), running.run()).0 });
        Node { disk, uploader, election, task }
    }
}

impl Node {
    pub(super) fn store(&self, id: StateId, version: &Version) {
        self.disk.states.locked().insert(id, version.clone());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        assert!(!self.task.is_finished() || std::thread::panicking(), "an uploader has panicked");
        self.task.abort();
    }
}

impl Version {
    /// Begins a lineage.
    pub(super) fn new(term: u64) -> Self {
        let version = StateVersion { history: term, term, seq: 0 };
        Self { head: StateHead { version, ..StateHead::default() }, ..Self::default() }
    }

    /// Replaces the chunk at `index`, or appends one. The new chunk is unique, and serves as the root.
    pub(super) fn write(&mut self, index: usize, len: usize) -> &Self {
        self.head.version.seq += 1;
        self.head.changes += 1;
        let data = [format!("secret {:?}", self.head.version).into_bytes(), vec![0; len]].concat();
        let hash = blake3::hash(&data).into();
        match self.hashes.get_mut(index) {
            Some(old) => drop(self.data.remove(&std::mem::replace(old, hash))),
            None => self.hashes.push(hash),
        }
        self.data.insert(hash, data.into());
        self.head.root = Some(hash);
        self
    }

    /// Continues in `term` after a restart.
    pub(super) fn resume(&mut self, term: u64) -> &Self {
        let stored = self.head.clone();
        self.head.version = StateVersion { term, seq: 1, ..stored.version };
        self.head.takeover_term = Some(term);
        self.head.record_resumption(&stored);
        self
    }

    pub(super) fn delete(&mut self) -> &Self {
        self.head.lineage.deleted_after = Some(self.head.version);
        self.replace(None, Vec::new());
        self
    }

    pub(super) fn replace(&mut self, root: Option<ChunkHash>, chunks: Vec<Vec<u8>>) {
        self.head.version.seq += 1;
        self.head.root = root;
        self.data = chunks.into_iter().map(|data| (blake3::hash(&data).into(), data.into())).collect();
        self.hashes = self.data.keys().copied().collect();
    }
}

#[async_trait]
impl SourceVersion for Version {
    fn head(&self) -> &StateHead {
        &self.head
    }

    fn chunks(&self) -> &[ChunkHash] {
        &self.hashes
    }

    async fn read(&self, chunks: &[ChunkHash]) -> io::Result<Vec<Vec<u8>>> {
        Ok(chunks.iter().map(|hash| self.data[hash].to_vec()).collect())
    }
}

#[async_trait]
impl Source for Disk {
    async fn peers(&self) -> Peers {
        Peers { identities: self.identities.locked().clone(), ..Peers::default() }
    }

    fn announce(&self, identity: ClusterIdentity) {
        let mut identities = self.identities.locked();
        identities.retain(|other| other.id != identity.id);
        identities.push(identity);
    }

    fn cut_off(&self) -> Option<(ClusterIdentity, u64)> {
        None
    }

    async fn save_cut_off(&self, _: Option<(ClusterIdentity, u64)>) {}

    fn report_outdated(&self, _: StateId) {}

    fn take_suspects(&self) -> Vec<StateId> {
        std::mem::take(&mut self.suspects.locked())
    }

    fn visit(&self, duty: Duty<'_>) {
        for (id, version) in self.states.locked().iter() {
            duty(*id, &version.head);
        }
    }

    async fn open(&self, id: StateId) -> io::Result<Box<dyn SourceVersion>> {
        Ok(Box::new(self.states.locked().get(&id).cloned().ok_or(io::ErrorKind::NotFound)?))
    }

    fn confirm_deletion(&self, _: StateId) {}

    fn now_s(&self) -> u64 {
        self.clock.now_s().saturating_add_signed(self.skew_s)
    }

    /// Drops many snapshots, so that objects often become garbage.
    fn thin(&self, times_s: &[u64], now_s: u64) -> Vec<bool> {
        times_s.iter().map(|time_s| time_s + 10 > now_s || time_s % 5 == 0).collect()
    }
}
