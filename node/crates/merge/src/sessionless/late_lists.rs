//! Tells all of a caller's subscriptions about a list that has arrived too late for its request. The subscription may
//! be at another node, or have another view because the caller's token has changed.

use super::view::CallerView;
use crate::cache_key::KeyHasher;
use crate::gateway::Client;
use crate::list_items::ListKind;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

/// Nodes exchange this value as JSON, so its fields keep their names.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LateList {
    pub(super) view: ViewId,
    pub(super) kind: ListKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ViewId {
    /// A digest of the route and the caller, which is the same at all nodes.
    audience: [u8; 32],
    nonce: u64,
}

#[derive(Default)]
pub struct LateLists {
    /// Includes the views that only a subscription keeps alive.
    views: Mutex<BTreeMap<ViewId, Weak<CallerView>>>,
}

impl ViewId {
    pub(super) fn new(client: &Client) -> Self {
        let mut hasher = KeyHasher::default();
        hasher.add(&client.route.path).add(client.principal.0);
        if let Some(address) = client.address.filter(|_| client.route.auth.is_none()) {
            hasher.add(address.to_string());
        }
        Self { audience: hasher.finish().into(), nonce: ringway_os::random().map_or(0, u64::from_le_bytes) }
    }
}

impl LateLists {
    pub fn deliver(&self, LateList { view: origin, kind }: LateList) {
        let audience = ViewId { nonce: 0, ..origin }..=ViewId { nonce: u64::MAX, ..origin };
        // Collected first, since dropping a view takes the lock.
        let views =
            Vec::from_iter(self.views.locked().range(audience).filter_map(|(_, view)| view.upgrade()));
        for view in views.iter().filter(|view| view.id != origin) {
            view.mounts.iter().for_each(|mount| mount.member.expire_lists());
            let _ = view.changes.send(kind);
        }
    }

    pub(super) fn add(&self, view: &Arc<CallerView>) {
        self.views.locked().insert(view.id, Arc::downgrade(view));
    }

    pub(super) fn remove(&self, id: ViewId) {
        self.views.locked().remove(&id);
    }
}
