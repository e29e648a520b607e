//! Records which member has a progress token in a session, so that no other member can take it.

use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Mutex;

/// Limit on recorded keys. Further keys are ignored.
const KEYS_MAX: usize = 4_096;

/// Maps each progress token to the path of the member that owns it.
pub(crate) struct MemberByKey<K>(Mutex<HashMap<K, String>>);

impl<K: Clone + Eq + Hash> MemberByKey<K> {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    fn insert(&self, key: K, member: &str) {
        let mut members = self.0.locked();
        if members.len() < KEYS_MAX {
            members.insert(key, member.to_owned());
        }
    }

    /// Like [`Self::insert`], until the guard is dropped.
    pub(crate) fn insert_scoped(&self, key: K, member: &str) -> ScopedKey<'_, K> {
        self.insert(key.clone(), member);
        ScopedKey { members: self, key }
    }

    pub(crate) fn belongs_to_other(&self, key: &K, member: &str) -> bool {
        self.0.locked().get(key).is_some_and(|owner| owner != member)
    }
}

pub(crate) struct ScopedKey<'a, K: Clone + Eq + Hash> {
    members: &'a MemberByKey<K>,
    key: K,
}

impl<K: Clone + Eq + Hash> Drop for ScopedKey<'_, K> {
    fn drop(&mut self) {
        self.members.0.locked().remove(&self.key);
    }
}
