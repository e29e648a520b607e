//! Serves sessions at external HTTP servers while their owners are unavailable.
//!
//! A stand-in rebuilds a session from a copy of its record or, as an isolated node does, from its id. The ordinary
//! [`Exchange`] then serves the session, but without [authority](SessionDeps::has_authority). These sessions have a table of
//! their own, which is never replicated or handed over, so ownership stays as it is.

use super::absences::Absences;
use super::admission::Admission;
use super::create::first_record;
use super::deps::{NEEDS_OWNER, Role, SessionDeps};
use super::exchange::Exchange;
use super::replication::Replicator;
use super::saving::StateSaver;
use super::table::SessionTable;
use super::takeover::Takeover;
use crate::routed_request::{Affinity, RoutedRequest};
use crate::timers::SWEEP_EVERY;
use hyper::Method;
use proto::id::{NodeRef, SessionId};
use proto::wire::{GoneReason, Refusal};
use ringway_decisions::records::SessionHolding;
use ringway_decisions::recovery::RecoveryResult;
use ringway_decisions::ring::Position;
use ringway_http::response::Response;
use ringway_log::SESSION;
use ringway_peer::Peers;
use ringway_runtime::periodic;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Debug)]
pub struct StandIn {
    exchange: Exchange,
    /// The incarnation for which the table was created. A rebirth does not affect these sessions.
    table_owner: NodeRef,
    /// The owners' replicator, which also knows this node's own copies.
    replicator: Arc<Replicator>,
    takeover: Arc<Takeover>,
    absences: Arc<Absences>,
}

impl StandIn {
    pub(super) fn new(
        owner: &SessionDeps,
        peers: &Arc<Peers>,
        admission: &Arc<Admission>,
        saver: &Arc<StateSaver>,
        takeover: &Arc<Takeover>,
        absences: Arc<Absences>,
    ) -> Arc<Self> {
        let table_owner = owner.cluster.me();
        let table = Arc::new(SessionTable::new(table_owner, &Arc::default(), &owner.metrics));
        let replicator = Replicator::new(&owner.cluster, peers, &table);
        let deps = SessionDeps { role: Role::StandIn, table, replicator, ..owner.clone() };
        Arc::new(Self {
            exchange: Exchange::new(deps, admission, saver),
            table_owner,
            replicator: owner.replicator.clone(),
            takeover: takeover.clone(),
            absences,
        })
    }

    /// Serves one request, or refuses it with [`NEEDS_OWNER`].
    pub async fn serve(&self, request: &RoutedRequest) -> Result<Response, Refusal> {
        let Affinity::Session(id) = &request.affinity else { return Err(NEEDS_OWNER) };
        let table = &self.exchange.deps.table;
        let served = match self.rebuild(request, id).await {
            Ok(()) => self.exchange.serve_client(request, id).await,
            Err(refusal) => Err(refusal),
        };
        if matches!(served, Err(NEEDS_OWNER)) {
            table.release(id.nonce); // the next request looks for a newer record
        }
        if request.method == Method::DELETE
            && table.holding(id.nonce) == SessionHolding::Ended(GoneReason::Deleted)
        {
            self.takeover.record_deletion(id.nonce);
        }
        served
    }

    async fn rebuild(&self, request: &RoutedRequest, id: &SessionId) -> Result<(), Refusal> {
        let deps = &self.exchange.deps;
        if deps.table.holding(id.nonce) == SessionHolding::Unknown {
            // The id names only the session's first server.
            let record = match self.replicator.fetch_copies(id.nonce).await.conclude(1, false) {
                RecoveryResult::Record(record) => *record,
                RecoveryResult::Ended(why) => return Err(Refusal::Gone(why)),
                RecoveryResult::Nothing | RecoveryResult::Unsure if !id.birth.has_upstream_session() => {
                    return Err(NEEDS_OWNER);
                }
                RecoveryResult::Nothing | RecoveryResult::Unsure => first_record(&request.route, id, 1, &[]),
            };
            deps.insert_recovered(self.table_owner, &request.route, record);
            tracing::debug!(target: SESSION, "this node stands in for the session's owner");
        }

        let Some(guard) = deps.table.acquire(id.nonce, false) else { return Ok(()) };
        guard.live.confirm(); // this is no takeover
        if deps.is_external(&guard.live) { Ok(()) } else { Err(NEEDS_OWNER) }
    }

    /// Drops the sessions that are idle or have an owner again, whose streams then reopen at that owner. Never returns.
    pub async fn run(self: Arc<Self>) {
        let deps @ SessionDeps { cluster, table, .. } = &self.exchange.deps;
        loop {
            let changed = cluster.changed();
            self.absences.update(deps);
            let topology = cluster.topology();
            let mut awaited = BTreeSet::new();
            table
                .retain_used(|record| {
                    let owner = topology
                        .succession
                        .owner(record.birth.opener, Position::for_session(record.nonce))
                        .node;
                    awaited.insert(owner);
                    cluster.is_unavailable(owner)
                })
                .await;
            // The cluster judges a silent node only on demand, and an open stream makes no requests.
            for owner in awaited {
                cluster.request_probe(owner);
            }
            drop(table.records(|records, now| records.take_messages(now))); // this table has no standbys
            let _ = periodic::timeout(SWEEP_EVERY, changed).await;
        }
    }
}
