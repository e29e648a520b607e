//! Sends requests to the state holders on all nodes, including this one.

use super::copy::LocalCopy;
use super::disk::chunks::{CompleteVersion, VersionLookup};
use super::disk::health::DiskCondition;
use super::error::{Result, StateError};
use super::holder::Holder;
use super::network::{FrameLink, Network, StatePeer};
use super::transfer::{self, BatchItem, Reply, StoreRequest};
use crate::decide::survey::{HolderReport, StateSurvey};
use crate::timers::{CLAIM_TIMEOUT, RESPONSE_TIMEOUT, SILENCE_RETRY, STRAGGLER_WAIT};
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{ChunkHash, StateHead, StateId, StateStream};
use ringway_runtime::awake::{Instant, timeout, timeout_at};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

pub(super) type Reports = Vec<(StateId, HolderReport)>;

#[derive(Clone, Debug)]
pub(super) struct HolderClient {
    /// This node's own holder.
    pub(super) holder: Arc<Holder>,
}

/// The role of the node that receives a version. By default, it stores the version without becoming a holder.
#[derive(Debug, Default)]
pub(super) struct PutRole {
    /// The version's holders, which may include the receiver.
    pub(super) holder_nodes: Vec<NodeRef>,
    /// Whether the receiver must wait for [`StoreRequest::Confirm`] before it becomes current.
    pub(super) is_provisional: bool,
}

/// Whose reports a survey waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    All,
    /// A client waits, so a late node counts as silent once the other reports prove the newest version.
    Quorum,
}

impl HolderClient {
    pub(super) fn network(&self) -> &dyn Network {
        &*self.holder.network
    }

    /// Returns all live nodes, with this node first.
    pub(super) fn live_nodes(&self) -> Vec<StatePeer> {
        [self.network().me()].into_iter().chain(self.network().others()).collect()
    }

    pub(super) async fn start_request(&self, peer: &StatePeer, request: &StoreRequest) -> Result<FrameLink> {
        let link = if peer.name == self.network().me().name {
            let (ours, theirs) = FrameLink::pair();
            ringway_runtime::spawn(self.holder.clone().serve(theirs));
            ours
        } else {
            self.network().connect(peer.node, StateStream::Store)
        };
        link.send_json(request).await?;
        Ok(link)
    }

    pub(super) async fn request(&self, peer: &StatePeer, request: &StoreRequest) -> Result<Reply> {
        let mut link = self.start_request(peer, request).await?;
        let limit = if matches!(
            request,
            StoreRequest::Claim { .. } | StoreRequest::SyncDisk | StoreRequest::HandedOver(_)
        ) {
            CLAIM_TIMEOUT
        } else {
            RESPONSE_TIMEOUT
        };
        Ok(timeout(limit, link.receive_json::<Reply>()).await??)
    }

    pub(super) async fn request_reports(&self, peer: &StatePeer, request: &StoreRequest) -> Result<Reports> {
        let reports = self.request(peer, request).await?.into_reports()?;
        if let Some(now_s) = reports.first().and_then(|(_, report)| report.now_s) {
            self.holder.clocks.record(&peer.name, now_s);
        }
        Ok(reports)
    }

    /// Returns whether `peer` says that its disk is slow or hangs.
    pub(super) async fn has_slow_disk(&self, peer: &StatePeer) -> bool {
        let reply = self.request(peer, &StoreRequest::CheckDisk).await;
        matches!(reply, Ok(Reply::Disk(DiskCondition::Slow | DiskCondition::Hanging)))
    }

    /// Sends a batch, and returns whether each step has succeeded. `None` if the peer is slow or fails.
    pub(super) async fn send_batch(&self, peer: &StatePeer, mut items: Vec<BatchItem>) -> Option<Vec<bool>> {
        let len = items.len();
        let chunks = items.iter_mut().flat_map(|item| std::mem::take(&mut item.chunks)).collect();
        let exchange = async {
            let mut link = self.start_request(peer, &StoreRequest::Batch(items)).await.ok()?;
            transfer::send_all(&link, chunks).await;
            let Reply::Outcomes(outcomes) = link.receive_json().await.ok()? else { return None };
            Some(outcomes).filter(|outcomes| outcomes.len() == len)
        };
        timeout(CLAIM_TIMEOUT, exchange).await.ok()?
    }

    /// Sends `request` to each of `nodes`, and retries until that node has responded or is gone. Fails at the deadline.
    pub(super) async fn notify(
        &self,
        nodes: &[NodeRef],
        request: &StoreRequest,
        deadline: Instant,
    ) -> Result<()> {
        let mut unaware = nodes.to_vec();
        loop {
            let changed = self.network().changed();
            let mut peers = self.network().others();
            peers.retain(|peer| unaware.contains(&peer.node));
            let mut failure = None;
            for (peer, reply) in self.call_all(peers, request).await {
                match reply {
                    Ok(_) => unaware.retain(|node| *node != peer.node),
                    Err(error) => failure = Some(StateError::Stalled(format!("{}: {error}", peer.name))),
                }
            }

            unaware.retain(|node| !self.network().is_gone(*node));
            if unaware.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let absence = "a former holder is not known to have ended; start the absent nodes, or run `ringway forget NAME`";
                return Err(failure.unwrap_or_else(|| StateError::Unconfirmed(absence.to_owned())));
            }
            let retry_at = if failure.is_some() { Instant::now() + SILENCE_RETRY } else { deadline };
            let _ = timeout_at(retry_at, changed).await;
        }
    }

    pub(super) async fn call_all(
        &self,
        peers: Vec<StatePeer>,
        request: &StoreRequest,
    ) -> Vec<(StatePeer, Result<Reports>)> {
        let mut asking = self.ask_each(peers, request);
        let mut answers = Vec::new();
        while let Some(answer) = asking.join_next().await {
            answers.extend(answer);
        }
        answers
    }

    fn ask_each(
        &self,
        peers: Vec<StatePeer>,
        request: &StoreRequest,
    ) -> JoinSet<(StatePeer, Result<Reports>)> {
        let ask = |peer| {
            let client = self.clone();
            let request = request.clone();
            async move {
                let answer = client.request_reports(&peer, &request).await;
                (peer, answer)
            }
        };
        peers.into_iter().map(ask).collect()
    }

    /// Sends `request` to all `peers` and merges their reports. Fails if a peer rejects a claim.
    pub(super) async fn collect_reports(
        &self,
        peers: Vec<StatePeer>,
        request: &StoreRequest,
    ) -> Result<StateSurvey> {
        self.add_reports(StateSurvey::default(), peers, request, Patience::All).await
    }

    /// Like [`Self::collect_reports`], and adds the reports to `survey`.
    pub(super) async fn add_reports(
        &self,
        mut survey: StateSurvey,
        peers: Vec<StatePeer>,
        request: &StoreRequest,
        patience: Patience,
    ) -> Result<StateSurvey> {
        let (began, me) = (Instant::now(), self.network().me().name);
        survey.silent.extend(peers.iter().map(|peer| peer.name.clone()));
        let mut asking = self.ask_each(peers, request);
        let mut limit = Duration::MAX;
        while let Ok(Some(Ok((peer, answer)))) = timeout(limit, asking.join_next()).await {
            match answer {
                Ok(reports) => survey.reports.extend(reports.into_iter().map(|(_, report)| report)),
                Err(StateError::Fenced) => return Err(StateError::Fenced),
                Err(_) => continue,
            }
            survey.silent.retain(|name| *name != peer.name);

            let is_enough =
                patience == Patience::Quorum && !survey.silent.contains(&me) && survey.is_conclusive();
            limit = if is_enough { began.elapsed().max(STRAGGLER_WAIT) } else { Duration::MAX };
        }
        Ok(survey)
    }

    pub(super) async fn survey(&self, id: StateId) -> Result<StateSurvey> {
        self.survey_with(id, Patience::All).await
    }

    pub(super) async fn survey_with(&self, id: StateId, patience: Patience) -> Result<StateSurvey> {
        let mut survey = self
            .add_reports(StateSurvey::default(), self.live_nodes(), &StoreRequest::Look(id), patience)
            .await?;
        survey.add_unasked_peers(|node| self.network().is_gone(node));
        Ok(survey)
    }

    /// Stores a version of `copy` at `peer`, and sends along the `new_chunks` that the peer probably lacks. A new
    /// standby gets all chunks of a small state at once.
    pub(super) async fn put(
        &self,
        peer: &StatePeer,
        copy: &Arc<LocalCopy>,
        head: StateHead,
        role: PutRole,
        mut new_chunks: Vec<Bytes>,
    ) -> Result<()> {
        let PutRole { holder_nodes, is_provisional } = role;
        let is_holder = holder_nodes.contains(&peer.node);
        if let Some(root) = head.root.filter(|_| !is_holder && transfer::is_small(&head)) {
            new_chunks = copy.run(move |copy| transfer::read_version(copy, root)).await?;
        }

        let chunks = new_chunks.len();
        let request =
            StoreRequest::Put { id: copy.id, head, is_holder, holder_nodes, is_provisional, chunks };
        let mut link = self.start_request(peer, &request).await?;
        transfer::send_all(&link, new_chunks).await;
        transfer::serve_chunks(&mut link, copy).await
    }

    /// Fetches the chunks of version `root` that `copy` lacks from nodes that have data.
    pub(super) async fn fetch(&self, copy: &Arc<LocalCopy>, root: ChunkHash) -> Result<CompleteVersion> {
        if let VersionLookup::Complete(complete) = transfer::look_up(copy, root).await? {
            return Ok(complete);
        }

        let survey = self.survey_with(copy.id, Patience::Quorum).await?;
        let mut sources = self.live_nodes();
        sources.retain(|peer| {
            survey.reports.iter().any(|report| report.node == peer.name && report.stored.has_data)
        });

        // A silent node may have an intact copy.
        let mut failure = if survey.silent.is_empty() {
            StateError::Damaged
        } else {
            StateError::AwaitingNodes(survey.silent)
        };
        for peer in sources {
            let fetching = async {
                let mut link = self.start_request(&peer, &StoreRequest::Fetch(copy.id)).await?;
                transfer::pull(&mut link, copy, root).await
            };
            match fetching.await {
                Ok(complete) => return Ok(complete),
                Err(StateError::Damaged) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}
