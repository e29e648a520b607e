//! Handles requests from other nodes: forwarded client requests ([`forwarded`], [`calls`]), session records, links to
//! states and processes, and the queries that the node's [`Services`] answer.

mod calls;
mod forwarded;
mod plain;
mod remote_replica;

use crate::backends::Backends;
use crate::events::Events;
use crate::events::departures::DepartureTracker;
use crate::router::{RouteError, Router};
use crate::sessions::Sessions;
use bytes::Bytes;
use proto::id::{NodeRef, Tag};
use proto::wire::{
    CodecError, EventNotice, FrameKind, HandOverSession, RecordsStored, SessionAccepted, StateStream,
    StoreRecords, StreamCode, WireMessage,
};
use ringway_cluster::version;
use ringway_cluster::{Cluster, Services};
use ringway_host::Hubs;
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

#[derive(Debug)]
pub struct PeerRequests {
    pub router: Arc<Router>,
    pub cluster: Arc<Cluster>,
    pub sessions: Arc<Sessions>,
    pub backends: Arc<Backends>,
    pub states: Arc<States>,
    pub hubs: Arc<Hubs>,
    pub services: Arc<Services>,
    pub traces: Traces,
    pub events: Arc<Events>,
    pub departures: Arc<DepartureTracker>,
    /// Responses that outlive their request's task, which a drain waits for.
    pub background_tasks: TaskTracker,
    /// Cancelled when the node drains, to end endless streams.
    pub draining: CancellationToken,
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

    /// Serves any request that is no client's.
    async fn serve_node(&self, frame: Frame, reader: FrameReader, writer: FrameWriter) {
        let takeover = &self.sessions.takeover;
        if let Ok(stream) = frame.read::<StateStream>() {
            self.serve_state_stream(stream, reader, writer);
        } else if let Ok(copies) = frame.read::<StoreRecords>() {
            confirm(writer, takeover.store_copies(&copies), &RecordsStored {}).await;
        } else if let Ok(handover) = frame.read::<HandOverSession>() {
            confirm(writer, takeover.accept_handover(&handover), &SessionAccepted {}).await;
        } else {
            self.services.serve(frame, reader, writer).await;
        }
    }

    /// Serves a durable state stream in tasks that a drain does not wait for: other nodes use this node's store until
    /// it has left.
    fn serve_state_stream(&self, stream: StateStream, reader: FrameReader, writer: FrameWriter) {
        let (ours, theirs) = FrameLink::pair();
        match stream {
            StateStream::Store => ringway_runtime::spawn(self.states.holder().clone().serve(ours)),
            StateStream::Server(route) => {
                ringway_runtime::spawn(self.hubs.clone().serve(route, ours, self.services.clone()))
            }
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

    fn refuses(&self, node: NodeRef) -> bool {
        self.cluster.is_outdated(node)
    }

    fn handle_event(&self, notice: &EventNotice<'_>) {
        self.departures.record_event(&self.cluster.topology().view, notice);
        self.events.handle_peer_event(notice);
    }

    async fn handle_request(self: Arc<Self>, mut reader: FrameReader, writer: FrameWriter) {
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
        out_of_line(|| self.serve_node(frame, reader, writer)).await;
    }
}

async fn write_failure(writer: FrameWriter, failure: &RouteError) {
    match failure {
        RouteError::Refused(refusal) => respond(writer, refusal).await,
        RouteError::NotHere(not_here) => respond(writer, not_here).await,
    }
}

async fn confirm<M: WireMessage + Serialize>(writer: FrameWriter, is_accepted: bool, confirmation: &M) {
    if is_accepted {
        respond(writer, confirmation).await;
    } else {
        writer.reset(StreamCode::Malformed);
    }
}

/// Responds with a single message. The requester detects a lost one.
async fn respond<M: WireMessage + Serialize>(mut writer: FrameWriter, message: &M) {
    if writer.write_message(message).await.is_ok() {
        writer.finish();
    }
}
