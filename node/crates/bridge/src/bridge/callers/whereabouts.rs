//! Finds out that a caller has moved here, away from a server with unsaved memory.
//!
//! A caller without a session and without state has no record. So all nodes remember which node has served the caller's
//! latest tool call, and exchange that again with the first call after a change of the nodes. No call waits for that.

use proto::id::{Principal, RouteId};
use ringway_runtime::{BoxFuture, MutexExt};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

/// At 40 bytes each. A forgotten caller is announced again with its next tool call.
const CALLERS_MAX: usize = 100_000;

type Key = (RouteId, Principal);
type Carrier = Box<dyn Fn(Sighting) -> BoxFuture<'static, bool> + Send + Sync>;

/// A caller's request at a node. Nodes exchange this value as JSON, so its fields keep their names.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Sighting {
    key: Key,
    node: u64,
    is_call: bool,
}

#[derive(derive_more::Debug)]
#[debug("Whereabouts")]
pub struct Whereabouts {
    /// Random, so that a restarted node counts as another one.
    me: u64,
    last_calls: Mutex<HashMap<Key, LastCall>>,
    node_changes: AtomicU64,
    carrier: OnceLock<Carrier>,
}

#[derive(Clone, Copy)]
struct LastCall {
    node: u64,
    node_changes: u64,
}

impl Default for Whereabouts {
    fn default() -> Self {
        let me = ringway_os::random().map_or(0, u64::from_le_bytes);
        Self { me, last_calls: Mutex::default(), node_changes: 0.into(), carrier: OnceLock::new() }
    }
}

impl Whereabouts {
    /// Sets the function that has all nodes [answer](Self::answer), and yields whether any has said yes.
    pub fn set_carrier(&self, carry: impl Fn(Sighting) -> BoxFuture<'static, bool> + Send + Sync + 'static) {
        self.carrier.get_or_init(|| Box::new(carry));
    }

    /// Records a change of the nodes, after which any node may have missed a call.
    pub fn doubt_all(&self) {
        self.node_changes.fetch_add(1, Relaxed);
    }

    /// Returns whether the caller's previous tool call went to another node than the one that asks.
    pub fn answer(&self, sighting: Sighting) -> bool {
        sighting.node != self.me && self.record(sighting).is_some_and(|last| last.node != sighting.node)
    }

    /// Asks about a caller whose server starts, so that the answer is known at the first tool call.
    pub(super) fn look_up(self: &Arc<Self>, key: Key) {
        let (this, sighting) = (self.clone(), Sighting { key, node: self.me, is_call: false });
        if self.record(sighting).is_none() {
            self.ask(sighting, move || {
                _ = this
                    .last_calls
                    .locked()
                    .entry(key)
                    .or_insert(LastCall { node: !this.me, node_changes: 0 })
            });
        }
    }

    /// Runs `on_move` as soon as the previous tool call is known to have gone to another node.
    pub(super) fn record_call(&self, key: Key, on_move: impl FnOnce() + Send + 'static) {
        let sighting = Sighting { key, node: self.me, is_call: true };
        match self.record(sighting) {
            Some(last) if last.node != self.me => {
                on_move();
                self.ask(sighting, || {});
            }
            Some(last) if last.node_changes == self.node_changes.load(Relaxed) => {}
            Some(_) | None => self.ask(sighting, on_move),
        }
    }

    /// Returns the previous tool call.
    fn record(&self, Sighting { key, node, is_call }: Sighting) -> Option<LastCall> {
        let mut last_calls = self.last_calls.locked();
        if last_calls.len() >= CALLERS_MAX {
            last_calls.clear();
        }
        if is_call {
            last_calls.insert(key, LastCall { node, node_changes: self.node_changes.load(Relaxed) })
        } else {
            last_calls.get(&key).copied()
        }
    }

    fn ask(&self, sighting: Sighting, on_move: impl FnOnce() + Send + 'static) {
        if let Some(has_moved) = self.carrier.get().map(|carry| carry(sighting)) {
            ringway_runtime::spawn(async { has_moved.await.then(on_move) });
        }
    }
}

#[cfg(test)]
#[tokio::test]
async fn each_move_is_reported_once() {
    let nodes = Arc::new(Mutex::new(Vec::<Arc<Whereabouts>>::new()));
    let join = || {
        let (node, all) = (Arc::<Whereabouts>::default(), nodes.clone());
        node.set_carrier(move |sighting| {
            let moves = all.locked().iter().filter(|node| node.answer(sighting)).count();
            Box::pin(async move { moves > 0 })
        });
        nodes.locked().push(node.clone());
        node
    };
    let key = (RouteId(1), Principal::ANYONE);
    let is_told = async |node: &Whereabouts| {
        let (tell, told) = tokio::sync::oneshot::channel();
        node.record_call(key, || _ = tell.send(()));
        told.await.is_ok()
    };

    let (a, b) = (join(), join());
    b.look_up(key);
    assert!(!is_told(&a).await && !is_told(&a).await);
    nodes.locked().remove(0);
    for node in [&join(), &b] {
        assert!(is_told(node).await && !is_told(node).await);
    }

    // All peers are replaced, and then `b` misses a call.
    nodes.locked().clear();
    let c = join();
    b.doubt_all();
    assert!(!is_told(&b).await && is_told(&c).await);
    b.doubt_all();
    assert!(is_told(&b).await);
}
