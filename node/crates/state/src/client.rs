//! Sends requests to the state holders on all nodes, including this one.

use super::copy::LocalCopy;
use super::disk::chunks::{CompleteVersion, VersionLookup};
use super::error::{Result, StateError};
use super::holder::Holder;
use super::network::{FrameLink, Network, StatePeer};
use super::transfer::{self, Reply, StoreRequest};
use bytes::Bytes;
use proto::core::state::{HolderReport, StateSurvey};
use proto::id::NodeRef;
use proto::wire::{ChunkHash, StateHead, StateId, StateStream};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Timeout for a holder's response: long enough for the cluster to declare a frozen node dead.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) type Reports = Vec<(StateId, HolderReport)>;

#[derive(Clone, Debug)]
pub(super) struct HolderClient(pub(super) Arc<Holder>);

impl HolderClient {
    pub(super) fn network(&self) -> &dyn Network {
        &*self.0.network
    }

    /// Returns all members, with this node first.
    pub(super) fn members(&self) -> Vec<StatePeer> {
        [self.network().me()].into_iter().chain(self.network().others()).collect()
    }

    async fn start_request(&self, peer: &StatePeer, request: &StoreRequest) -> Result<FrameLink> {
        let link = if peer.name == self.network().me().name {
            let (ours, theirs) = FrameLink::pair();
            ringway_runtime::spawn(self.0.clone().serve(theirs));
            ours
        } else {
            self.network().connect(peer.node, StateStream::Store)
        };
        link.send_json(request).await?;
        Ok(link)
    }

    pub(super) async fn call(&self, peer: &StatePeer, request: &StoreRequest) -> Result<Reports> {
        let mut link = self.start_request(peer, request).await?;
        timeout(RESPONSE_TIMEOUT, link.receive_json::<Reply>())
            .await
            .map_err(io::Error::from)??
            .into_reports()
    }

    pub(super) async fn call_all(
        &self,
        peers: Vec<StatePeer>,
        request: &StoreRequest,
    ) -> Vec<(StatePeer, Result<Reports>)> {
        let ask = |peer| {
            let client = self.clone();
            let request = request.clone();
            async move {
                let answer = client.call(&peer, &request).await;
                (peer, answer)
            }
        };
        let mut asking: JoinSet<_> = peers.into_iter().map(ask).collect();
        let mut answers = Vec::new();
        while let Some(answer) = asking.join_next().await {
            answers.extend(answer);
        }
        answers
    }

    /// Sends `request` to all `peers` and merges their reports. Fails if one rejects a claim.
    pub(super) async fn collect_reports(
        &self,
        peers: Vec<StatePeer>,
        request: &StoreRequest,
    ) -> Result<StateSurvey> {
        let mut survey = StateSurvey::default();
        for (peer, answer) in self.call_all(peers, request).await {
            match answer {
                Ok(reports) => survey.reports.extend(reports.into_iter().map(|(_, report)| report)),
                Err(StateError::Fenced) => return Err(StateError::Fenced),
                Err(_) => survey.silent.push(peer.name),
            }
        }
        Ok(survey)
    }

    pub(super) async fn survey(&self, id: StateId) -> Result<StateSurvey> {
        self.collect_reports(self.members(), &StoreRequest::Look(id)).await
    }

    /// Stores a version of `copy` at `peer`, which becomes a holder if it is among `holder_nodes`. `new` holds the chunks
    /// that the peer probably lacks.
    pub(super) async fn put(
        &self,
        peer: &StatePeer,
        copy: &Arc<LocalCopy>,
        head: StateHead,
        holder_nodes: Vec<NodeRef>,
        new: Vec<Bytes>,
    ) -> Result<()> {
        let is_holder = holder_nodes.contains(&peer.node);
        let request = StoreRequest::Put { id: copy.id, head, is_holder, holder_nodes, chunks: new.len() };
        let mut link = self.start_request(peer, &request).await?;
        transfer::send_all(&link, new).await;
        transfer::serve_chunks(&mut link, copy).await
    }

    /// Fetches the chunks of version `root` that `copy` lacks from nodes that have data.
    pub(super) async fn fetch(&self, copy: &Arc<LocalCopy>, root: ChunkHash) -> Result<CompleteVersion> {
        if let VersionLookup::Complete(complete) = transfer::look_up(copy, root).await? {
            return Ok(complete);
        }
        let survey = self.survey(copy.id).await?;
        let mut sources = self.members();
        sources.retain(|peer| {
            survey.reports.iter().any(|report| report.node == peer.name && report.stored.has_data)
        });
        let mut failure = StateError::Damaged;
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
