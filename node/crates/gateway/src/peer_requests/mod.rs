//! Handles requests from other nodes: forwarded client requests ([`forwarded`]) and short queries.

mod calls;
mod forwarded;
mod plain;
mod remote_replica;

use crate::backends::Backends;
use crate::caller_directory::CallerDirectory;
use crate::cluster_queries::ClusterQueries;
use crate::events::Events;
use crate::events::departures::DepartureTracker;
use crate::known_lists;
use crate::router::{RouteError, Router};
use crate::sessions::Sessions;
use bytes::Bytes;
use calls::CallDedup;
use proto::id::Tag;
use proto::wire::{
    CodecError, EndSessionResponse, EventNotice, ExplainSession, FetchFolder, FetchRecord, FolderCopy,
    FolderFetched, FrameKind, GetHistory, GetLoad, JsonAnswer, JsonQuery, ListsStored, RecordFetched,
    RecordsStored, SessionAccepted, StateStream, StoreLists, StreamCode, WireMessage,
};
use ringway_cluster::Cluster;
use ringway_cluster::queries::Responders;
use ringway_cluster::verdicts;
use ringway_cluster::version;
use ringway_host::Hubs;
use ringway_http::file_body::file_body;
use ringway_log::session_history;
use ringway_merge::ListCache;
use ringway_peer::{
    Frame, FrameError, FrameReader, FrameWriter, Handler, PeerAcceptor, PeerEndpoint, copy_frames,
};
use ringway_runtime::{BoxFuture, boxed, out_of_line};
use ringway_state::{FrameLink, States};
use ringway_traces::Traces;
use serde::Serialize;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Whether a response was written. The requester detects a lost one.
type Sent = Result<(), FrameError>;

#[derive(Debug)]
pub struct PeerRequests {
    pub router: Arc<Router>,
    pub cluster: Arc<Cluster>,
    pub sessions: Arc<Sessions>,
    pub backends: Arc<Backends>,
    pub states: Arc<States>,
    pub hubs: Arc<Hubs>,
    pub callers: Arc<CallerDirectory>,
    pub responders: Responders,
    pub traces: Traces,
    pub events: Arc<Events>,
    pub departures: Arc<DepartureTracker>,
    pub queries: Arc<ClusterQueries>,
    /// Responses that outlive their request's task, which a drain waits for.
    pub background_tasks: TaskTracker,
    /// Cancelled when the node drains, to end endless streams.
    pub draining: CancellationToken,
    pub calls: Arc<CallDedup>,
    pub list_cache: Arc<ListCache>,
}

impl PeerRequests {
    /// Serves other nodes until the endpoint is closed, and passes their gossip on.
    pub fn accept(
        self,
        endpoint: Arc<PeerEndpoint>,
        gossip: mpsc::Sender<(SocketAddr, Bytes)>,
    ) -> BoxFuture<'static, ()> {
        let requests = self.background_tasks.clone();
        boxed(Arc::new(PeerAcceptor { endpoint, handler: Arc::new(self), gossip, requests }).run())
    }

    /// Answers a query with a single message. Returns `None` if it rejects the query.
    async fn answer_query(
        &self,
        frame: &Frame,
        writer: &mut FrameWriter,
    ) -> Result<Option<Sent>, FrameError> {
        let Sessions { takeover, directory, .. } = &*self.sessions;
        let backends = &self.backends;

        Ok(Some(match frame.kind {
            FrameKind::StoreRecords if !takeover.store_copies(&frame.read()?) => return Ok(None),
            FrameKind::StoreRecords => writer.write_message(&RecordsStored {}).await,
            FrameKind::HandOverSession => {
                let handover = frame.read()?;
                if !takeover.accept_handover(&handover).await {
                    return Ok(None);
                }
                writer.write_message(&SessionAccepted {}).await
            }
            FrameKind::FetchRecord => {
                let FetchRecord { nonce } = frame.read()?;
                writer.write_message(&RecordFetched { item: takeover.find_record(nonce) }).await
            }
            FrameKind::ListSessions => writer.write_message(&directory.list(frame.read()?)).await,
            FrameKind::ListUpstreams => writer.write_message(&backends.list_upstreams(frame.read()?)).await,
            FrameKind::ListReplicas => writer.write_message(&backends.list_replicas(frame.read()?)).await,
            FrameKind::OfferReplicas => writer.write_message(&backends.offer_replicas(frame.read()?)).await,
            FrameKind::ExplainSession => {
                writer.write_message(&directory.explain(frame.read::<ExplainSession>()?.nonce)).await
            }
            FrameKind::GetLoad => {
                let GetLoad {} = frame.read()?;
                writer.write_message(&self.queries.local_load()).await
            }
            FrameKind::EndSession => {
                let outcome = self.queries.end_locally(frame.read()?).await;
                writer.write_message(&EndSessionResponse { outcome }).await
            }
            FrameKind::AcquireCall => writer.write_message(&self.router.count_call(frame.read()?)).await,
            FrameKind::StoreCallCounts => {
                writer.write_message(&self.router.store_call_counts(&frame.read()?)).await
            }
            FrameKind::GetHistory => {
                writer.write_message(&session_history(frame.read::<GetHistory>()?.nonce)).await
            }
            FrameKind::GetRouteCalls => writer.write_message(&self.queries.local_calls(frame.read()?)).await,
            FrameKind::GetStderr => writer.write_message(&self.queries.local_stderr(frame.read()?)).await,
            FrameKind::JsonQuery => {
                let Some(json) = self.responders.respond(&frame.read::<JsonQuery>()?.json).await else {
                    return Ok(None);
                };
                for part in JsonAnswer::split(&json) {
                    writer.write_message(&part).await?;
                }
                Ok(())
            }
            FrameKind::GetUsage => writer.write_message(&self.queries.local_usage(frame.read()?)).await,
            FrameKind::GetCallerNames => writer.write_message(&self.callers.local_names(frame.read()?)).await,
            FrameKind::FetchVerdicts => {
                writer.write_message(&verdicts::page(&self.cluster, frame.read()?)).await
            }
            FrameKind::FindUnusedRoutes => {
                writer.write_message(&self.sessions.find_unused_routes(&frame.read()?)).await
            }
            FrameKind::Hello
            | FrameKind::HelloAck
            | FrameKind::Gossip
            | FrameKind::ForwardHead
            | FrameKind::ForwardResponseHead
            | FrameKind::InterimResponse
            | FrameKind::NotHere
            | FrameKind::Refusal
            | FrameKind::LeaseMessage
            | FrameKind::RecordsStored
            | FrameKind::SessionAccepted
            | FrameKind::RecordFetched
            | FrameKind::SessionsListed
            | FrameKind::UpstreamsListed
            | FrameKind::ReplicasListed
            | FrameKind::ReplicasOffered
            | FrameKind::SessionExplained
            | FrameKind::EndSessionResponse
            | FrameKind::LoadReport
            | FrameKind::AcquireCallResponse
            | FrameKind::CallCountsStored
            | FrameKind::History
            | FrameKind::RouteCallsListed
            | FrameKind::StderrListed
            | FrameKind::CallerNamesListed
            | FrameKind::UsageReport
            | FrameKind::JsonAnswer
            | FrameKind::VerdictsFetched
            | FrameKind::UnusedRoutes
            | FrameKind::FetchFolder
            | FrameKind::FolderFetched
            | FrameKind::StateStream
            | FrameKind::StoreLists
            | FrameKind::ListsStored
            | FrameKind::EventNotice => return Err(FrameError::Codec(CodecError::Unexpected(frame.kind))),
        }))
    }

    /// Serves a durable state stream in tasks that a drain does not wait for: other nodes use this node's store until
    /// it has left.
    fn serve_state_stream(&self, stream: StateStream, reader: FrameReader, writer: FrameWriter) {
        let (ours, theirs) = FrameLink::pair();
        match stream {
            StateStream::Store => ringway_runtime::spawn(self.states.holder().clone().serve(ours)),
            StateStream::Server(route) => ringway_runtime::spawn(self.hubs.clone().serve(route, ours)),
        };
        ringway_runtime::spawn(copy_frames(reader, writer, theirs.to, theirs.from));
    }

    fn log_undecodable(&self, error: &FrameError, message: &str) {
        tracing::debug!(%error, "{message}");
        if matches!(error, FrameError::Codec(CodecError::Version(_) | CodecError::UnknownKind(_))) {
            version::warn_newer_version(&self.cluster.topology(), "a message from another node");
        }
    }
}

impl Handler for PeerRequests {
    fn known_incarnation(&self, tag: Tag) -> u64 {
        self.cluster.topology().view.by_tag(tag).map_or(0, |info| info.node.inc.0)
    }

    fn handle_event(&self, notice: &EventNotice<'_>) {
        self.departures.record_event(&self.cluster.topology().view, notice);
        self.events.handle_peer_event(notice);
    }

    async fn handle_request(self: Arc<Self>, mut reader: FrameReader, mut writer: FrameWriter) {
        let frame = match reader.read_frame().await {
            Ok(frame) => frame,
            Err(error) => {
                self.log_undecodable(&error, "unreadable request from another node");
                return writer.reset(StreamCode::Malformed);
            }
        };
        if frame.kind == FrameKind::ForwardHead {
            return self.handle_forward(&frame, reader, writer).await;
        }
        if let Ok(stream) = frame.read::<StateStream>() {
            return self.serve_state_stream(stream, reader, writer);
        }
        if let Ok(request) = frame.read::<FetchFolder>() {
            let archive = out_of_line(|| self.sessions.saver.legacy.archive(request)).await;
            return out_of_line(|| send_folder(writer, archive)).await;
        }
        if let Ok(first) = frame.read::<StoreLists>() {
            return match out_of_line(|| known_lists::receive(&self.list_cache, first, reader)).await {
                Some(()) => respond(writer, &ListsStored {}).await,
                None => writer.reset(StreamCode::Malformed),
            };
        }

        match out_of_line(|| self.answer_query(&frame, &mut writer)).await {
            Ok(Some(Ok(()))) => writer.finish(),
            Ok(Some(Err(_))) => {}
            Ok(None) => writer.reset(StreamCode::Malformed),
            Err(error) => {
                self.log_undecodable(&error, "unreadable query from another node");
                writer.reset(StreamCode::Malformed);
            }
        }
    }
}

async fn write_failure(writer: FrameWriter, failure: &RouteError) {
    match failure {
        RouteError::Refused(refusal) => respond(writer, refusal).await,
        RouteError::NotHere(not_here) => respond(writer, not_here).await,
    }
}

/// Sends the archive of a session's folder. The requester detects a truncated transfer.
async fn send_folder(mut writer: FrameWriter, archive: Option<(FolderCopy, Arc<std::fs::File>)>) {
    let Some((metadata, file)) = archive else {
        return respond(writer, &FolderFetched { copy: None }).await;
    };
    if writer.write_message(&FolderFetched { copy: Some(metadata) }).await.is_ok() {
        writer.write_body(file_body(file), None).await;
    }
}

/// Responds with a single message. The requester detects a lost one.
async fn respond<M: WireMessage + Serialize>(mut writer: FrameWriter, message: &M) {
    if writer.write_message(message).await.is_ok() {
        writer.finish();
    }
}
