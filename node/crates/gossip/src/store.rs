//! chitchat as the store of all nodes' keys.

use crate::carrier::GossipTransport;
use crate::nodes::READS_SUMMARIES;
use crate::timers::{CHITCHAT_INTERVAL, DEAD_NODE_GRACE};
use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat};
use proto::id::ClusterName;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// chitchat's failure detector only decides when a dead node is removed.
const PHI_THRESHOLD: f64 = 3.0;
const SAMPLING_WINDOW: usize = 4;

pub(super) struct Store {
    pub(super) handle: ChitchatHandle,
    pub(super) cluster: ClusterName,
    changed_keys: Arc<AtomicU64>,
}

/// Differs after any change of a key or of the number of nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Revision(u64, usize);

impl Store {
    pub(super) async fn start(
        id: ChitchatId,
        cluster: ClusterName,
        transport: &GossipTransport,
    ) -> anyhow::Result<Self> {
        let config = ChitchatConfig {
            listen_addr: id.gossip_advertise_addr,
            chitchat_id: id,
            cluster_id: format!("{cluster}/1"),
            gossip_interval: CHITCHAT_INTERVAL,
            seed_nodes: Vec::new(), // `seeds` contacts them, and resolves their names more often
            failure_detector_config: FailureDetectorConfig::new(
                PHI_THRESHOLD,
                SAMPLING_WINDOW,
                6 * CHITCHAT_INTERVAL,
                CHITCHAT_INTERVAL,
                DEAD_NODE_GRACE,
            ),
            marked_for_deletion_grace_period: DEAD_NODE_GRACE,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let handle = spawn_chitchat(config, vec![(READS_SUMMARIES.into(), String::new())], transport).await?;

        let changed_keys = Arc::<AtomicU64>::default();
        let counter = changed_keys.clone();
        handle
            .chitchat()
            .lock()
            .await
            .subscribe_event("", move |_| _ = counter.fetch_add(1, Relaxed))
            .forever();
        Ok(Self { handle, cluster, changed_keys })
    }

    pub(super) fn revision(&self, chitchat: &Chitchat) -> Revision {
        Revision(self.changed_keys.load(Relaxed), chitchat.node_states().len())
    }

    pub(super) async fn read<T>(&self, read: impl Fn(&Chitchat, &ClusterName) -> T) -> T {
        self.handle.with_chitchat(|chitchat| read(chitchat, &self.cluster)).await
    }
}
