//! Destroys a cluster whose real servers are being written to, and lets new nodes recover from a real [store](super::store).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Cluster, Cost, wait_for};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::store::Store;
use super::{LAG, TIMEOUT, caller_routes, command, read_restored, start_named, verify_without_node};

const FAILURES: &str = "ringway_backup_failures_total";
const LOSS_MAX: Duration = Duration::from_secs(10);
const SERVERS: [Server; 2] = [Server::Memory, Server::Sqlite];

#[tokio::test]
#[ignore = "needs SeaweedFS and server-memory"]
async fn restores_a_destroyed_cluster() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let store = Store::start().await;
    let table = store.table(store.address);
    Scenario::start(&table).await.destroy_and_restore().await;

    for (right, wrong, part) in store.mistakes() {
        let output = verify_without_node(&table.replace(right, wrong)).await.assert_code(1);
        assert!(output.stderr.contains(part), "{output:?}");
    }
}

#[tokio::test]
#[ignore = "needs SeaweedFS and server-memory"]
async fn restores_after_an_outage_of_the_store() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let store = Store::start().await;
    let scenario = Scenario::start(&store.table(store.address)).await;
    let before = scenario.cluster.metric_total(FAILURES, &[]).await.unwrap();
    store.process.freeze().unwrap();
    scenario.cluster.wait_for_total(FAILURES, &[], |count| count >= before + SERVERS.len() as f64).await;
    scenario.wait_for_writes().await;
    scenario.cluster.wait_for_total(LAG, &[], |lag_s| lag_s > LOSS_MAX.as_secs_f64()).await;
    store.process.thaw().unwrap();
    scenario.destroy_and_restore().await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS and server-memory"]
async fn restores_after_a_takeover_during_an_upload() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let store = Store::start().await;
    let (holding, proxy) = start_proxy(store.address).await;
    let mut scenario = Scenario::start(&store.table(proxy)).await;

    // A state has one upload at a time, so this holds a commit of each.
    let (sender, mut commits) = mpsc::channel(8);
    holding.send_replace(Some(sender));
    let mut held = Vec::new();
    for _ in SERVERS {
        held.push(timeout(TIMEOUT, commits.recv()).await.unwrap());
    }
    drop(commits);

    let states = scenario.cluster.admin_json("a", "/v1/state").await.unwrap();
    scenario.cluster.kill(states["states"][0]["owner"].as_str().unwrap()).await.unwrap();
    scenario.wait_for_writes().await;
    scenario.wait_for_uploads().await;
    drop(held); // the dead owner's commit arrives after those of its successor
    scenario.destroy_and_restore().await;
}

/// Receives a handle for each commit, which is delayed until the handle is dropped.
type HeldCommits = mpsc::Sender<oneshot::Sender<()>>;

async fn start_proxy(store: SocketAddr) -> (watch::Sender<Option<HeldCommits>>, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (holding, setting) = watch::channel(None);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let setting = setting.clone();
            let service = hyper::service::service_fn(move |request| {
                // The request has its own task and connection, so that it outlives its client.
                let forwarding = tokio::spawn(forward(request, store, setting.borrow().clone()));
                async { forwarding.await? }
            });
            let server = hyper::server::conn::http1::Builder::new();
            tokio::spawn(server.serve_connection(TokioIo::new(client), service));
        }
    });
    (holding, address)
}

async fn forward(
    request: Request<Incoming>,
    store: SocketAddr,
    held: Option<HeldCommits>,
) -> anyhow::Result<Response<Incoming>> {
    let (head, body) = request.into_parts();
    let body = Full::new(body.collect().await?.to_bytes());
    let is_commit = head.method == "PUT" && head.uri.path().contains(".commit");
    if let Some(held) = held.filter(|_| is_commit) {
        let (handle, released) = oneshot::channel();
        drop(held.send(handle).await);
        let _ = released.await;
    }

    let stream = TokioIo::new(TcpStream::connect(store).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(Request::from_parts(head, body)).await?)
}

struct Scenario {
    config: String,
    cluster: Cluster,
    writers: Vec<Writer>,
}

/// Writes ascending numbers through all nodes in turn.
struct Writer {
    client: Client,
    acknowledged: watch::Receiver<Vec<(u64, Instant)>>,
    task: JoinHandle<()>,
}

impl Writer {
    async fn start(client: Client, nodes: Arc<[SocketAddr]>) -> Writer {
        let session = client.open(nodes[0]).await.unwrap();
        let (log, acknowledged) = watch::channel(Vec::new());
        let task = tokio::spawn(async move {
            for (number, node) in (0..).zip(nodes.iter().cycle()) {
                if session.write(*node, number).await.is_ok() {
                    log.send_modify(|log| log.push((number, Instant::now())));
                }
                sleep(Duration::from_millis(250)).await;
            }
        });
        Writer { client, acknowledged, task }
    }
}

impl Scenario {
    async fn start(table: &str) -> Scenario {
        let (routes, keys) = caller_routes(&SERVERS).await;
        let config = routes + table;
        let cluster = start_named(&config, &["a", "b", "c"]).await;
        let mut writers = Vec::new();
        for (server, key) in SERVERS.into_iter().zip(keys) {
            writers.push(Writer::start(Client::new(server, Some(&key)), cluster.listen_addrs().into()).await);
        }
        let scenario = Scenario { config, cluster, writers };
        scenario.wait_for_writes().await;
        scenario.wait_for_uploads().await;
        scenario
    }

    async fn wait_for_writes(&self) {
        for mut log in self.writers.iter().map(|writer| writer.acknowledged.clone()) {
            let count = log.borrow().len();
            timeout(TIMEOUT, log.wait_for(|log| log.len() > count + 1)).await.unwrap().unwrap();
        }
    }

    /// Waits until each state has a snapshot from after this call.
    async fn wait_for_uploads(&self) {
        let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        wait_for("new snapshots", TIMEOUT, async || {
            sleep(Duration::from_millis(500)).await;
            let listing = self.cluster.admin_json(&self.cluster.names()[0], "/v1/backup").await?;
            let is_new =
                |index: usize| listing["states"][index]["latest"]["time_s"].as_u64() > Some(now_s + 1);
            ensure!((0..SERVERS.len()).all(is_new), "{listing}");
            Ok(())
        })
        .await;
    }

    async fn destroy_and_restore(mut self) {
        // The check of the loss can fail only if the writes span more than the allowed loss.
        let due = Instant::now() + LOSS_MAX;
        for mut log in self.writers.iter().map(|writer| writer.acknowledged.clone()) {
            let written = log.wait_for(|log| log.last().is_some_and(|(_, time)| *time > due));
            timeout(TIMEOUT, written).await.unwrap().unwrap();
        }
        let destroyed_at = Instant::now();
        for name in self.cluster.names() {
            self.cluster.kill(&name).await.unwrap();
        }
        for writer in &self.writers {
            writer.task.abort();
        }

        let new = start_named(&self.config, &["x", "y", "z"]).await;
        for Writer { client, acknowledged, .. } in &self.writers {
            // A read runs SQLite's integrity check, or parses the whole graph.
            let restored = client.read(new.listen("y")).await.unwrap();
            let first_lost =
                acknowledged.borrow().iter().copied().find(|(number, _)| !restored.contains(number));
            let loss = first_lost.map_or(Duration::ZERO, |(_, time)| destroyed_at - time);
            println!("{}: {} writes restored, the last {loss:.1?} lost", client.path(), restored.len());
            assert!(loss <= LOSS_MAX);
        }

        command(&new, "backup restore --all --yes").await.assert_code(0);
        command(&new, "backup verify").await.assert_code(0);

        // An earlier time has the beginning of the same writes.
        let client = &self.writers[1].client;
        let latest = client.read(new.listen("z")).await.unwrap();
        let ago_s = destroyed_at.elapsed().as_secs() + LOSS_MAX.as_secs() - 2; // snapshots are dated up to 2 s late
        command(&new, &format!("backup restore {}:bob --at {ago_s}s --yes", client.path()))
            .await
            .assert_code(0);
        let earlier = read_restored(client, new.listen("z")).await;
        assert!(earlier.len() < latest.len() && latest.starts_with(&earlier), "{earlier:?}");
    }
}
