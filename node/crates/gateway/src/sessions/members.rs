//! Ties the member sessions of a merged session to its record: stores their ids there, and deletes them when the merged
//! session ends. A handover or a takeover leaves them open.

use super::Sessions;
use super::table::SessionTable;
use super::table::members::EndedMembers;
use crate::backends::upstream_session::UpstreamSession;
use proto::id::Nonce;
use proto::wire::GoneReason;
use ringway_merge::{BoxFuture, Client, Gateway, Ledger, LedgerOwner};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Limit on concurrent DELETE requests for member sessions.
const CONCURRENT_DELETES_MAX: usize = 64;

/// Makes a merger's ledger save its changes to the session's record.
pub(super) async fn bind_ledger(nonce: Nonce, upstream_session: &UpstreamSession) {
    let Some(ledger) = upstream_session.ledger() else { return };
    ledger.bind(LedgerOwner { nonce, merger: upstream_session.session.clone() }).await;
}

impl Sessions {
    pub(crate) fn save_ledger(&self, owner: &LedgerOwner, ledger: &Ledger) -> BoxFuture<()> {
        let nonce = owner.nonce;
        self.deps.table.change(nonce, |record| {
            if record.current_upstream.as_ref().is_some_and(|upstream| owner.merger == *upstream.session) {
                record.set_members(&ledger.commit());
            }
        });
        let replicator = self.replicator.clone();
        Box::pin(async move { replicator.replicate(nonce).await })
    }
}

/// Deletes the member sessions of merged sessions as these end. Never returns.
pub(super) async fn delete_ended(table: Arc<SessionTable>, gateway: Arc<dyn Gateway>) {
    let mut ended = table.watch_ended_members();
    let permits = Arc::new(Semaphore::new(CONCURRENT_DELETES_MAX));
    while let Some(EndedMembers { members, why, route, principal, headers }) = ended.recv().await {
        let client = Client { gateway: gateway.clone(), route, principal, address: None, session: None };
        let headers = Arc::new(headers);
        for member in members {
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            let client = client.clone();
            let headers = headers.clone();
            ringway_runtime::spawn(async move {
                if why == GoneReason::Deleted {
                    client.delete(&member, &headers).await;
                } else {
                    client.end(&member, &headers).await;
                }
                drop(permit);
            });
        }
    }
}
