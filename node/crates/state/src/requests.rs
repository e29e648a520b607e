//! Serves the requests that reach a [`Holder`].

use super::copy::{CopyRole, LocalCopy};
use super::decide::survey::HolderReport;
use super::error::{Result, StateError};
use super::holder::{Holder, PAGE_SIZE};
use super::network::FrameLink;
use super::transfer::{self, Reply, StoreRequest};
use super::{batch, census, comparison, history};
use crate::timers::POINTER_WAIT;
use proto::id::NodeRef;
use proto::wire::{StateContent, StateHead, StateId};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Holder {
    /// Serves one request.
    pub fn serve(self: Arc<Self>, mut link: FrameLink) -> BoxFuture<'static, ()> {
        boxed(async move {
            let reply = match self.handle_request(&mut link).await {
                Ok(reply) => reply,
                Err(StateError::Fenced) => Reply::Fenced,
                Err(error) => Reply::Failed(error.to_string()),
            };
            let _ = link.send_json(&reply).await;
        })
    }

    async fn handle_request(self: &Arc<Self>, link: &mut FrameLink) -> Result<Reply> {
        let reports = |ids| Ok(Reply::Reports(self.reports(ids)));
        let request = link.receive_json().await?;
        if let StoreRequest::Claim { claim, .. } = &request {
            self.save_returned_nodes(Some(&claim.by)).await?;
        } else if let StoreRequest::Compare(_) | StoreRequest::Put { .. } | StoreRequest::Batch(_) = &request
        {
            self.save_returned_nodes(None).await?;
        }
        match request {
            StoreRequest::Look(id) => return Ok(Reply::Reports(vec![(id, self.survey_report(id))])),
            StoreRequest::Find(nonce) => return reports(self.find_by_session(nonce)),
            StoreRequest::List { after } => {
                return reports(self.copies_after(after, PAGE_SIZE).iter().map(|copy| copy.id).collect());
            }
            StoreRequest::Census { after } => return Ok(Reply::Census(census::page(self, after))),
            StoreRequest::Compare(page) => {
                return comparison::compare_page(self, page).map(Reply::Differences);
            }
            StoreRequest::Claim { id, claim, seen_term } => {
                if claim.by != self.network.me().name && self.ownership(id).is_some() {
                    return Err(StateError::Fenced);
                }
                let copy = self.copy(id);
                let is_disk_down = self.store.is_down();
                let was_last_writer = copy.read_status(|status| status.is_last_writer);
                match copy.accept_claim_without_data(&claim, seen_term) {
                    Some(accepted) => accepted?,
                    None if is_disk_down => copy.accept_claim_in_memory(claim, seen_term)?,
                    None => copy.run(move |copy| copy.accept_claim(claim, seen_term)).await?,
                }

                let mut report = self.survey_report(id);
                report.is_disk_down |= is_disk_down;
                report.is_current &= !is_disk_down;
                report.may_lag &= !was_last_writer; // this claimant has yet to write
                return Ok(Reply::Reports(vec![(id, report)]));
            }
            StoreRequest::Put { id, head, is_holder, mut holder_nodes, is_provisional, chunks } => {
                if holder_nodes.is_empty() {
                    holder_nodes = self.incarnations_of(&head.holders);
                }
                let _fill = (!is_holder).then(|| self.fills.clone());
                let current_in = if is_holder && !is_provisional {
                    // An outdated request can't make a copy current, but it is no release either.
                    self.tenure_as_holder(&head, &holder_nodes).or_else(|| self.status(id)?.current_in)
                } else {
                    None
                };
                let role = if is_holder { CopyRole::Standby { current_in } } else { CopyRole::Fill };
                self.put(link, id, head, role, holder_nodes, chunks).await?
            }
            StoreRequest::Confirm { id, version } => self.confirm(&self.copy(id), version),
            StoreRequest::Batch(items) => return batch::serve(self, link, items).await.map(Reply::Outcomes),
            StoreRequest::Fetch(id) => transfer::serve_chunks(link, &self.copy(id)).await?,
            StoreRequest::Release { id, last } => self.copy(id).release(last),
            StoreRequest::Announce { id, head } => {
                let copy = self.copy(id);
                copy.record_pointer(head);
                // If this fails, maintenance tries again. A restart begins a new tenure, which learns the head again.
                let _ = tokio::time::timeout(POINTER_WAIT, copy.run(LocalCopy::store_pointer)).await;
            }
            StoreRequest::History { id, timeline, request } => {
                boxed(history::sharing::serve(self, link, id, timeline, request)).await?
            }
            StoreRequest::BackupIdentity => return Ok(Reply::BackupIdentity(self.backup_inbox.identity())),
            StoreRequest::CheckBackup(id) => self.backup_inbox.add_suspect(id),
            StoreRequest::CheckDisk => return Ok(Reply::Disk(self.store.momentary_condition())),
            StoreRequest::SyncDisk => {
                self.store.probe().await;
                return Ok(Reply::Disk(self.store.condition()));
            }
            StoreRequest::Lost(id) => self.record_loss(id),
            StoreRequest::HandedOver(node) => self.standing().record_handover(node),
            StoreRequest::Ended(nodes) => self.ended_nodes.locked().extend(nodes),
            StoreRequest::Refresh(id) => {
                if let Some(ownership) = self.ownership(id) {
                    ownership.needs_refresh.store(true, Relaxed);
                }
            }
            StoreRequest::Evict(id) => {
                if let Some(ownership) = self.ownership(id) {
                    ownership.evictions.send_replace(());
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Reports on one state, and names the other nodes that a survey has to include.
    fn survey_report(&self, id: StateId) -> HolderReport {
        let (_, report) = self.reports(vec![id]).remove(0);
        let peers = self.network.others().into_iter().map(|peer| (peer.name, peer.node)).collect();
        HolderReport { peers, ..report }
    }

    async fn put(
        &self,
        link: &mut FrameLink,
        id: StateId,
        head: StateHead,
        role: CopyRole,
        holder_nodes: Vec<NodeRef>,
        chunk_count: usize,
    ) -> Result<()> {
        if self.store.is_volatile && head.label.content == StateContent::Folder {
            return Err(io::Error::other("state_dir can't be written to").into());
        }
        let copy = self.copy(id);
        if copy.status().stored.is_writer_fenced(head.version) {
            return Err(StateError::Fenced);
        }

        self.prepare_for_version(&copy, &head).await?;
        transfer::receive(link, &copy, chunk_count).await?;
        let content = match head.root {
            Some(root) => Some(transfer::pull(link, &copy, root).await?),
            None => None,
        };
        copy.run(move |copy| copy.commit(head, content.as_ref(), role, holder_nodes)).await
    }

    pub(super) fn reports(&self, ids: Vec<StateId>) -> Vec<(StateId, HolderReport)> {
        let me = self.network.me();
        let standing = self.standing();
        let is_disk_down = self.store.is_down();
        let tenure = (standing.is_leased() && !is_disk_down).then(|| standing.tenure());
        let (is_blank, is_informed) = (standing.has_never_joined(), standing.knows_all_states());
        // Includes live peers whose lists this node has not read, because the requester may not know those peers yet.
        let awaited: Vec<_> = standing.awaited_nodes().into_iter().map(|(name, _)| name).collect();
        let is_cluster_whole = is_informed && standing.dead_nodes().is_empty();
        let drained = if is_cluster_whole { standing.drained_nodes() } else { Vec::new() };
        let may_miss_states = standing.may_miss_states();
        let is_pristine = !standing.has_lost_peer();
        drop(standing);
        let complete_for = self.complete_for();

        let report = |id| {
            let status = self.status(id).unwrap_or_default();
            let ownership = self.ownership(id);
            let unsaved_since = ownership.as_ref().and_then(|ownership| *ownership.unsaved_since.locked());
            HolderReport {
                is_current: tenure.is_some() && status.current_in == tenure,
                may_lag: !self.allows_one_copy && !status.is_last_writer,
                node: me.name.clone(),
                incarnation: Some(me.node),
                former_names: self.store.former_names.clone(),
                stored: status.known_metadata(),
                is_damaged: status.is_damaged,
                is_blank,
                is_open: ownership.is_some(),
                is_wanted: self.in_use.locked().contains(&id),
                unsaved_ms: unsaved_since.map_or(0, |since| since.elapsed().as_millis() as u64),
                awaited: awaited.clone(),
                is_leaving: self.network.is_draining(),
                is_informed,
                complete_for,
                may_miss_states,
                is_pristine,
                later: status.later_head().map(Box::new),
                is_unacknowledged: status.is_unacknowledged(),
                is_unstored: status.has_unstored_pointer(),
                drained: drained.clone(),
                is_sharing_history: history::sharing::is_due(self, id, &status.holder_nodes),
                holder_nodes: status.holder_nodes,
                now_s: Some(self.store.now_s()),
                store_id: Some(self.store.id),
                is_disk_down,
                peers: Vec::new(),
            }
        };
        ids.into_iter().map(|id| (id, report(id))).collect()
    }
}
