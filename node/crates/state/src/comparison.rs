//! Compares this node's list of states with each peer's, once per [tenure](crate::decide::standing).
//!
//! The node gets a pointer to each caller's state that it did not know. A copy that all its other holders still have in
//! the same version becomes current again, so a restart writes and transfers nothing.

use super::client::HolderClient;
use super::copy::LocalCopy;
use super::decide::standing::{Standing, Tenure};
use super::error::{Result, StateError};
use super::holder::{Holder, PAGE_SIZE};
use super::network::StatePeer;
use super::transfer::{Differences, ListEntry, ListPage, Reply, StoreRequest};
use crate::timers::{COMPARISON_POLL, COMPARISON_SPACING};
use proto::protocol::is_large_cluster;
use proto::wire::StateHead;
use ringway_runtime::{Pacer, periodic};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// Compares this node's list of states with that of each peer not yet compared in this tenure. Never returns.
pub(super) async fn run(client: &HolderClient) {
    let holder = &client.holder;
    let pacer = Pacer::default();
    loop {
        let mut peers = client.network().others();
        let is_large = is_large_cluster(peers.len() + 1);
        // Nodes must neither all ask the same peer first, nor all ask a new peer at once.
        let place = if is_large { client.network().me().node.tag.0 % peers.len() as u32 } else { 0 };
        peers.rotate_left(place as usize);
        let is_due = |standing: &Standing, node| standing.is_leased() && !standing.has_compared(node);
        let can_wait = {
            let standing = holder.standing(); // reads all peers, so not once for each
            peers.retain(|peer| is_due(&standing, peer.node));
            standing.knows_all_states()
        };
        if is_large && can_wait && !peers.is_empty() {
            tokio::time::sleep(COMPARISON_SPACING * place).await;
        }
        for peer in peers.into_iter().take_while(|_| !client.network().is_forming()) {
            let tenure = Some(holder.standing())
                .filter(|standing| is_due(standing, peer.node))
                .map(|standing| standing.tenure());
            let Some(tenure) = tenure else { continue };
            if let Err(error) = pacer.run(is_large, compare(client, &peer, tenure)).await {
                tracing::debug!(peer = %peer.name, %error, "can't compare the lists of saved states");
            }
        }
        periodic::sleep(COMPARISON_POLL).await;
    }
}

async fn compare(client: &HolderClient, peer: &StatePeer, tenure: Tenure) -> Result<()> {
    let holder = &client.holder;
    let me = client.network().me();
    let nodes = client.live_nodes();
    let mut after = None;
    // The nodes whose lists the peer was still waiting for, as reported with the first page. Later pages don't update
    // this value.
    let mut awaited = None;
    loop {
        let copies = holder.copies_after(after, PAGE_SIZE);
        let entry = |copy: &Arc<LocalCopy>| {
            copy.read_status(|status| {
                let is_wanted = status.current_in != Some(tenure)
                    && status.settled_head().is_some()
                    && !status.stored.is_fill;
                let version = status.known_head().map(|head| head.version).unwrap_or_default();
                ListEntry { id: copy.id, version, is_wanted }
            })
        };
        let entries: Vec<_> = copies.iter().map(entry).collect();
        let page =
            ListPage { by: me.node, after, is_last: copies.len() < PAGE_SIZE, entries: entries.clone() };

        let reply = client.request(peer, &StoreRequest::Compare(page)).await?;
        if let Reply::Failed(cause) = reply {
            return Err(io::Error::other(cause).into());
        }
        let Reply::Differences(differences) = reply else { return Err(StateError::Fenced) };

        holder.clocks.record(&peer.name, differences.now_s);
        for (id, head) in differences.newer {
            holder.copy(id).record_pointer(head);
        }
        if client.live_nodes() != nodes {
            return Ok(()); // the next poll restarts the comparison
        }

        for id in differences.same {
            let found = entries.binary_search_by_key(&id, |entry| entry.id);
            let index = found.map_err(|_| io::Error::other("unknown id"))?;
            copies[index].record_agreement(peer.node, entries[index].version, tenure, &nodes);
        }

        let awaited = awaited.get_or_insert(differences.awaited);
        after = differences.next;
        if after.is_none() {
            holder.standing().record_comparison(tenure, peer.node, awaited.take());
            holder.lists_compared.notify_waiters();
            return Ok(());
        }
    }
}

/// Returns whether every node keeps a pointer to the state. A per-session state needs none, since the session's record
/// refers to it.
pub(super) fn needs_pointers(head: &StateHead) -> bool {
    head.label.session.is_none()
}

/// Compares one page of a peer's list of states with this node's copies. The requester must be a known peer, or it
/// would miss later announcements of new states.
pub(super) fn compare_page(holder: &Holder, page: ListPage) -> Result<Differences> {
    let requester = holder.network.others().into_iter().find(|peer| peer.node == page.by);
    let requester = requester.ok_or(StateError::Fenced)?;
    let end = page.entries.last().map(|entry| entry.id).filter(|_| !page.is_last);
    let theirs: BTreeMap<_, _> = page.entries.into_iter().map(|entry| (entry.id, entry)).collect();
    let standing = holder.standing();
    let awaited = (!standing.knows_all_states()).then(|| standing.awaited_nodes());
    drop(standing);

    let copies = holder.copies_after(page.after, PAGE_SIZE);
    let own_end = copies.get(PAGE_SIZE - 1).map(|copy| copy.id);
    let next = end.into_iter().chain(own_end).min();
    let mut differences =
        Differences { next, awaited, now_s: holder.store.now_s(), ..Differences::default() };
    for copy in copies.iter().take_while(|copy| next.is_none_or(|next| copy.id <= next)) {
        let entry = theirs.get(&copy.id);
        let version = entry.map(|entry| entry.version).unwrap_or_default();
        let is_wanted = entry.is_some_and(|entry| entry.is_wanted);
        let status = copy.status();
        let is_same = |head: &StateHead| head.version == version && head.holders.contains(&requester.name);
        if is_wanted && status.settled_head().is_some_and(is_same) && holder.ownership(copy.id).is_none() {
            copy.add_holder_node(requester.node);
            differences.same.push(copy.id);
        } else if let Some(head) = status.later_head().or(status.known_metadata().head)
            && head.version > version
            && needs_pointers(&head)
        {
            differences.newer.push((copy.id, head));
        }
    }

    if next.is_none() {
        holder.standing().record_return(&requester.name);
    }
    Ok(differences)
}
