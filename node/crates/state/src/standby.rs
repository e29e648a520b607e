//! Prepares a node to become a standby, so that no write waits for a large transfer or for a silent newcomer.

use super::client::{HolderClient, PutRole};
use super::copy::LocalCopy;
use super::decide::rejection::{self, Rejection};
use super::error::{Result, StateError};
use super::network::StatePeer;
use super::transfer::StoreRequest;
use proto::wire::StateHead;
use std::io;
use std::sync::Arc;

pub(super) struct Fill {
    pub(super) client: HolderClient,
    pub(super) copy: Arc<LocalCopy>,
    pub(super) peer: StatePeer,
    pub(super) head: StateHead,
    /// A state's first version goes only to its holders. A mere copy would make the next owner wait for this node.
    pub(super) is_first_version: bool,
}

impl Fill {
    pub(super) async fn run(&self) -> Result<()> {
        match self.offer().await {
            Err(StateError::Fenced) => self.clear_failed_claim().await,
            result => result,
        }
    }

    async fn offer(&self) -> Result<()> {
        let Self { client, copy, peer, head, .. } = self;
        if !self.is_first_version {
            return client.put(peer, copy, head.clone(), PutRole::default(), Vec::new()).await;
        }
        match client.request_reports(peer, &StoreRequest::Look(copy.id)).await?.first() {
            Some((_, report)) if report.stored.is_writer_fenced(head.version) => Err(StateError::Fenced),
            Some((_, report)) if report.is_disk_down => {
                Err(io::Error::other("its disk hangs or fails").into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Replaces a failed claim at the peer by the owner's, so that the next fill succeeds. This fill fails.
    async fn clear_failed_claim(&self) -> Result<()> {
        let Self { client, copy, peer, head, .. } = self;
        let survey = client.survey(copy.id).await?;
        match rejection::decide(&survey, &client.network().me().name, head.version) {
            Rejection::Superseded => return Err(StateError::Fenced),
            Rejection::FailedClaim => {
                if let Some(claim) = copy.status().stored.claim {
                    let request = StoreRequest::Claim { id: copy.id, claim, seen_term: survey.term() };
                    let _ = client.request(peer, &request).await;
                }
            }
            Rejection::Undecided => {}
        }
        Err(io::Error::other("it has accepted another node's claim").into())
    }
}
