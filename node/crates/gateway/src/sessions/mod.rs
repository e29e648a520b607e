//! The sessions that this node owns. [`Sessions`] connects the components; each uses only those above it.
//!
//! | module | role |
//! |---|---|
//! | [`table`] | holds sessions and records |
//! | [`admission`] | limits new sessions |
//! | [`replication`] | copies records to other nodes |
//! | [`saving`] | ties sessions to their durable state |
//! | [`members`] | ties merged sessions to their member sessions |
//! | [`absences`] | tells when other nodes may have served this node's sessions |
//! | [`sweeper`] | expires idle sessions, and puts them to sleep |
//! | [`create`] | opens sessions |
//! | [`takeover`] | takes over and hands over sessions |
//! | [`recovery`] | repairs a session whose upstream fails |
//! | [`waiting`] | withdraws cancelled calls that have not been sent |
//! | [`losses`] | refuses tool calls after a server's replacement |
//! | [`exchange`] | serves one request |
//! | [`notification_stream`] | holds a session's GET stream while its server fails |
//! | [`stand_in`] | serves sessions whose owner is unavailable |
//! | [`http_sse`] | serves HTTP+SSE clients |
//! | [`listing`] | lists sessions for operators |
//! | [`secret_use`] | counts the sessions that need a former secret |
//! | [`route_use`] | finds the routes without sessions |

mod abandoned;
mod absences;
mod accounts;
mod admission;
mod changing_lists;
mod copy_search;
mod create;
mod deps;
pub mod event_ids;
mod exchange;
mod http_sse;
mod listing;
mod losses;
mod members;
mod memory;
pub(crate) mod notification_stream;
mod open_queue;
mod parked_stream;
mod rate_limiter;
mod record_updates;
mod recovery;
mod recovery_state;
mod replication;
mod responses;
mod route_use;
mod saving;
pub mod secret_use;
mod shared_repair;
mod sole_reader;
mod stand_in;
pub mod stream_readers;
mod sweeper;
pub mod table;
mod takeover;
#[cfg(test)]
mod tests;
pub(crate) mod waiting;

use crate::GatewayParts;
use crate::backends::Proxy;
use crate::backends::opening::Candidates;
use crate::callers::stream_credential::LatestAuth;
use crate::routed_request::RoutedRequest;
use absences::Absences;
use admission::Admission;
use create::SessionCreator;
pub(crate) use deps::NEEDS_OWNER;
use deps::{Role, SessionDeps};
use exchange::Exchange;
use http_sse::LegacySse;
pub(crate) use http_sse::REVOKED_QUERY;
pub(crate) use listing::SessionDirectory;
use proto::id::SessionId;
use proto::wire::{
    EndSession, ExplainSession, FetchRecord, FindUnusedRoutes, GetHistory, ListSessions, Reason, Refusal,
};
use replication::Replicator;
use ringway_cluster::Services;
use ringway_config::{Endpoint, ServedRoutes, SessionLimits};
use ringway_http::response::Response;
use ringway_merge::Gateway;
use ringway_os::clock;
use ringway_runtime::out_of_line;
use saving::StateSaver;
use stand_in::StandIn;
use std::sync::Arc;
use sweeper::Sweeper;
use table::SessionTable;
pub use takeover::LeftoverSessionCounts;
use takeover::Takeover;

#[derive(Debug)]
pub struct Sessions {
    deps: SessionDeps,
    pub replicator: Arc<Replicator>,
    pub saver: Arc<StateSaver>,
    pub takeover: Arc<Takeover>,
    pub sweeper: Arc<Sweeper>,
    pub directory: Arc<SessionDirectory>,
    pub stand_in: Arc<StandIn>,
    admission: Arc<Admission>,
    creator: Arc<SessionCreator>,
    exchange: Arc<Exchange>,
    legacy_sse: Arc<LegacySse>,
}

impl Sessions {
    pub fn new(parts: GatewayParts, limits: &SessionLimits, auth: LatestAuth) -> Self {
        let GatewayParts { nodes, ref peers, metrics, backends, host, states, accounts, failures } = parts;
        let cluster = nodes.cluster().clone();
        let proxy = Proxy::new(&cluster, &backends);
        let table = Arc::new(SessionTable::new(cluster.me(), cluster.sessions(), &metrics));
        let admission = Admission::new(&backends, &host, limits);
        let replicator = Replicator::new(&cluster, peers, &table);
        let deps = SessionDeps {
            cluster,
            nodes,
            failures,
            waiting: Arc::default(),
            metrics,
            role: Role::Owner,
            table,
            backends,
            host,
            states,
            accounts,
            replicator: replicator.clone(),
        };

        let saver = StateSaver::new(&deps);
        let exchange = Arc::new(Exchange::new(deps.clone(), &admission, &saver));
        let absences = Arc::new(Absences::default());
        let sweeper = Arc::new(Sweeper {
            deps: deps.clone(),
            recovery: exchange.recovery.clone(),
            absences: absences.clone(),
        });
        deps.host.permits().register(&sweeper);
        let creator = Arc::new(SessionCreator {
            deps: deps.clone(),
            admission: admission.clone(),
            sweeper: sweeper.clone(),
            saver: saver.clone(),
        });
        let legacy_sse = Arc::new(LegacySse {
            auth,
            deps: deps.clone(),
            proxy,
            creator: creator.clone(),
            exchange: exchange.clone(),
        });
        let takeover = Takeover::new(deps.clone(), saver.clone());
        let directory = Arc::new(SessionDirectory { deps: deps.clone(), takeover: takeover.clone() });
        let stand_in = StandIn::new(&deps, peers, &admission, &saver, &takeover, absences);
        Self {
            stand_in,
            deps,
            replicator,
            saver,
            takeover,
            sweeper,
            directory,
            admission,
            creator,
            exchange,
            legacy_sse,
        }
    }

    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add::<FindUnusedRoutes>(self);
        services.add::<ListSessions>(&self.directory);
        services.add::<ExplainSession>(&self.directory);
        services.add::<EndSession>(&self.directory);
        services.add::<FetchRecord>(&self.directory);
        services.add::<GetHistory>(&self.directory);
    }

    /// Applies a new configuration. Must precede the first request to one of its routes.
    pub fn configure(&self, served: &Arc<ServedRoutes>, limits: &SessionLimits) {
        self.admission.configure(limits);
        self.deps.backends.configure(served);
    }

    /// Returns the task that deletes the members of ended sessions.
    pub fn delete_ended_members(&self, gateway: Arc<dyn Gateway>) -> impl Future<Output = ()> + use<> {
        members::delete_ended(self.deps.table.clone(), gateway)
    }

    pub(crate) fn waiting_calls(&self) -> &waiting::WaitingCalls {
        &self.deps.waiting
    }

    /// Opens a session, over either transport.
    pub(crate) async fn open_session(
        &self,
        request: &RoutedRequest,
        candidates: Candidates,
    ) -> Result<Response, Refusal> {
        if candidates == Candidates::Healthy
            && !self.deps.backends.backend(&request.route).can_open_session(clock::now())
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
            Endpoint::Mcp => self.exchange.serve_client(request, id).await,
            Endpoint::Sse | Endpoint::Messages => out_of_line(|| self.legacy_sse.serve(request, id)).await,
        }
    }
}
