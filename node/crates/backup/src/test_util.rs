//! A bucket in memory, and a faulty network in front of it.

use crate::Repository;
use crate::bucket::{Bucket, Visitor};
use crate::error::{BackupError, Result};
use async_trait::async_trait;
use bytes::Bytes;
use proto::id::ClusterSecret;
pub use ringway_chaos::dice::SeededRng;
use ringway_runtime::{BoxFuture, MutexExt};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest delay of a request. It outlasts several rounds of garbage collection.
const DELAY_MAX: Duration = Duration::from_secs(150);

pub struct MemoryBucket {
    /// Each object with its creation time.
    pub objects: Mutex<BTreeMap<String, (Bytes, u64)>>,
    pub started: Instant,
}

pub fn key() -> ClusterSecret {
    ClusterSecret::from_entropy([1; 32])
}

impl MemoryBucket {
    /// The Unix time at which a bucket starts.
    pub const EPOCH_S: u64 = 1_800_000_000;

    pub fn new() -> Arc<Self> {
        Arc::new(Self { objects: Mutex::default(), started: Instant::now() })
    }

    /// Returns a repository that has no faults or delays.
    pub fn repository(self: &Arc<Self>) -> Repository {
        Repository::with_bucket(self.clone(), &key())
    }

    pub fn now_s(&self) -> u64 {
        Self::EPOCH_S + self.started.elapsed().as_secs()
    }
}

#[async_trait]
impl Bucket for MemoryBucket {
    async fn create(&self, name: &str, data: Bytes) -> Result<()> {
        if self.objects.locked().contains_key(name) {
            Err(BackupError::Conflict)
        } else {
            self.put(name, data).await
        }
    }

    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.objects.locked().insert(name.to_owned(), (data, self.now_s()));
        Ok(())
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let (data, _) =
            self.objects.locked().get(name).cloned().ok_or(BackupError::Missing(name.to_owned()))?;
        let clamp = |offset| data.len().min(offset as usize);
        Ok(data.slice(range.map_or(0..data.len(), |range| clamp(range.start)..clamp(range.end))))
    }

    async fn list(&self, folder: &str, visit: Visitor<'_>) -> Result<()> {
        let prefix = format!("{folder}/");
        for (name, (_, time_s)) in self.objects.locked().range(prefix.clone()..) {
            let Some(name) = name.strip_prefix(&prefix) else { break };
            visit(name, *time_s);
        }
        Ok(())
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        self.objects.locked().retain(|name, _| !names.contains(name));
        Ok(())
    }
}

pub struct Network {
    pub rng: SeededRng,
    pub is_down: bool,
    pub is_faulty: bool,
    pub ignores_conditions: bool,
    pub requests: usize,
}

/// Is called with an object's name after each change.
pub type Observer = Arc<dyn Fn(String) -> BoxFuture<'static, ()> + Send + Sync>;

pub struct FaultyBucket {
    pub memory: Arc<MemoryBucket>,
    observer: Option<Observer>,
    pub network: Mutex<Network>,
}

impl FaultyBucket {
    pub fn new(memory: Arc<MemoryBucket>, seed: u64, observer: Option<Observer>) -> Arc<Self> {
        let rng = SeededRng::new(seed);
        let network =
            Network { rng, is_down: false, is_faulty: false, ignores_conditions: false, requests: 0 };
        Arc::new(Self { memory, observer, network: network.into() })
    }

    pub fn repository(self: &Arc<Self>) -> Repository {
        Repository::with_bucket(self.clone(), &key())
    }

    /// Runs a request in a task of its own, so that it can take effect after its sender has given up or died.
    async fn send<T: Send + 'static>(
        &self,
        changed: Option<String>,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (is_lost, is_unanswered, [there, back]) = {
            let network = &mut *self.network.locked();
            network.requests += 1;
            let mut happens = || network.is_faulty && network.rng.below(40) == 0;
            let [is_lost, is_unanswered, is_late, is_slow, is_abandoned] = [(); 5].map(|()| happens());
            let limit = |is_long| if is_long { DELAY_MAX } else { Duration::from_millis(40) };
            let delays =
                [is_late || is_abandoned, is_slow].map(|is_long| network.rng.duration(limit(is_long)));
            (is_lost || network.is_down, is_unanswered || is_abandoned, delays)
        };
        let failure = Err(BackupError::Store("injected".to_owned()));
        if is_lost {
            return failure;
        }

        let observer = self.observer.clone();
        let task = tokio::spawn(async move {
            sleep(there).await;
            let result = request.await;
            if let Some((name, observer)) = changed.filter(|_| result.is_ok()).zip(observer) {
                observer(name).await;
            }
            sleep(back).await;
            result
        });
        if is_unanswered { failure } else { task.await.unwrap_or(failure) }
    }
}

#[async_trait]
impl Bucket for FaultyBucket {
    async fn create(&self, name: &str, data: Bytes) -> Result<()> {
        if self.network.locked().ignores_conditions {
            return self.put(name, data).await;
        }
        let (memory, name) = (self.memory.clone(), name.to_owned());
        self.send(Some(name.clone()), async move { memory.create(&name, data).await }).await
    }

    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        let (memory, name) = (self.memory.clone(), name.to_owned());
        self.send(Some(name.clone()), async move { memory.put(&name, data).await }).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let (memory, name) = (self.memory.clone(), name.to_owned());
        self.send(None, async move { memory.get(&name, range).await }).await
    }

    async fn list(&self, folder: &str, visit: Visitor<'_>) -> Result<()> {
        let (memory, folder) = (self.memory.clone(), folder.to_owned());
        let request = async move {
            let mut found = Vec::new();
            memory.list(&folder, &mut |name, time_s| found.push((name.to_owned(), time_s))).await?;
            Ok(found)
        };
        for (name, time_s) in self.send(None, request).await? {
            visit(&name, time_s);
        }
        Ok(())
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        let memory = self.memory.clone();
        self.send(names.first().cloned(), async move { memory.delete(names).await }).await
    }
}
