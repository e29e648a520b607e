//! Sends a state's history to its new holders, and serves other nodes' requests for it.
//!
//! Each holder offers its versions once to every other holder's incarnation, and again before it gives up its copy.

use super::archiver::{self};
use crate::client::HolderClient;
use crate::decide::aging::version_key;
use crate::decide::survey::StateSurvey;
use crate::disk::history_file::{Failures, HistoryFile, Share, VersionList};
use crate::disk::pack::Pack;
use crate::holder::Holder;
use crate::timers::{REVIEW_INTERVAL, SHARING_WAIT_MAX, TICK};
use crate::transfer::{self, ChunkFile, HistoryRequest, Reply, StoreRequest};
use crate::{FrameLink, Result, StateError, StatePeer};
use proto::id::NodeRef;
use proto::wire::{PastVersion, StateId, TimelineId};
use ringway_runtime::periodic;
use std::collections::HashSet;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Nothing waits for a holder that has failed this often and for [`SHARING_WAIT_MAX`], because the holder may have
/// a full disk. Further attempts follow once per [`REVIEW_INTERVAL`].
const ATTEMPTS_AWAITED: u32 = 3;
const CONCURRENT_MAX: usize = 16;

impl ChunkFile for HistoryFile {
    async fn run_on_pack<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Pack) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(|file| file.with_pack(work)).await
    }
}

pub(crate) async fn serve(
    holder: &Holder,
    link: &mut FrameLink,
    id: StateId,
    timeline: TimelineId,
    request: HistoryRequest,
) -> Result<()> {
    let file = holder.store.histories.get(id).filter(|file| file.timeline == timeline && !file.is_erased());
    match request {
        HistoryRequest::List => {
            let list = match file {
                Some(file) => archiver::flush(holder, &file).await?,
                None => VersionList::default(),
            };
            link.send_json(&list.versions).await?;
            Ok(link.send_json(&(list.is_damaged || holder.store.histories.has_unloaded(id))).await?)
        }
        HistoryRequest::Fetch => transfer::serve_chunks(link, &file.ok_or(StateError::NoVersion)?).await,
        HistoryRequest::Offer { digest } => {
            if file.is_none_or(|file| file.digest() != Some(digest)) {
                let _fill = holder.fills.clone();
                link.send_json(&Reply::Need).await?;
                let offered = link.receive_json().await?;
                match receive(holder, link, id, timeline, offered).await {
                    // Don't report these errors to the sender, because a retry would not help.
                    Err(error @ (StateError::NoRoomForHistory | StateError::Damaged)) => {
                        tracing::warn!(state = %id, %error, "can't store the whole history that another node has sent");
                    }
                    received => received?,
                }
            }
            // A draining node does not confirm the transfer, because it may already have passed its own history on.
            if holder.network.is_draining() { Err(StateError::NoLease) } else { Ok(()) }
        }
    }
}

/// Pulls the `offered` versions that this node lacks into its history of a state.
pub(crate) async fn receive(
    holder: &Holder,
    link: &mut FrameLink,
    id: StateId,
    timeline: TimelineId,
    offered: Vec<PastVersion>,
) -> Result<()> {
    let file = open_file(holder, id, timeline).await?;
    let _writer = file.writer.lock().await;
    let _ = archiver::archive_pending(holder, &file).await;
    let aging = archiver::aging_of(holder, &file);
    let own = file.versions(aging).await?.versions;
    let known: HashSet<_> = own.iter().map(version_key).collect();
    let mut wanted = aging.retain([own, offered].concat());
    wanted.retain(|version| !known.contains(&version_key(version)));

    let budget = archiver::budget(holder).await?;
    let mut received = Vec::new();
    let mut outcome = Ok(());
    for version in wanted {
        if version.len >= budget || (holder.store.histories.len() > budget && !received.is_empty()) {
            outcome = Err(StateError::NoRoomForHistory);
            continue;
        }
        match transfer::pull(link, &file, version.root).await {
            Err(StateError::Damaged) => outcome = outcome.and(Err(StateError::Damaged)),
            pulled => pulled.map(|_| received.push(version))?,
        }
    }
    file.run(|file| file.append(received)).await?;
    archiver::close_if_many_are_open(holder, &file).await.and(outcome)
}

/// Returns the history file, provided that this node has a copy of the state in `timeline`.
async fn open_file(holder: &Holder, id: StateId, timeline: TimelineId) -> Result<Arc<HistoryFile>> {
    let store = holder.store.clone();
    let open = move |copy: &crate::copy::LocalCopy| {
        let stored_head = || {
            let stored = Some(copy.status().stored).filter(|stored| stored.timeline_id() == Some(timeline));
            stored.and_then(|stored| stored.head).ok_or(StateError::NotFound)
        };
        stored_head()?; // locking the pack of an unknown state would create it
        copy.with_pack(|_| {
            store.histories.get_or_create(&store, id, &stored_head()?).ok_or(StateError::NoRoomForHistory)
        })
    };
    holder.copy(id).run(open).await
}

/// Offers histories to new holders. Never returns.
pub(super) async fn run(client: &HolderClient) {
    let holder = &client.holder;
    let histories = &holder.store.histories;
    let mut reviewed_at = Instant::now();
    loop {
        histories.wait_for_any().await;
        let is_draining = holder.network.is_draining();
        periodic::sleep(if is_draining { TICK / 5 } else { TICK }).await;
        let mut files: Vec<_> =
            histories.take_unshared().into_iter().filter_map(|id| histories.get(id)).collect();
        let is_review = !is_draining && reviewed_at.elapsed() >= REVIEW_INTERVAL;
        if is_review {
            reviewed_at = Instant::now();
        }
        if is_draining || is_review {
            files = histories.all();
        }

        let mut offers = JoinSet::new();
        for file in files {
            tokio::task::coop::consume_budget().await;
            for peer in due_peers(holder, &file, &recipients(holder, file.id), is_review) {
                while offers.len() >= CONCURRENT_MAX {
                    offers.join_next().await;
                }
                let (client, file) = (client.clone(), file.clone());
                offers.spawn(async move { share(&client, &file, &peer).await });
            }
        }
        while offers.join_next().await.is_some() {}
    }
}

/// Returns a state's holders, and the nodes that have taken it over from this draining node.
fn recipients(holder: &Holder, id: StateId) -> Vec<NodeRef> {
    holder.copy(id).read_status(|status| [&status.holder_nodes[..], &status.confirmation.by].concat())
}

/// Returns those of `nodes` that may lack versions of the file. Only a review includes holders with lasting failures.
fn due_peers(holder: &Holder, file: &HistoryFile, nodes: &[NodeRef], is_review: bool) -> Vec<StatePeer> {
    let is_draining = holder.network.is_draining();
    let mut peers = holder.network.others();
    let digest = file.digest();
    let status = file.status();
    peers.retain(|peer| {
        let share = status.shares.get(&peer.node).copied().unwrap_or_default();
        let is_due = share.digest.is_none() || (is_draining && share.digest != digest);
        let is_awaited =
            share.failures.is_none_or(|failures| !failures.is_lasting || failures.is_draining != is_draining);
        let is_recipient = peer.is_active && nodes.contains(&peer.node);
        is_recipient && is_due && (is_awaited || is_review) && !status.is_empty()
    });
    peers
}

/// Returns whether one of a state's holders has yet to get this node's history, and schedules the transfer.
pub(crate) fn is_due(holder: &Holder, id: StateId, holder_nodes: &[NodeRef]) -> bool {
    let file = holder.store.histories.get(id);
    let is_due = file.is_some_and(|file| !due_peers(holder, &file, holder_nodes, false).is_empty());
    if is_due {
        holder.store.histories.mark_unshared(id);
    }
    is_due
}

/// Returns whether a draining node can exit without losing history.
pub(crate) fn is_handed_over(holder: &Holder) -> bool {
    let is_safe = |file: &Arc<HistoryFile>| {
        let nodes = recipients(holder, file.id);
        // Wait for pending versions only if no other node is active. Other holders get new versions from the owner,
        // which may keep writing.
        let is_alone = holder.network.others().iter().all(|peer| !peer.is_active);
        let is_unarchived = is_alone && !file.status().pending.is_empty();
        !is_unarchived && due_peers(holder, file, &nodes, false).is_empty()
    };
    holder.store.histories.all().iter().all(is_safe)
}

/// Offers a state's history to the current holders in `survey`. Fails if the offer should be repeated.
pub(crate) async fn share_with_holders(
    client: &HolderClient,
    id: StateId,
    survey: &StateSurvey,
) -> Result<()> {
    let Some(file) = client.holder.store.histories.get(id) else { return Ok(()) };
    for peer in client.network().others() {
        let mut reports =
            survey.reports.iter().filter(|report| report.node == peer.name && !report.is_leaving);
        if reports.any(|report| report.is_current && report.stored.timeline_id() == Some(file.timeline)) {
            share(client, &file, &peer).await?;
        }
    }
    Ok(())
}

async fn share(client: &HolderClient, file: &Arc<HistoryFile>, peer: &StatePeer) -> Result<()> {
    let offered = ringway_runtime::boxed(offer(client, file, peer)).await;
    if let Ok(_writer) = file.writer.try_lock() {
        let _ = archiver::close_if_many_are_open(&client.holder, file).await;
    }

    let is_draining = client.holder.network.is_draining();
    let mut status = file.status();
    let share = status.shares.entry(peer.node).or_default();
    match &offered {
        Ok(digest) => *share = Share { digest: *digest, failures: None },
        Err(error) => {
            let first = Failures { since: Instant::now(), count: 0, is_draining, is_lasting: false };
            share.failures.take_if(|failures| failures.is_draining != is_draining);
            let failures = share.failures.get_or_insert(first);
            failures.count += 1;
            let is_lasting =
                failures.count >= ATTEMPTS_AWAITED && failures.since.elapsed() >= SHARING_WAIT_MAX;
            if is_lasting && !failures.is_lasting {
                failures.is_lasting = true;
                let outlook = if is_draining { "the drain continues" } else { "trying again every minute" };
                tracing::warn!(state = %file.id, peer = %peer.name, %error, "can't send the history of a state; {outlook}");
            }
            client.holder.store.histories.mark_unshared(file.id);
        }
    }
    offered.map(drop)
}

/// Returns the digest of the history that the peer has accepted.
async fn offer(client: &HolderClient, file: &Arc<HistoryFile>, peer: &StatePeer) -> Result<Option<u64>> {
    let writer = file.writer.lock().await;
    let _ = archiver::archive_pending(&client.holder, file).await;
    drop(writer);
    let Some(digest) = file.digest() else { return Ok(None) };

    let offer = HistoryRequest::Offer { digest };
    let request = StoreRequest::History { id: file.id, timeline: file.timeline, request: offer };
    let mut link = client.start_request(peer, &request).await?;
    let reply: Reply = link.receive_json().await?;
    if let Reply::Need = reply {
        link.send_json(&file.versions(archiver::aging_of(&client.holder, file)).await?.versions).await?;
        transfer::serve_chunks(&mut link, file).await?;
    } else {
        reply.into_reports()?;
    }
    Ok(Some(digest))
}
