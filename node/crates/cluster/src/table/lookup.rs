//! Searches the cluster for the entries with one key.

use super::{Answer, Entry, Message, Place, Request, Table, holders};
use crate::Topology;
use crate::queries::{NoAnswer, Wait};
use crate::timers::OPTIONAL_QUERY_TIMEOUT;
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_decisions::ring::Position;
use ringway_runtime::{MutexExt, awake};

/// What the cluster knows about a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Lookup<E> {
    /// The key's entries. A holder that has just been out of reach may still have earlier ones.
    Found(Vec<E>),
    /// No node has an entry.
    Absent,
    /// One node has not answered, and no other has an entry. Two nodes would have one whose
    /// [first confirmation](super::Confirmations::first) has arrived.
    Unconfirmed,
    /// The nodes that would have an entry have not answered.
    Unknown,
}

impl<E: Entry> Table<E> {
    /// Returns the first entries that any holder has, for a client that waits. All asked nodes renew theirs.
    pub async fn find(&self, key: u64) -> Lookup<E> {
        let Some(query) = E::Message::from_request(Request::Find(key)) else { return Lookup::Unknown };
        let cluster = self.nodes.cluster();
        let topology = cluster.topology();
        let sees_cluster = cluster.sees_cluster();
        let mut replies =
            self.nodes.ask_each(possible_holders::<E>(&topology, key), query, Wait::UntilJudged);

        // Only a holder hears of an entry's replacement, so the other nodes' copies are the last resort.
        let holders = holders::<E>(&topology, key);
        let mut last_resort = self.entries.locked().renew(key);
        if !last_resort.is_empty() && holders.contains(&cluster.me()) {
            return Lookup::Found(last_resort);
        }

        let mut missing = replies.pending();
        loop {
            // Two nodes have each entry, so the client does not wait long for the last answer.
            let reply = if missing == 1 {
                awake::timeout(OPTIONAL_QUERY_TIMEOUT, replies.next()).await.ok().flatten()
            } else {
                replies.next().await
            };
            let Some((node, reply)) = reply else { break };
            match reply.map(Answer::<E>::into_entries) {
                Ok(found) if !found.is_empty() && holders.contains(&node) => return Lookup::Found(found),
                Ok(found) => {
                    missing -= 1;
                    keep_later(&mut last_resort, found);
                }
                Err(NoAnswer::Older) => missing -= 1,
                Err(NoAnswer::Unavailable | NoAnswer::Silent | NoAnswer::Failed | NoAnswer::TooLarge) => {}
            }
        }

        match missing {
            _ if !last_resort.is_empty() => Lookup::Found(last_resort),
            0 if sees_cluster => Lookup::Absent,
            1 if sees_cluster => Lookup::Unconfirmed,
            _ => Lookup::Unknown,
        }
    }

    /// Merges all holders' entries with a key into this node's. Cancelling keeps the answers so far.
    pub async fn refresh(&self, key: u64) {
        let Some(query) = E::Message::from_request(Request::Find(key)) else { return };
        let holders = holders::<E>(&self.nodes.cluster().topology(), key);
        let mut replies = self.nodes.ask_each(holders, query, Wait::UntilJudged);
        while let Some((_, reply)) = replies.next().await {
            if let Ok(answer) = reply {
                self.merge(answer.into_entries());
            }
        }
    }
}

fn keep_later<E: Entry>(kept: &mut Vec<E>, found: Vec<E>) {
    for entry in found {
        match kept.iter_mut().find(|known| known.qualifier() == entry.qualifier()) {
            Some(known) if entry.replaces(known) => *known = entry,
            Some(_) => {}
            None => kept.push(entry),
        }
    }
}

/// Adds the nodes that were holders a moment ago: the next ones on the ring, since others may have just joined, and
/// the draining ones.
fn possible_holders<E: Entry>(topology: &Topology, key: u64) -> Vec<NodeRef> {
    let Place::Ring(count) = E::PLACE else { return holders::<E>(topology, key) };
    let draining = topology.view.nodes().iter().filter(|info| info.phase == Phase::Draining);
    topology.ring.successors(Position(key)).take(2 * count).chain(draining.map(|info| info.node)).collect()
}
