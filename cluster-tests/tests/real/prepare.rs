//! Clusters and sessions that many tests start with.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::marked;
use cluster_tests::real::mcp::Session;
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::{self, Upstream};
use cluster_tests::real::wait::wait_for;
use tokio::net::{TcpListener, TcpStream};

/// What is expected to happen at once; the rest is for a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// A cluster and what it stands in front of. The upstreams end with it.
pub(crate) struct Parts {
    pub(crate) cluster: Cluster,
    pub(crate) upstreams: Vec<Upstream>,
}

/// `nodes` nodes in front of `replicas` of our own server with the counter.
pub(crate) async fn counting_cluster(nodes: usize, replicas: usize) -> Parts {
    let upstreams = Upstream::several(replicas, Upstream::fixture).await.unwrap();
    let cluster = Cluster::start(nodes, &upstream::urls(&upstreams)).await.unwrap();
    Parts { cluster, upstreams }
}

/// `nodes` nodes in front of one server that sends nothing before a call's result.
pub(crate) async fn json_cluster(nodes: usize) -> Parts {
    let upstreams = vec![Upstream::fixture_with_json().await.unwrap()];
    let cluster = Cluster::start(nodes, &upstream::urls(&upstreams)).await.unwrap();
    Parts { cluster, upstreams }
}

/// Nodes that start a child for each session.
pub(crate) struct Children {
    pub(crate) cluster: Cluster,
    /// What is in the environment of every child: see `marked`.
    pub(crate) mark: String,
}

/// `nodes` nodes, and for each session a process of our own server with the counter.
pub(crate) async fn counting_children(nodes: usize) -> Children {
    counting_children_with(nodes, |route| route).await
}

/// The same with further keys of the route.
pub(crate) async fn counting_children_with(nodes: usize, more: impl Fn(Route) -> Route) -> Children {
    let (command, mark) = (upstream::fixture_stdio().await.unwrap(), marked::new("child"));
    let route = more(Route::command(&command).env(&[(marked::VARIABLE, &mark)]));
    Children { cluster: Plan::nodes(nodes).routes(&[route]).start().await.unwrap(), mark }
}

/// A session that is opened at a node, at that path, and lives there.
pub(crate) async fn opened_at(cluster: &Cluster, name: &str, path: &str) -> Session {
    wait_for("a session lives where it was opened", SOON, async || {
        let session = Session::open(&cluster.node(name).url(path)).await?;
        let owner = cluster.owner(name, &session.id).await?;
        anyhow::ensure!(owner == name, "this one lives on {owner}");
        Ok(session)
    })
    .await
}

/// Passes TCP on, as a proxy does: it accepts connections whether or not anybody is there.
pub(crate) async fn pass_on(relay: TcpListener, to: SocketAddr) {
    while let Ok((mut from, _)) = relay.accept().await {
        tokio::spawn(async move {
            let mut there = TcpStream::connect(to).await?;
            tokio::io::copy_bidirectional(&mut from, &mut there).await
        });
    }
}
