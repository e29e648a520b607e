//! A small table whose entries outlast their nodes.
//!
//! Each entry has *holders*, which its [`Place`] chooses. Any node may write an entry, and the later of two entries
//! wins. A feature only defines its [`Entry`]. The table bounds the memory ([`entries`]), sends entries until their
//! holders have them ([`outbox`]), follows joins, deaths and drains ([`copies`]), and searches ([`lookup`]).

mod copies;
mod entries;
mod lookup;
mod message;
mod outbox;
#[cfg(test)]
mod tests;

pub(crate) use copies::AnyTable;
pub use lookup::Lookup;
pub use message::{Answer, Message, Request};
pub use outbox::Confirmations;

use crate::Topology;
use crate::queries::{Nodes, Query, Responder};
use crate::version::Feature;
use entries::Entries;
use outbox::Queue;
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_decisions::ring::Position;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{Notify, SetOnce, watch};

/// One row of a [`Table`], of less than 128 KiB. A new table sets only the items that have no default.
pub trait Entry: Clone + Debug + Send + Sync + 'static {
    /// [`Request<Self>`], except for tables with a released encoding.
    type Message: Message<Self>;
    /// Unique among all tables and queries.
    const NAME: &'static str;
    /// The first release that has the table.
    const SINCE: Feature = Feature::BASELINE;
    const PLACE: Place;
    /// Limit on a node's entries. A full table drops those with the earliest [`time`](Self::time).
    const LEN_MAX: usize;

    /// A hash of what the entry is about. It is also the entry's position on the ring.
    fn key(&self) -> u64;

    /// The time of the entry's last change or use, such as Unix milliseconds. Nodes must be able to compare it.
    fn time(&self) -> u64;

    /// Tells entries with one key apart.
    fn qualifier(&self) -> u64 {
        0
    }

    /// Decides between two entries with the same key and qualifier.
    fn replaces(&self, known: &Self) -> bool {
        self.time() > known.time()
    }

    fn is_expired(&self) -> bool {
        false
    }

    /// Unused entries have a [`LEN_MAX`](Self::LEN_MAX) of their own, so that they displace no used one.
    fn is_unused(&self) -> bool {
        false
    }

    /// Records that a search has found the entry.
    fn renew(&mut self) {}

    /// Tells the operator that entries may be lost.
    fn report(loss: Loss) {
        tracing::info!(table = Self::NAME, ?loss, "a table may lose entries");
    }
}

/// The nodes that hold an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// So many nodes, from the key's position on the ring.
    Ring(usize),
    Everywhere,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The table has begun to drop entries that are in use.
    Overflow,
    /// This node leaves, and not all holders have confirmed its entries.
    UnconfirmedHandover,
}

/// One node's part of a table. It needs [`Services::add_table`](crate::Services::add_table).
#[derive(Debug)]
pub struct Table<E> {
    /// For the tasks that send entries.
    this: Weak<Self>,
    nodes: Nodes,
    entries: Mutex<Entries<E>>,
    /// Has an entry for each holder whose sending task is running.
    queues: Mutex<BTreeMap<NodeRef, Queue>>,
    changed: Notify,
    is_active: watch::Sender<bool>,
    first_fetch: SetOnce<()>,
}

impl<E: Entry> Table<E> {
    pub fn new(nodes: Nodes) -> Arc<Self> {
        let table = Self::inactive(nodes);
        table.activate();
        table
    }

    /// Creates a table that follows the cluster's changes only after [`Self::activate`].
    pub fn inactive(nodes: Nodes) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            nodes,
            entries: Mutex::new(Entries::new()),
            queues: Mutex::default(),
            changed: Notify::new(),
            is_active: watch::Sender::new(false),
            first_fetch: SetOnce::new(),
        })
    }

    pub fn activate(&self) {
        self.is_active.send_replace(true);
    }

    /// Returns this node's own entries with a key. See [`Self::find`] for those of the cluster.
    pub fn get(&self, key: u64) -> Vec<E> {
        self.entries.locked().with_key(key).cloned().collect()
    }

    /// Returns all of this node's own entries.
    pub fn all(&self) -> Vec<E> {
        self.entries.locked().after(None).cloned().collect()
    }

    /// Stores an entry here, and sends it to its holders.
    pub fn put(&self, entry: E) -> Confirmations {
        self.update(entry.key(), |_| Some(entry))
    }

    /// Like [`Self::put`], for an entry that depends on this node's present one. Nothing else changes the table meanwhile.
    pub fn update(&self, key: u64, change: impl FnOnce(Option<&E>) -> Option<E>) -> Confirmations {
        let mut confirmations = Confirmations::default();
        let mut entries = self.entries.locked();
        let Some(entry) = change(entries.with_key(key).next()) else { return confirmations };
        let id = entries::id_of(&entry);
        entries.merge(entry);
        drop(entries);

        self.changed.notify_one();
        for holder in self.other_holders(&self.nodes.cluster().topology(), key) {
            self.send_awaited(holder, id, &mut confirmations);
        }
        confirmations
    }

    /// Stores entries that their holders already have, such as those from a disk.
    pub fn merge(&self, received: Vec<E>) {
        for entry in received {
            self.merge_one(entry);
        }
    }

    /// Waits until an entry has changed since the last such wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Waits until a table that is [everywhere](Place::Everywhere) has a peer's entries, or has found no peer to give them.
    pub async fn fetched(&self) {
        self.first_fetch.wait().await;
    }

    /// Returns whether the entry is news.
    fn merge_one(&self, entry: E) -> bool {
        let is_news = self.entries.locked().merge(entry);
        if is_news {
            self.changed.notify_one();
        }
        is_news
    }

    fn store_for_peer(&self, received: Vec<E>) {
        let cluster = self.nodes.cluster();
        // The sender takes this node for a holder, which a draining node no longer is.
        let passes_on = cluster.phase() == Phase::Draining && E::PLACE != Place::Everywhere;
        for entry in received {
            let id = entries::id_of(&entry);
            if self.merge_one(entry) && passes_on {
                for holder in self.other_holders(&cluster.topology(), id.key) {
                    self.send_later(holder, id);
                }
            }
        }
    }

    /// Returns the peers among a key's holders that have the table.
    fn other_holders(&self, topology: &Topology, key: u64) -> Vec<NodeRef> {
        let me = self.nodes.cluster().me();
        let mut holders = holders::<E>(topology, key);
        holders.retain(|node| {
            node.tag != me.tag && topology.view.get(*node).is_some_and(|info| E::SINCE.is_on(info))
        });
        holders
    }
}

fn holders<E: Entry>(topology: &Topology, key: u64) -> Vec<NodeRef> {
    match E::PLACE {
        Place::Ring(count) => topology.ring.successors(Position(key)).take(count).collect(),
        Place::Everywhere => {
            let living = topology.view.nodes().iter().filter(|info| info.phase != Phase::Dead);
            living.map(|info| info.node).collect()
        }
    }
}

impl<E: Entry> Responder<E::Message> for Table<E> {
    async fn respond(&self, message: E::Message) -> Option<<E::Message as Query>::Answer> {
        let found = match message.into_request() {
            Request::Store(entries) => {
                self.store_for_peer(entries);
                Vec::new()
            }
            Request::Find(key) => self.entries.locked().renew(key),
            Request::List { after } => self.entries.locked().page(after),
        };
        Some(Answer::from_entries(found))
    }
}
