//! Shared cluster and session setup.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::{
    Cluster, Plan, Route, Session, Upstream, issuer, marked, places, upstream, wait_for,
};
use tokio::net::{TcpListener, TcpStream};

/// For events that should be immediate, with margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster and its upstreams, all killed on drop.
pub(crate) struct HttpSetup {
    pub(crate) cluster: Cluster,
    pub(crate) upstreams: Vec<Upstream>,
}

/// Starts `nodes` nodes in front of `replicas` fixture servers.
pub(crate) async fn counting_cluster(nodes: usize, replicas: usize) -> HttpSetup {
    let upstreams = Upstream::replicas(replicas, Upstream::fixture).await.unwrap();
    let cluster = Cluster::start(nodes, &upstream::urls(&upstreams)).await.unwrap();
    HttpSetup { cluster, upstreams }
}

/// Like [`counting_cluster`], with the product's default `takeover_after`.
pub(crate) async fn cluster_for_silence(nodes: usize, replicas: usize) -> HttpSetup {
    let upstreams = Upstream::replicas(replicas, Upstream::fixture).await.unwrap();
    let plan = Plan::nodes(nodes).upstreams(&upstream::urls(&upstreams)).default_takeover_after();
    HttpSetup { cluster: plan.start().await.unwrap(), upstreams }
}

/// Starts `nodes` nodes in front of one fixture server that responds with JSON instead of event streams.
pub(crate) async fn json_cluster(nodes: usize) -> HttpSetup {
    let upstreams = vec![Upstream::fixture_with_json().await.unwrap()];
    let cluster = Cluster::start(nodes, &upstream::urls(&upstreams)).await.unwrap();
    HttpSetup { cluster, upstreams }
}

/// Starts the nodes `a`, `b` and `c`, each with its own fixture server. Returns the servers by node name.
pub(crate) async fn cluster_with_local_upstreams() -> (Cluster, BTreeMap<String, Upstream>) {
    let mut servers = BTreeMap::new();
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    for name in ["a", "b", "c"] {
        let server = Upstream::fixture().await.unwrap();
        cluster.add(name, &["--upstream", &server.url]).await.unwrap();
        servers.insert(name.to_owned(), server);
    }
    cluster.settled().await.unwrap();
    (cluster, servers)
}

/// A cluster that starts one child process per session.
pub(crate) struct StdioSetup {
    pub(crate) cluster: Cluster,
    /// The `marked` marker in every child's environment.
    pub(crate) mark: String,
}

/// Starts `nodes` nodes that run one fixture process per session.
pub(crate) async fn counting_children(nodes: usize) -> StdioSetup {
    counting_children_with(nodes, |route| route).await
}

/// Like [`counting_children`], with extra route settings.
pub(crate) async fn counting_children_with(nodes: usize, more: impl Fn(Route) -> Route) -> StdioSetup {
    let command = upstream::fixture_stdio().await.unwrap();
    let mark = marked::new("child");
    let route = more(Route::command(&command).env(&[(marked::VARIABLE, &mark)]));
    StdioSetup { cluster: Plan::nodes(nodes).routes(&[route]).start().await.unwrap(), mark }
}

/// Opens a session at `path` that the node `name` owns.
pub(crate) async fn open_owned_by(cluster: &Cluster, name: &str, path: &str) -> Session {
    wait_for("a session lives where it was opened", TIMEOUT, async || {
        let session = Session::open(&cluster.node(name).url(path)).await?;
        let owner = cluster.owner(name, &session.id).await?;
        anyhow::ensure!(owner == name, "this one lives on {owner}");
        Ok(session)
    })
    .await
}

/// Returns a new API key for each name, and the path of a key file that lists them.
pub(crate) async fn api_keys<const N: usize>(names: [&str; N]) -> ([String; N], String) {
    let mut keys = Vec::new();
    let mut lines = String::new();
    for name in names {
        let (key, line) = issuer::api_key(name).await.unwrap();
        keys.push(key);
        lines += &line;
    }
    let file = places::scratch_file("api-keys", lines).unwrap();
    (keys.try_into().unwrap(), file.display().to_string())
}

/// Relays TCP connections to `to`. Like a proxy, it accepts them even if the target is down.
pub(crate) async fn relay_tcp(relay: TcpListener, to: SocketAddr) {
    while let Ok((mut from, _)) = relay.accept().await {
        tokio::spawn(async move {
            let mut there = TcpStream::connect(to).await?;
            tokio::io::copy_bidirectional(&mut from, &mut there).await
        });
    }
}
