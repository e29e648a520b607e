//! A single test node with one client.

use super::server::Gateway;
use crate::backends::opening::Candidates;
use crate::backends::{Backends, BackendsParts, RemoteLinks};
use crate::callers::authenticator::Authenticator;
use crate::callers::stream_credential::LatestAuth;
use crate::routed_request::RoutedRequest;
use crate::sessions::Sessions;
use http_body_util::BodyExt;
use hyper::header;
use proto::id::{
    ClusterName, ClusterSecret, Incarnation, NodeName, NodeRef, Nonce, SealKeys, SessionId, Tag,
};
use proto::protocol::OnLoss;
use proto::wire::{ListSessions, NodeInfo, Phase, Refusal};
use ringway_cluster::Cluster;
use ringway_cluster::Links;
use ringway_cluster::queries::Nodes;
use ringway_config::test_util::route;
use ringway_config::{Protocol, Route, ServedRoutes, SessionLimits, Upstream, UpstreamUrl};
use ringway_http::headers::{Headers, JSON, JSON_OR_EVENTS};
use ringway_http::payload::RequestBody;
use ringway_mcp::Message;
use ringway_metrics::{LossLabels, Metrics};
use ringway_peer::{PeerEndpoint, Peers};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct Node {
    pub(super) sessions: Sessions,
    metrics: Arc<Metrics>,
    route: Arc<Route>,
}

/// The result of a call, as the client sees it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Count(u64),
    /// The call was refused, with `ringway/stateLost`.
    StateLost,
    Status(u16),
    Failed {
        may_have_run: bool,
    },
    Gone,
}

impl Node {
    /// Creates an isolated node, which recovers sessions from their ids.
    pub(super) fn new(on_loss: OnLoss, gateway: &Gateway) -> Self {
        Self::build(on_loss, gateway, true)
    }

    /// Creates the only member of a cluster, which can translate sessions.
    pub(super) fn member(on_loss: OnLoss, gateway: &Gateway) -> Self {
        Self::build(on_loss, gateway, false)
    }

    fn build(on_loss: OnLoss, gateway: &Gateway, is_isolated: bool) -> Self {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let name: NodeName = "me".parse().expect("a plain name");
        let secrets = [ClusterSecret::from_entropy([1; 32])];
        let (endpoint, _inbox) =
            PeerEndpoint::bind(any, &secrets, &ClusterName::default(), &name).expect("a free port");
        let node = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let me = NodeInfo::at(name, node, Phase::Active, any);
        let cluster = Arc::new(
            Cluster::new(&me, SealKeys::new(&secrets, "ringway")).isolated(is_isolated).with_endless_lease(),
        );

        let metrics = Arc::new(Metrics::new());
        let peers = Peers::new(Arc::new(endpoint));
        let nodes = Nodes::new(cluster.clone(), Arc::new(Links::new(cluster.clone(), peers.clone())));
        let states = ringway_state::test_util::dummy_states();
        let accounts = ringway_accounts::Accounts::new(states.clone(), cluster.seal.clone());
        let translate = ringway_bridge::translator::translate_channel;
        let host = ringway_host::Host::new(nodes.clone(), states.clone(), accounts.clone(), translate);
        let backends = Backends::new(BackendsParts {
            own_ip: std::net::Ipv4Addr::LOCALHOST.into(),
            nodes: nodes.clone(),
            remote_links: RemoteLinks::new(cluster, peers.clone()),
            metrics: metrics.clone(),
            traces: Default::default(),
            failures: Arc::default(),
            host: host.clone(),
            accounts: accounts.clone(),
            member_gateway: Arc::default(),
        });
        let parts = crate::GatewayParts {
            nodes,
            peers,
            metrics: metrics.clone(),
            backends,
            host,
            states,
            accounts,
            failures: Arc::default(),
        };
        let auth = LatestAuth::new(Arc::default(), Authenticator::for_test().into());
        let sessions = Sessions::new(parts, &SessionLimits::default(), auth);
        let mut node =
            Self { sessions, metrics, route: Arc::new(Route { on_loss, ..route(Protocol::Mcp, None) }) };
        node.configure(&[gateway]);
        node
    }

    fn configure(&mut self, gateways: &[&Gateway]) {
        let upstream =
            |gateway: &&Gateway| Upstream::Http(UpstreamUrl::parse(&gateway.url).expect("a URL").into());
        self.route = Arc::new(Route {
            upstreams: gateways.iter().map(upstream).collect(),
            on_loss: self.route.on_loss,
            idle_timeout: Duration::from_secs(3_600),
            ..route(Protocol::Mcp, None)
        });
        let served = Arc::new(ServedRoutes::default().updated(std::slice::from_ref(&self.route)));
        self.sessions.configure(&served, &SessionLimits::default());
    }

    pub(super) async fn reload(&mut self, gateways: &[&Gateway]) {
        self.configure(gateways);
        self.sessions.sweeper.reroute().await;
    }

    pub(super) fn request(&self, method: &str) -> RoutedRequest {
        RoutedRequest {
            target: format!("{}?key=1", self.route.path),
            headers: Headers::from_iter([(header::ACCEPT, JSON_OR_EVENTS), (header::CONTENT_TYPE, JSON)]),
            body: RequestBody::Buffered(
                json!({"jsonrpc": "2.0", "id": 1, "method": method}).to_string().into(),
            ),
            ..RoutedRequest::for_test(self.route.clone())
        }
    }

    /// Opens the node's only session.
    pub(super) async fn initialize(&self) -> SessionId {
        let client = json!({"name": "test", "version": "1"});
        let params = json!({"protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": client});
        let body = RequestBody::Buffered(Message::request(1, "initialize", params).into_bytes());
        let request = RoutedRequest { body, ..self.request("initialize") };
        self.sessions.open_session(&request, Candidates::All).await.expect("a session");
        let report =
            self.sessions.directory.list(ListSessions { from: Nonce([0; 12]), limit: 1 }).sessions.remove(0);
        SessionId { nonce: report.nonce, birth: report.birth }
    }

    /// Opens the node's only session and counts to 1.
    pub(super) async fn open(&self) -> SessionId {
        let id = self.initialize().await;
        assert_eq!(self.count(&id).await, Reply::Count(1));
        id
    }

    pub(super) async fn count(&self, id: &SessionId) -> Reply {
        self.send_count(&self.request("tools/call"), id).await
    }

    pub(super) async fn send_count(&self, request: &RoutedRequest, id: &SessionId) -> Reply {
        let response = match self.sessions.serve_request(request, id).await {
            Ok(response) if response.status().is_success() => response,
            Ok(response) => return Reply::Status(response.status().as_u16()),
            Err(Refusal::Gone(_)) => return Reply::Gone,
            Err(Refusal::Undelivered { may_have_run, .. }) => return Reply::Failed { may_have_run },
        };
        let body = response.into_body().collect().await.expect("a whole body").to_bytes();
        let result = &serde_json::from_slice::<Value>(&body).expect("JSON")["result"];
        if result["_meta"]["ringway/stateLost"] == true {
            assert_eq!(result["isError"], true);
            return Reply::StateLost;
        }
        Reply::Count(result["count"].as_u64().expect("a count"))
    }

    pub(super) fn losses(&self, evidence: &'static str) -> u64 {
        let labels = LossLabels { route: self.route.path.clone(), evidence };
        self.metrics.state_losses.get_or_create(&labels).get()
    }
}
