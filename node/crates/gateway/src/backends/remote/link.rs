//! Sends a request to a remote replica, over the connection to that replica's node.

use proto::id::{RouteId, Tag};
use proto::wire::{Caller, ForwardAffinity, NodeInfo, Phase, Reason, Refusal, RequestKind};
use ringway_cluster::{Cluster, PeerWait};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_peer::{ForwardOutcome, ForwardRequest, Peers};
use ringway_runtime::awake::Instant;
use ringway_runtime::{BoxFuture, boxed};
use ringway_upstream::{RemoteNode, RemoteRequest};
use std::fmt;
use std::sync::Arc;

const UNREACHABLE: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);

/// Lets the backends forward requests to other nodes' replicas, and do nothing else with the connections.
#[derive(Clone, Debug)]
pub struct RemoteLinks {
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
}

impl RemoteLinks {
    pub fn new(cluster: Arc<Cluster>, peers: Arc<Peers>) -> Self {
        Self { cluster, peers }
    }

    pub(super) fn to_route(&self, node: Tag, route: RouteId) -> Arc<dyn RemoteNode> {
        Arc::new(RemoteRoute { cluster: self.cluster.clone(), peers: self.peers.clone(), node, route })
    }
}

/// One route at another node. It names no incarnation, because a server can outlive its node's restart.
#[derive(Debug)]
struct RemoteRoute {
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
    node: Tag,
    route: RouteId,
}

impl RemoteRoute {
    async fn forward(&self, request: RemoteRequest<'_>) -> Result<Response, Refusal> {
        let Self { cluster, peers, .. } = self;
        let deadline = Instant::now() + cluster.takeover_time_max();
        let info = self.wait_for_node(deadline).await.ok_or(UNREACHABLE)?;
        let outgoing = ForwardRequest {
            to: info.node,
            addr: info.peer,
            view: cluster.topology().view.fingerprint(),
            route: self.route,
            replica: Some(request.replica),
            affinity: ForwardAffinity::Pinned,
            kind: request_kind(request.body).unwrap_or(RequestKind::NotRepeatable),
            uid: cluster.next_uid(),
            copies: 0,
            may_have_run: false,
            caller: Caller::Anyone,
            method: &request.method,
            target: request.target,
            headers: &request.headers,
            body: request.body,
            client: None,
            wants_upstream: false,
            wants_translation: false,
            waited_ms: 0,
            caller_values: None,
            client_link: None,
        };

        let outcome = tokio::select! {
            outcome = peers.forward(&outgoing, deadline) => outcome,
            never = (PeerWait { cluster, peers, node: info.node }).keep_probing() => match never {},
        };
        match outcome {
            ForwardOutcome::Response { response, .. } => Ok(response),
            // The session's owner is this node, which has not been lost.
            ForwardOutcome::Refused(Refusal::Undelivered { reason: Reason::OwnerBroke, .. }) => {
                Err(Refusal::maybe_run(Reason::UpstreamBroke))
            }
            ForwardOutcome::Refused(refusal) => Err(refusal),
            ForwardOutcome::NotHere(_) | ForwardOutcome::Unsent => Err(UNREACHABLE),
        }
    }

    /// Waits for a sign of life or for the node's verdict, so that a short silence loses no session.
    async fn wait_for_node(&self, deadline: Instant) -> Option<NodeInfo> {
        let Self { cluster, peers, .. } = self;
        while Instant::now() < deadline {
            let info = cluster.topology().view.by_tag(self.node)?.clone();
            if info.phase == Phase::Dead {
                break;
            }
            let peer = PeerWait { cluster, peers, node: info.node };
            if peer.confirm_alive().await {
                return Some(info);
            }
        }
        None
    }
}

impl RemoteNode for RemoteRoute {
    fn tag(&self) -> Tag {
        self.node
    }

    fn is_draining(&self) -> bool {
        self.cluster.topology().view.by_tag(self.node).is_some_and(|info| info.phase == Phase::Draining)
    }

    fn send<'a>(&'a self, request: RemoteRequest<'a>) -> BoxFuture<'a, Result<Response, Refusal>> {
        boxed(self.forward(request))
    }
}

impl fmt::Display for RemoteRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topology = self.cluster.topology();
        f.write_str(topology.view.by_tag(self.node).map_or("a lost node", |info| info.name.as_str()))
    }
}

/// Classifies a message, so that the other node's drain does not wait for an endless subscription.
fn request_kind(body: &RequestBody) -> Option<RequestKind> {
    let RequestBody::Buffered(body) = body else { return None };
    let method: String = serde_json::from_str(mcp::value_at(body, &["method"])?).ok()?;
    Some(mcp::Method::from_name(&method).request_kind())
}
