//! Simulated nodes, whose states a test sets directly.

use super::bucket::{FaultyBucket, MemoryBucket, Network};
use super::checker::Checker;
use crate::{Duty, Repository, Source, SourceVersion, Uploader};
use async_trait::async_trait;
use bytes::Bytes;
use proto::id::ClusterSecret;
use proto::wire::{ChunkHash, StateHead, StateId, StateVersion};
use ringway_chaos::dice::SeededRng;
use ringway_metrics::Metrics;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(super) const HISTORY: Duration = Duration::from_secs(200);

pub(super) struct World {
    pub(super) bucket: Arc<FaultyBucket>,
    pub(super) metrics: Arc<Metrics>,
}

/// Dropping a node kills it.
pub(super) struct Node {
    pub(super) disk: Arc<Disk>,
    pub(super) uploader: Arc<Uploader>,
    task: JoinHandle<()>,
}

pub(super) struct Disk {
    pub(super) states: Mutex<BTreeMap<StateId, Version>>,
    clock: Arc<MemoryBucket>,
    skew_s: i64,
}

#[derive(Clone, Default)]
pub(super) struct Version {
    pub(super) head: StateHead,
    pub(super) hashes: Vec<ChunkHash>,
    data: BTreeMap<ChunkHash, Bytes>,
}

pub(super) fn key() -> ClusterSecret {
    ClusterSecret::from_entropy([1; 32])
}

pub(super) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let memory = Arc::new(MemoryBucket { objects: Mutex::default(), started: Instant::now() });
        let repository = Repository::with_bucket(memory.clone(), &key());
        let checker =
            Arc::new(Checker { repository, ledgers: Mutex::default(), violation: Mutex::default() });
        let rng = SeededRng::new(seed);
        let network =
            Network { rng, is_down: false, is_faulty: false, ignores_conditions: false, requests: 0 };
        Self {
            bucket: Arc::new(FaultyBucket { memory, checker, network: network.into() }),
            metrics: Metrics::new().into(),
        }
    }

    pub(super) fn network(&self) -> MutexGuard<'_, Network> {
        self.bucket.network.locked()
    }

    pub(super) fn repository(&self) -> &Repository {
        &self.bucket.checker.repository
    }

    pub(super) fn start_node(&self, skew_s: i64) -> Node {
        self.start_node_with_interval(skew_s, Duration::from_secs(2))
    }

    pub(super) fn start_node_with_interval(&self, skew_s: i64, interval: Duration) -> Node {
        let disk = Arc::new(Disk { states: Mutex::default(), clock: self.bucket.memory.clone(), skew_s });
        let repository = Arc::new(Repository::with_bucket(self.bucket.clone(), &key()));
        let uploader =
            Arc::new(Uploader::new(repository, disk.clone(), self.metrics.clone(), interval, HISTORY));
        let running = uploader.clone();
        Node { disk, uploader, task: tokio::spawn(async move { running.run().await }) }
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
