//! Records the member of each URI that a session's client knows without a mark.

use crate::cache_key::KeyHasher;
use crate::interner::Interner;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Limit on pinned URIs. Further URIs are ignored.
const PINS_MAX: usize = 4_096;
/// Fewer URIs are stored singly, so that a lookup visits at most 256 sets.
const SET_LEN_MIN: usize = 16;

type UriSet = HashSet<blake3::Hash>;

/// The members' paths, by the hashes of their URIs.
#[derive(Default)]
pub(crate) struct Pins {
    /// Takes precedence over `sets`.
    single: HashMap<blake3::Hash, String>,
    /// The URIs of whole lists, which sessions with equal lists share. A later set takes precedence.
    sets: Vec<(Arc<UriSet>, String)>,
}

impl Pins {
    pub(crate) fn insert(&mut self, uris: &[&str], member: &str) {
        static SETS: Interner<UriSet> = Interner::new();
        let room = PINS_MAX - self.single.len() - self.sets.iter().map(|(set, _)| set.len()).sum::<usize>();
        let new_uris = uris.iter().filter(|uri| self.get(uri) != Some(member)).take(room);
        let hashes: Vec<_> = new_uris.map(|uri| blake3::hash(uri.as_bytes())).collect();
        if hashes.len() < SET_LEN_MIN {
            return self.single.extend(hashes.into_iter().map(|hash| (hash, member.to_owned())));
        }

        let mut hasher = KeyHasher::default();
        for hash in &hashes {
            hasher.add(hash.as_bytes());
            self.single.remove(hash);
        }
        self.sets.push((SETS.intern(hasher.finish(), UriSet::from_iter(hashes)), member.to_owned()));
    }

    pub(crate) fn get(&self, uri: &str) -> Option<&str> {
        let hash = blake3::hash(uri.as_bytes());
        let in_sets = || self.sets.iter().rfind(|(set, _)| set.contains(&hash)).map(|(_, member)| member);
        self.single.get(&hash).or_else(in_sets).map(String::as_str)
    }

    pub(crate) fn remove_member(&mut self, member: &str) {
        self.single.retain(|_, owner| owner != member);
        self.sets.retain(|(_, owner)| owner != member);
    }
}
