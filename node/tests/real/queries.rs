//! Sends every query of the program to a silent peer, an unavailable one, and a real node of 0.8.0.

use cluster_tests::real::{Plan, places, prepared};
use proto::id::{
    Birth, ClusterName, ClusterSecret, Incarnation, NodeRef, Nonce, Principal, RouteId, SealKeys, Tag,
};
use proto::wire::{self, EventNotice, NodeInfo, Phase, UsageOrder};
use ringway_admin::node_queries as admin;
use ringway_cluster::queries::{NoAnswer, Nodes, Query, Wait};
use ringway_cluster::{Cluster, Links};
use ringway_gateway::backends::ListKnownReplicas;
use ringway_gateway::callers::account_changes::AccountChanged;
use ringway_gateway::callers::blocks::SaveBlock;
use ringway_gateway::cluster_queries::replica_users::ListReplicaUsers;
use ringway_gateway::failures::SessionClosing;
use ringway_gateway::front::response::late_refusals::LateRefusal;
use ringway_gateway::kept_calls::fetch::ReadResponse;
use ringway_gateway::kept_calls::handover::AdoptResults;
use ringway_gateway::kept_calls::released::ReadCall;
use ringway_gateway::member_lists::copies::StoreKnownLists;
use ringway_gateway::member_lists::late::DeliverLateList;
use ringway_gateway::web::bindings::BindingQuery;
use ringway_gateway::web::{ProbeReplica, SampleVisitors};
use ringway_gossip::Absences;
use ringway_host::stdio::probe::CheckCommand;
use ringway_host::{CallerMemoryRequest, FindHome, GetServerLoad};
use ringway_peer::{
    ConnectResult, FrameReader, FrameWriter, Greeting, Handler, PeerAcceptor, PeerEndpoint, Peers,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// For a peer that answers or is not asked, with margin for a busy machine.
const PATIENT: Wait = Wait::AtMost(Duration::from_secs(60));
const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");
const ANSWERED: Result<(), NoAnswer> = Ok(());

#[tokio::test]
#[ignore = "needs Ringway 0.8.0"]
async fn every_query_follows_the_rule_for_silence() {
    let release = prepared::ringway("0.8.0").unwrap();
    let server = vec![release.display().to_string(), "mcp-demo".to_owned()];
    let released = Plan::nodes(1).program(release).name_edition().command(server).start().await.unwrap();
    let mut peers = ThreePeers::beside(&released).await;

    let (route, caller, nonce) = (RouteId::from_path("/mcp"), Principal([1; 16]), Nonce([2; 12]));
    let birth = Birth::new(0, peers.released, route);
    peers.check(wire::FetchRecord { nonce }, ANSWERED).await;
    peers.check(wire::ListSessions { from: nonce, limit: 1 }, ANSWERED).await;
    peers.check(wire::ExplainSession { nonce }, ANSWERED).await;
    peers.check(wire::EndSession { nonce, birth }, ANSWERED).await;
    peers.check(wire::GetHistory { nonce }, ANSWERED).await;
    peers.check(wire::GetLoad {}, ANSWERED).await;
    peers.check(wire::GetUsage { order: UsageOrder::Memory, limit: 1 }, ANSWERED).await;
    peers.check(wire::GetRouteCalls { routes: vec![route] }, ANSWERED).await;
    peers.check(wire::GetStderr { route }, ANSWERED).await;
    peers.check(wire::GetCallerNames { callers: vec![caller] }, ANSWERED).await;
    peers.check(wire::ListUpstreams { skip: 0 }, ANSWERED).await;
    peers.check(wire::ListReplicas { route }, ANSWERED).await;
    peers.check(wire::OfferReplicas { route }, ANSWERED).await;
    peers.check(wire::FindUnusedRoutes { routes: vec![route], digest: 0 }, ANSWERED).await;
    peers.check(wire::FetchVerdicts { after: None }, ANSWERED).await;
    peers.check(wire::AcquireCall { key: 1, per_minute: 1 }, ANSWERED).await;
    peers
        .check(wire::StoreCallCounts { counts: vec![wire::CallCount { key: 1, refill_us: 1 }] }, ANSWERED)
        .await;

    peers.check(admin::GetStatus, ANSWERED).await;
    peers.check(from::<admin::FindFailures>(json!({"limit": 1})), ANSWERED).await;
    let search = json!({"route": route, "caller": caller, "period_ms": {"start": 0, "end": 1}});
    peers.check(from::<admin::FindStderr>(json!([search])), ANSWERED).await;
    peers.check(from::<admin::GetCallsByMinute>(json!([route])), ANSWERED).await;
    peers.check(from::<admin::FindCallersNamed>(json!("ann")), ANSWERED).await;
    peers.check(from::<admin::GetBelongings>(json!(caller)), ANSWERED).await;
    peers.check(from::<admin::StopServers>(json!(caller)), ANSWERED).await;
    peers.check(from::<admin::DeleteHomes>(json!(caller)), ANSWERED).await;
    peers.check(from::<admin::FindCalls>(json!({"selection": {}, "limit": 1})), Err(NoAnswer::Older)).await;
    peers
        .check(from::<admin::CountCalls>(json!({"selection": {}, "by": "tool"})), Err(NoAnswer::Older))
        .await;
    peers.check(from::<admin::ListEvents>(json!({"since_ms": 0})), Err(NoAnswer::Older)).await;
    peers.check(from::<admin::Echo>(json!("")), Err(NoAnswer::Older)).await;
    peers.check(admin::ProbeReplicas, Err(NoAnswer::Older)).await;
    let block = json!({"caller": caller, "name": null, "is_lifted": false, "at_ms": 1});
    peers.check(from::<SaveBlock>(block), Err(NoAnswer::Older)).await;

    let (digest, second) = ([3_u8; 32], Duration::from_secs(1));
    peers.check(from::<AccountChanged>(json!({"route": "/mcp", "caller": caller})), ANSWERED).await;
    peers.check(from::<LateRefusal>(json!({"route": route, "took": second})), ANSWERED).await;
    let late_list = json!({"view": {"audience": digest, "nonce": 1}, "kind": "Tools"});
    peers.check(from::<DeliverLateList>(late_list), ANSWERED).await;
    let lists = json!({
        "audience": digest, "age_max": second, "age": second, "generation": 1, "start_time": second,
        "greeting": " ".repeat(wire::StoreLists::PART_LEN_MAX), "lists": [null, null, null, null],
        "is_doubtful": [false, false, false, false], "digests": [null, null, null, null],
    });
    peers.check(from::<StoreKnownLists>(json!(lists.to_string().as_bytes())), ANSWERED).await;

    let binding = json!({"position": 1, "route": route, "replica": 1, "server": 1, "created_ms": 1, "lifetime_ms": u64::MAX});
    peers.check(from::<BindingQuery>(json!({"store_bindings": [binding]})), ANSWERED).await;
    peers.check(BindingQuery::FindBindings(1), ANSWERED).await;
    peers.check(from::<ProbeReplica>(json!({"route": route, "replica": 1, "server": 1})), ANSWERED).await;
    peers.check(SampleVisitors, ANSWERED).await;
    peers.check(ListKnownReplicas, Err(NoAnswer::Older)).await;
    peers.check(ListReplicaUsers { with_sessions: true }, Err(NoAnswer::Older)).await;
    peers.check(from::<SessionClosing>(json!(nonce)), ANSWERED).await;
    peers.check(from::<ReadCall>(json!({"uid": 1, "offset": 0, "part": "Head"})), ANSWERED).await;
    let read = json!({"key": {"Request": 1}, "offset": 0, "part": "Head"});
    peers.check(from::<ReadResponse>(read), Err(NoAnswer::Older)).await;
    peers.check(from::<AdoptResults>(json!({"from": 1, "offers": []})), Err(NoAnswer::Older)).await;

    peers.check(GetServerLoad, ANSWERED).await;
    peers.check(from::<CheckCommand>(json!(route)), ANSWERED).await;
    peers.check(from::<FindHome>(json!([route, caller])), ANSWERED).await;
    let entry = json!({"key": 1, "version": 1, "used": wire::MemoryUse::default()});
    peers.check(from::<CallerMemoryRequest>(json!({"Put": entry})), ANSWERED).await;
    peers.check(CallerMemoryRequest::Get(1), ANSWERED).await;
    peers.check(CallerMemoryRequest::List { after: None }, ANSWERED).await;

    assert_eq!(peers.checked, queries_in_source(), "add each new query to this test");
}

fn from<Q: DeserializeOwned>(fields: Value) -> Q {
    serde_json::from_value(fields).unwrap()
}

struct ThreePeers {
    nodes: Nodes,
    silent: MutePeer,
    unavailable: MutePeer,
    released: NodeRef,
    /// The names of the queries' types.
    checked: BTreeSet<String>,
}

impl ThreePeers {
    async fn beside(released: &cluster_tests::real::Cluster) -> Self {
        let secret = std::fs::read_to_string(released.secret_flag()[1]).unwrap().trim().parse().unwrap();
        let (me, endpoint) = bind("asker", &secret);
        let peers = Peers::new(endpoint);
        let address = released.node("a").peer;
        let ConnectResult::Greeted(node, ()) = peers.identify(address).await else { panic!("no greeting") };
        let released = NodeInfo {
            version: "0.8.0".into(),
            ..NodeInfo::at("a".parse().unwrap(), node, Phase::Active, address)
        };
        let [silent, unavailable] = ["silent", "unavailable"].map(|name| MutePeer::start(name, &secret));

        let cluster = Arc::new(Cluster::new(&me, SealKeys::new(&[secret], "ringway")));
        cluster.update_view(
            [&me, &released, &silent.info, &unavailable.info].map(|info| (info.clone(), 0)).into(),
        );
        cluster.board().set_absences(Absences { silent: vec![unavailable.info.node], ..Absences::default() });
        let nodes = Nodes::new(cluster.clone(), Arc::new(Links::new(cluster, peers)));
        Self { nodes, silent, unavailable, released: node, checked: BTreeSet::new() }
    }

    async fn check<Q: Query>(&mut self, query: Q, from_released: Result<(), NoAnswer>) {
        let name = std::any::type_name::<Q>().rsplit("::").next().unwrap();
        let ask = async |node, wait| self.nodes.ask(node, &query, wait).await.map(drop);
        assert_eq!(ask(self.released, PATIENT).await, from_released, "{name}");

        assert_eq!(ask(self.unavailable.info.node, PATIENT).await, Err(NoAnswer::Unavailable), "{name}");
        assert_eq!(*self.unavailable.requests.borrow(), 0, "{name}");

        // The silent peer gets the query, and is awaited for as long as the caller likes.
        let mut requests = self.silent.requests.clone();
        requests.mark_unchanged();
        tokio::select! {
            reply = ask(self.silent.info.node, PATIENT) => panic!("{name}: {reply:?}"),
            received = requests.changed() => received.unwrap(),
        }
        let briefly = Wait::AtMost(Duration::from_millis(10));
        assert_eq!(ask(self.silent.info.node, briefly).await, Err(NoAnswer::Silent), "{name}");
        self.checked.insert(name.to_owned());
    }
}

/// A peer that accepts queries, and answers none.
struct MutePeer {
    info: NodeInfo,
    requests: watch::Receiver<usize>,
}

struct MuteHandler(watch::Sender<usize>);

impl MutePeer {
    fn start(name: &str, secret: &ClusterSecret) -> Self {
        let (info, endpoint) = bind(name, secret);
        let (counter, requests) = watch::channel(0);
        let (handler, gossip) = (Arc::new(MuteHandler(counter)), mpsc::channel(1).0);
        tokio::spawn(
            Arc::new(PeerAcceptor { endpoint, handler, gossip, requests: Default::default() }).run(),
        );
        Self { info, requests }
    }
}

impl Handler for MuteHandler {
    fn known_incarnation(&self, _: Tag) -> u64 {
        0
    }

    fn handle_event(&self, _: &EventNotice<'_>) {}

    async fn handle_request(self: Arc<Self>, _reader: FrameReader, writer: FrameWriter) {
        self.0.send_modify(|count| *count += 1);
        writer.stopped().await;
    }
}

fn bind(name: &str, secret: &ClusterSecret) -> (NodeInfo, Arc<PeerEndpoint>) {
    let (name, cluster) = (name.parse().unwrap(), ClusterName::default());
    let any_port = ([127, 0, 0, 1], 0).into();
    let (endpoint, _) = PeerEndpoint::bind(any_port, std::slice::from_ref(secret), &cluster, &name).unwrap();
    let node = NodeRef { tag: Tag::from_name(cluster.as_str(), &name), inc: Incarnation(1) };
    let advertise = endpoint.local_addr().unwrap();
    endpoint.set_greeting(Greeting { name: name.clone(), node, advertise });
    let info =
        NodeInfo { version: CURRENT_VERSION.into(), ..NodeInfo::at(name, node, Phase::Active, advertise) };
    (info, Arc::new(endpoint))
}

/// Returns the types that implement `Query` in the product's code.
fn queries_in_source() -> BTreeSet<String> {
    let root = places::workspace();
    let framed = std::fs::read_to_string(root.join("proto/src/wire/query.rs")).unwrap();
    let declarations = framed.lines().filter(|line| line.contains(" -> ") && !line.contains(['$', '(']));
    let mut names = BTreeSet::from_iter(declarations.map(first_word));
    for folder in ["node/crates", "node/src"] {
        add_implementations(&root.join(folder), &mut names);
    }
    names
}

fn add_implementations(path: &Path, names: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in path.read_dir().unwrap() {
            add_implementations(&entry.unwrap().path(), names);
        }
    } else if path.extension() == Some("rs".as_ref()) && !path.ends_with("tests.rs") {
        let source = std::fs::read_to_string(path).unwrap();
        names.extend(source.lines().filter_map(|line| line.strip_prefix("impl Query for ")).map(first_word));
    }
}

fn first_word(text: &str) -> String {
    text.split_whitespace().next().unwrap().to_owned()
}
