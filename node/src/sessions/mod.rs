//! The sessions that this node owns. [`Sessions`] connects the components; each uses only those above it.
//!
//! | module | role |
//! |---|---|
//! | [`table`] | holds sessions and records |
//! | [`admission`] | limits new sessions |
//! | [`replication`] | copies records to other nodes |
//! | [`saving`] | ties sessions to their durable state |
//! | [`members`] | ties merged sessions to their member sessions |
//! | [`sweeper`] | expires idle sessions, and puts them to sleep |
//! | [`create`] | opens sessions |
//! | [`takeover`] | takes over and hands over sessions |
//! | [`recovery`] | repairs a session whose upstream fails |
//! | [`exchange`] | serves one request |
//! | [`http_sse`] | serves HTTP+SSE clients |
//! | [`listing`] | lists sessions for operators |

mod admission;
mod create;
mod deps;
pub(crate) mod event_ids;
mod exchange;
mod http_sse;
mod listing;
mod members;
mod open_queue;
mod rate_limiter;
mod record_updates;
mod recovery;
mod recovery_state;
mod replication;
mod responses;
mod saving;
mod sole_reader;
pub(crate) mod stream_readers;
mod sweeper;
pub(crate) mod table;
mod takeover;
#[cfg(test)]
mod tests;

use crate::backends::opening::Candidates;
use crate::backends::{Backends, Proxy};
use crate::cluster::Cluster;
use crate::routed_request::RoutedRequest;
use admission::Admission;
use create::SessionCreator;
use deps::SessionDeps;
use exchange::Exchange;
use http_sse::LegacySse;
pub(crate) use listing::SessionDirectory;
use proto::id::SessionId;
use proto::wire::{FetchFolder, FolderCopy, Reason, Refusal};
use recovery::SessionRecovery;
use replication::Replicator;
use ringway_config::{Endpoint, ServedRoutes, SessionLimits};
use ringway_http::response::Response;
use ringway_merge::Gateway;
use ringway_metrics::Metrics;
use ringway_os::clock;
use ringway_peer::Peers;
use ringway_runtime::out_of_line;
use saving::StateSaver;
use std::fs::File;
use std::sync::Arc;
use sweeper::Sweeper;
use table::SessionTable;
pub(crate) use takeover::LeftoverSessionCounts;
use takeover::Takeover;

#[derive(Debug)]
pub(crate) struct Sessions {
    backends: Arc<Backends>,
    replicator: Arc<Replicator>,
    saver: Arc<StateSaver>,
    takeover: Arc<Takeover>,
    sweeper: Arc<Sweeper>,
    directory: Arc<SessionDirectory>,
    table: Arc<SessionTable>,
    admission: Arc<Admission>,
    creator: Arc<SessionCreator>,
    exchange: Arc<Exchange>,
    legacy_sse: Arc<LegacySse>,
}

impl Sessions {
    pub(crate) fn new(
        cluster: &Arc<Cluster>,
        peers: &Arc<Peers>,
        metrics: &Arc<Metrics>,
        backends: Arc<Backends>,
        limits: &SessionLimits,
    ) -> Self {
        let proxy = Proxy::new(cluster, &backends);
        let table = Arc::new(SessionTable::new(cluster.me(), cluster.sessions(), metrics));
        let admission = Admission::new(&backends, limits);
        let replicator = Replicator::new(cluster, peers, &table);
        let deps = SessionDeps {
            cluster: cluster.clone(),
            metrics: metrics.clone(),
            table,
            backends: backends.clone(),
        };
        let saver = StateSaver::new(&deps, peers);
        let sweeper = Sweeper::new(&deps);
        backends.host().permits().register(&sweeper);
        let creator = SessionCreator::new(&deps, &admission, &sweeper, &replicator, &saver);
        let takeover = Takeover::new(&deps, &replicator, &saver);
        let recovery = SessionRecovery::new(&deps, &admission, &saver);
        let exchange = Exchange::new(&deps, &replicator, &recovery, &saver);
        let legacy_sse = LegacySse::new(&deps, &proxy, &replicator, &creator, &exchange);
        let directory = SessionDirectory::new(&deps, &replicator, &takeover);
        Self {
            backends,
            replicator,
            saver,
            takeover,
            sweeper,
            directory,
            table: deps.table,
            admission,
            creator,
            exchange,
            legacy_sse,
        }
    }

    /// Returns the interface for changes of ownership.
    pub(crate) fn takeover(&self) -> &Takeover {
        &self.takeover
    }

    /// Returns the interface for operators.
    pub(crate) fn directory(&self) -> &Arc<SessionDirectory> {
        &self.directory
    }

    /// Returns the endless task that copies records to their backups.
    pub(crate) fn replicate_records(&self) -> impl Future<Output = anyhow::Result<()>> + use<> {
        self.replicator.clone().send_copies()
    }

    /// Returns the endless task that stores records with their sessions' durable state.
    pub(crate) fn save_records(&self) -> impl Future<Output = ()> + use<> {
        self.saver.clone().run()
    }

    /// Saves all remaining state, as the last step of a drain.
    pub(crate) async fn save_remaining_state(&self) {
        self.saver.drain().await;
    }

    /// Returns a session's state folder in the format of 0.2.0.
    pub(crate) async fn legacy_archive(&self, request: FetchFolder) -> Option<(FolderCopy, Arc<File>)> {
        self.saver.legacy.archive(request).await
    }

    /// Detaches sessions from retired replicas, stops idle servers, and ends expired sessions.
    pub(crate) async fn sweep(&self) {
        self.sweeper.detach_from_retired().await;
        self.sweeper.put_to_sleep().await;
        self.sweeper.expire_idle().await;
    }

    /// Applies the settings of the last [`configure`](Self::configure) to existing sessions.
    pub(crate) async fn apply_route_settings(&self) {
        self.sweeper.reroute().await;
    }

    /// Applies a new configuration. Must precede the first request to one of its routes.
    pub(crate) fn configure(&self, served: &Arc<ServedRoutes>, limits: &SessionLimits) {
        self.admission.configure(limits);
        self.backends.configure(served);
    }

    /// Lets mergers reach their members through `gateway`. Returns the task that deletes the members of ended sessions.
    pub(crate) fn connect_members(&self, gateway: Arc<dyn Gateway>) -> impl Future<Output = ()> + use<> {
        self.backends.set_gateway(gateway.clone());
        members::delete_ended(self.table.clone(), gateway)
    }

    /// Opens a session, over either transport.
    pub(crate) async fn open_session(
        &self,
        request: &RoutedRequest,
        candidates: Candidates,
    ) -> Result<Response, Refusal> {
        if candidates == Candidates::Healthy
            && !self.backends.backend(&request.route).can_open_session(clock::now())
        {
            return Err(Refusal::not_run(Reason::UpstreamUnreachable)); // the entry node tries another node
        }
        match request.endpoint() {
            Endpoint::Mcp => self.creator.open(request, candidates).await,
            Endpoint::Sse | Endpoint::Messages => self.legacy_sse.open(request).await,
        }
    }

    /// Serves one request of a session that this node owns, over either transport.
    pub(crate) async fn serve_request(
        &self,
        request: &RoutedRequest,
        id: &SessionId,
    ) -> Result<Response, Refusal> {
        match request.endpoint() {
            Endpoint::Mcp => self.exchange.serve(request, id).await,
            Endpoint::Sse | Endpoint::Messages => out_of_line(|| self.legacy_sse.serve(request, id)).await,
        }
    }
}
