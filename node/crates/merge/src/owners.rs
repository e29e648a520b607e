//! Records which member has a progress token or a URI in a session, so that no other member can take it.

use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Mutex;

/// Limit on recorded keys. Further keys are ignored.
const KEYS_MAX: usize = 4_096;

/// Maps each progress token or URI to the path of the member that owns it.
pub(crate) struct Owners<K>(Mutex<HashMap<K, String>>);

impl<K: Clone + Eq + Hash> Owners<K> {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    pub(crate) fn insert(&self, key: K, member: &str) {
        let mut owners = self.0.locked();
        if owners.len() < KEYS_MAX {
            owners.insert(key, member.to_owned());
        }
    }

    /// Like [`Self::insert`], until the guard is dropped.
    pub(crate) fn insert_scoped(&self, key: K, member: &str) -> OwnerGuard<'_, K> {
        self.insert(key.clone(), member);
        OwnerGuard { owners: self, key }
    }

    pub(crate) fn get(&self, key: &K) -> Option<String> {
        self.0.locked().get(key).cloned()
    }

    pub(crate) fn remove_member(&self, member: &str) {
        self.0.locked().retain(|_, owner| owner != member);
    }

    pub(crate) fn belongs_to_other(&self, key: &K, member: &str) -> bool {
        self.0.locked().get(key).is_some_and(|owner| owner != member)
    }
}

pub(crate) struct OwnerGuard<'a, K: Clone + Eq + Hash> {
    owners: &'a Owners<K>,
    key: K,
}

impl<K: Clone + Eq + Hash> Drop for OwnerGuard<'_, K> {
    fn drop(&mut self) {
        self.owners.0.locked().remove(&self.key);
    }
}
