//! Gossip that reaches each node with a delay of its own.

use super::world::World;
use crate::Neighbors;
use proto::id::NodeRef;
use ringway_runtime::MutexExt;
use ringway_state::rng::Rng;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// About three times the delay on a healthy network.
const DELAY_MS_MAX: usize = 5_000;

pub(super) struct Announcement {
    node: NodeRef,
    time: Instant,
    load: Arc<str>,
}

#[derive(Debug)]
pub(super) struct Gossip {
    world: Weak<World>,
    me: NodeRef,
    rng: Rng,
}

impl Gossip {
    pub(super) fn new(world: &Arc<World>, me: NodeRef) -> Self {
        Self { world: Arc::downgrade(world), me, rng: world.new_rng() }
    }

    fn world(&self) -> Arc<World> {
        self.world.upgrade().expect("a running world")
    }
}

impl Neighbors for Gossip {
    fn announce(&self, load: String) {
        let (world, time) = (self.world(), Instant::now());
        let load = world.distort_load(&load).into();
        world.announcements.locked().push(Announcement { node: self.me, time, load });
    }

    fn announced(&self, node: NodeRef) -> Option<Arc<str>> {
        let delay = self.rng.millis(500..DELAY_MS_MAX);
        let has_arrived = |sent: &&Announcement| sent.node == node && sent.time.elapsed() >= delay;
        self.world().announcements.locked().iter().rfind(has_arrived).map(|sent| sent.load.clone())
    }

    fn successors(&self, key: &[u8]) -> Vec<NodeRef> {
        let mut nodes = self.world().nodes();
        nodes
            .sort_by_cached_key(|node| BuildHasherDefault::<DefaultHasher>::new().hash_one((key, node.name)));
        nodes.iter().map(|node| node.id).collect()
    }
}
