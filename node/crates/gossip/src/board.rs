//! Where gossip and the rest of the node leave data for each other, so that neither waits for the other.
//!
//! Gossip visits the board once in each round. It spreads this node's [`Values`] without knowing their meaning.

use proto::id::NodeRef;
use proto::wire::NodeInfo;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, watch};

/// One node's keys and values, apart from those that make up its [`NodeInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Values(BTreeMap<String, String>);

/// The values of all other announced processes, including those that have ended in the last minutes.
pub type PeerValues = BTreeMap<NodeRef, Arc<Values>>;

/// The announced processes whose heartbeats are not regular. The lists are usually empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Absences {
    /// No heartbeat has arrived for 2 s, by any path. Such a node need not count as dead yet.
    pub silent: Vec<NodeRef>,
    /// Silent, dead, or too new to tell.
    pub unheard: Vec<NodeRef>,
    /// The nodes that have left after a drain.
    pub departed: Vec<NodeRef>,
}

#[derive(Debug, Default)]
pub struct Board {
    own: Mutex<Arc<Values>>,
    pub(super) own_changed: Notify,
    peers: Mutex<Arc<PeerValues>>,
    absences: Mutex<Absences>,
    outdated: watch::Sender<Vec<NodeInfo>>,
}

impl Values {
    pub fn set(&mut self, key: &str, value: impl ToString) {
        self.0.insert(key.to_owned(), value.to_string());
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns `None` if the value is missing or malformed.
    pub fn parse<T: FromStr>(&self, key: &str) -> Option<T> {
        self.get(key)?.parse().ok()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

impl Board {
    /// Adds to this node's values. Repeating a value is free.
    pub fn add_own_values(&self, added: Values) {
        let mut own = self.own.locked();
        if added.iter().any(|(key, value)| own.get(key) != Some(value)) {
            let mut all = Values::clone(&own);
            all.0.extend(added.0);
            *own = Arc::new(all);
            self.own_changed.notify_one();
        }
    }

    /// Returns the same `Arc` until a value changes.
    pub fn own_values(&self) -> Arc<Values> {
        self.own.locked().clone()
    }

    pub fn peer_values(&self) -> Arc<PeerValues> {
        self.peers.locked().clone()
    }

    pub fn read_absences<T>(&self, read: impl FnOnce(&Absences) -> T) -> T {
        read(&self.absences.locked())
    }

    pub fn set_absences(&self, absences: Absences) {
        *self.absences.locked() = absences;
    }

    /// Reads the running nodes that are [outdated](NodeInfo::is_outdated). Gossip reports such a node in no other way.
    pub fn read_outdated<T>(&self, read: impl FnOnce(&[NodeInfo]) -> T) -> T {
        read(&self.outdated.borrow())
    }

    pub fn watch_outdated(&self) -> watch::Receiver<Vec<NodeInfo>> {
        self.outdated.subscribe()
    }

    pub fn set_outdated(&self, nodes: Vec<NodeInfo>) {
        if *self.outdated.borrow() != nodes {
            self.outdated.send_replace(nodes);
        }
    }

    pub(super) fn set_peer_values(&self, values: PeerValues) {
        *self.peers.locked() = Arc::new(values);
    }
}
