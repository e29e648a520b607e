//! One cluster with its link to the store.

use crate::{Offsite, RestoreError, RestoreOutcome, RestoreRequest};
use proto::id::Principal;
use proto::wire::{ChunkHash, StateContent, StateId, StateLabel};
use ringway_backup::test_util::{FaultyBucket, MemoryBucket, Network};
use ringway_metrics::Metrics;
use ringway_runtime::MutexExt;
use ringway_state::maintenance::Maintenance;
use ringway_state::recovery::{self, Occasion};
use ringway_state::test_util::{Cluster, ROUTE};
use ringway_state::{Checkout, OpenMode, Result, States, caller_state_id, operations};
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub(super) const NODES: &str = "abc";
const INTERVAL: Duration = Duration::from_secs(2);
const HISTORY: Duration = Duration::from_secs(3_600);

pub(super) struct Site {
    pub(super) cluster: Cluster,
    link: Arc<FaultyBucket>,
    nodes: BTreeMap<char, Node>,
}

struct Node {
    offsite: Arc<Offsite>,
    task: JoinHandle<()>,
}

pub(super) fn id_of(caller: u8) -> StateId {
    caller_state_id(ROUTE, Principal([caller; 16]))
}

pub(super) async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

impl Site {
    /// Creates a site whose nodes have not started yet.
    pub(super) fn new(bucket: &Arc<MemoryBucket>, seed: u64) -> Self {
        let cluster = Cluster::on_paused_clock(bucket.started, Duration::from_secs(MemoryBucket::EPOCH_S));
        Self { cluster, link: FaultyBucket::new(bucket.clone(), seed, None), nodes: BTreeMap::new() }
    }

    pub(super) fn network(&self) -> MutexGuard<'_, Network> {
        self.link.network.locked()
    }

    pub(super) async fn start(&mut self, names: &str) {
        let mut repositories = Vec::new();
        for _ in names.chars() {
            let repository = self.link.repository();
            let _ = tokio::time::timeout(Duration::from_secs(3), repository.probe()).await;
            repositories.push(Arc::new(repository));
        }
        self.cluster.start(names);
        for (name, repository) in names.chars().zip(repositories) {
            let states = self.cluster.node(name);
            let offsite =
                Arc::new(Offsite::new(repository, states, &Metrics::new().into(), INTERVAL, HISTORY));
            let (running, maintenance) = (offsite.clone(), Maintenance::run(states.clone()));
            let task = tokio::spawn(async move { tokio::join!(running.run(), maintenance).0 });
            self.nodes.insert(name, Node { offsite, task });
        }
    }

    pub(super) async fn kill(&mut self, names: &str) {
        self.nodes.retain(|name, _| !names.contains(*name));
        names.chars().for_each(|name| self.cluster.remove(name));
        pass(10).await;
    }

    /// Kills all nodes, and starts new ones with empty disks.
    pub(super) async fn replace(&mut self) {
        self.kill(NODES).await;
        self.cluster.wipe(NODES);
        self.start(NODES).await;
    }

    /// Returns a running node. Any `choice` is valid.
    pub(super) fn node(&self, choice: usize) -> &Offsite {
        &self.nodes.values().nth(choice % self.nodes.len()).expect("a running node").offsite
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Offsite> {
        self.nodes.values().map(|node| &*node.offsite)
    }

    /// Waits until no node reports a lag, and returns whether that happened in time.
    pub(super) async fn wait_for_uploads(&self) -> bool {
        for _ in 0..100 {
            pass(3).await;
            if self.nodes().all(|node| node.uploader.as_ref().is_some_and(|uploader| uploader.lag_s() == 0)) {
                return true;
            }
        }
        false
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        assert!(!self.task.is_finished() || std::thread::panicking(), "a node has panicked");
        self.task.abort();
    }
}

/// A caller's use of its state, which holds one number.
pub(super) struct Visit {
    checkout: Checkout,
    states: Arc<States>,
}

impl Visit {
    pub(super) async fn begin(node: &Offsite, caller: u8) -> Result<Self> {
        let label = StateLabel {
            route: ROUTE.to_owned(),
            caller: Some(Principal([caller; 16])),
            content: StateContent::Text,
            ..StateLabel::default()
        };
        let volume = node.states.open(id_of(caller), OpenMode::OrCreate(&label)).await?;
        Ok(Self { checkout: Checkout::new(&node.states, volume).await?, states: node.states.clone() })
    }

    pub(super) fn read(&self) -> Option<u64> {
        self.checkout.text().as_ref().map(|text| text.parse().expect("a number"))
    }

    /// Returns whether the caller gets a notice of lost changes. The next write records that.
    pub(super) fn is_told_of_loss(&self) -> bool {
        self.checkout.is_incomplete
    }

    pub(super) async fn write(&mut self, number: u64) -> Result<()> {
        self.checkout.begin_save().await.commit(Some(number.to_string().into()), false).await
    }

    /// Keeps the state open as an idle server does, until the state is evicted.
    pub(super) async fn idle(self) {
        self.evicted().await;
    }

    pub(super) async fn evicted(&self) {
        self.checkout.evicted().await;
    }

    /// Returns the root of this node's copy. A write that has failed may have changed it too.
    pub(super) fn root(&self) -> Option<ChunkHash> {
        self.states.holder().head(self.checkout.volume.id)?.root
    }
}

pub(super) async fn delete(node: &Offsite, caller: u8) -> Result<()> {
    let _ = recovery::recover(&node.states, id_of(caller), Occasion::Command).await;
    operations::delete(&node.states, id_of(caller)).await
}

pub(super) async fn restore(
    node: &Offsite,
    caller: u8,
    request: RestoreRequest,
) -> std::result::Result<RestoreOutcome, RestoreError> {
    node.restore(id_of(caller), request, |_| {}).await
}
