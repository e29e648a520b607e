//! Counts the copies of all states from lists of ids, which cost a small part of a [listing](super::listing).

use super::client::HolderClient;
use super::history::sharing;
use super::holder::{Holder, PAGE_SIZE};
use super::network::StatePeer;
use super::transfer::{CensusPage, Reply, StoreRequest};
use proto::protocol::is_large_cluster;
use proto::wire::StateId;
use ringway_decisions::records::STANDBYS;
use ringway_runtime::Pacer;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio::task::JoinSet;

pub(super) fn page(holder: &Holder, after: Option<StateId>) -> CensusPage {
    let tenure = holder.serving_tenure();
    let copies = holder.copies_after(after, PAGE_SIZE);
    let next_after = copies.get(PAGE_SIZE - 1).map(|copy| copy.id);
    let mut page = CensusPage { next_after, ..CensusPage::default() };
    for copy in copies {
        let holder_nodes = copy.read_status(|status| {
            let is_current = tenure.is_some() && status.current_in == tenure;
            page.copies.extend(status.stored.has_data.then_some((copy.id, is_current)));
            status.holder_nodes.clone()
        });
        page.is_sharing_history |= sharing::is_due(holder, copy.id, &holder_nodes);
    }
    page
}

/// Returns the states that may lack copies on active nodes, or `None` if any state may.
pub(super) async fn find_suspects(client: &HolderClient) -> Option<BTreeSet<StateId>> {
    let mut nodes = client.live_nodes();
    let wanted = nodes.iter().filter(|peer| peer.is_active).count().min(STANDBYS + 1);
    if is_large_cluster(nodes.len()) {
        // A state that is newer than the announcements has found enough nodes for its copies.
        nodes.retain(|peer| !client.network().was_empty(peer.node));
    }
    let (pacer, is_paced) = (Arc::<Pacer>::default(), is_large_cluster(nodes.len()));
    let mut lists = JoinSet::new();
    for peer in nodes {
        let (pacer, listing) = (pacer.clone(), list_copies(client.clone(), peer));
        lists.spawn(async move { pacer.run(is_paced, listing).await });
    }

    let mut counts = HashMap::<_, usize>::new();
    for list in lists.join_all().await {
        for (id, counts_as_copy) in list? {
            *counts.entry(id).or_default() += usize::from(counts_as_copy);
        }
    }
    Some(counts.into_iter().filter(|(_, count)| *count < wanted).map(|(id, _)| id).collect())
}

/// Returns the states whose data `peer` has, each with whether its copy counts. Returns `None` if the peer is still
/// sharing history, or is silent.
async fn list_copies(client: HolderClient, peer: StatePeer) -> Option<Vec<(StateId, bool)>> {
    let mut copies = Vec::new();
    let mut after = None;
    loop {
        let reply = client.request(&peer, &StoreRequest::Census { after }).await.ok()?;
        let Reply::Census(page @ CensusPage { is_sharing_history: false, .. }) = reply else { return None };
        copies.extend(page.copies.into_iter().map(|(id, is_current)| (id, is_current && peer.is_active)));
        after = page.next_after;
        if after.is_none() {
            return Some(copies);
        }
    }
}
