//! Tests when a web client keeps its replica, and when it gets another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::{Cluster, Plan, Route, binaries, http, ports, server, wait_until};
use http_body_util::Full;
use hyper::Response;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::task::JoinHandle;

const TIMEOUT: Duration = Duration::from_secs(60);
const NAMED_COOKIE: &str = "{ cookie = 'sid' }";

#[derive(Clone, Copy, PartialEq)]
enum Health {
    Passes,
    Fails,
    Hangs,
}

/// Answers with its URL and the request's cookies. The query of a request becomes the cookie `sid`.
struct Replica {
    address: SocketAddr,
    health: Arc<Mutex<Health>>,
    task: Option<JoinHandle<()>>,
}

impl Replica {
    async fn start() -> Self {
        let health = Arc::new(Mutex::new(Health::Passes));
        let mut replica = Self { address: ports::free_address().unwrap(), health, task: None };
        replica.listen().await;
        replica
    }

    async fn listen(&mut self) {
        let (url, health) = (self.url(), self.health.clone());
        let listener = TcpListener::bind(self.address).await.unwrap();
        self.task = Some(tokio::spawn(server::serve(listener, move |request| {
            let (url, health) = (url.clone(), *health.lock().unwrap());
            async move {
                if health == Health::Hangs {
                    std::future::pending::<()>().await;
                }
                let mut response = Response::builder().header("cache-control", "public, max-age=60");
                if request.uri().path() == "/health" && health == Health::Fails {
                    response = response.status(503);
                }
                if let Some(id) = request.uri().query() {
                    response = response.header("set-cookie", format!("sid={id}; Path=/"));
                }
                let cookies = request.headers().get("cookie").map(|line| line.to_str().unwrap());
                response.body(Full::<Bytes>::from(json!([url, cookies]).to_string())).unwrap()
            }
        })));
    }

    async fn stop(&mut self) {
        let task = self.task.take().unwrap();
        task.abort();
        task.await.unwrap_err();
        // The task's connections end in tasks of their own.
        tokio::task::yield_now().await;
    }

    fn url(&self) -> String {
        format!("http://{}/", self.address)
    }

    fn set_health(&self, health: Health) {
        *self.health.lock().unwrap() = health;
    }
}

/// A client that keeps cookies.
#[derive(Clone, Default)]
struct Visitor(BTreeMap<String, String>);

impl Visitor {
    async fn send(&mut self, url: &str) -> http::HttpResponse {
        let line = Vec::from_iter(self.0.iter().map(|(name, value)| format!("{name}={value}"))).join("; ");
        let headers = Vec::from_iter((!line.is_empty()).then_some(("cookie", line.as_str())));
        let response = http::Client::with_timeout(TIMEOUT).request("GET", url, &headers, "").await.unwrap();
        for line in response.headers.get_all("set-cookie") {
            match line.to_str().unwrap().split(';').next().unwrap().split_once('=').unwrap() {
                (name, "") => self.0.remove(name),
                (name, value) => self.0.insert(name.to_owned(), value.to_owned()),
            };
        }
        response
    }

    /// Returns the URL of the replica that answers.
    async fn visit(&mut self, url: &str) -> String {
        let response = self.send(url).await;
        assert_eq!(response.status, 200, "{}", response.text());
        response.json().unwrap()[0].as_str().unwrap().to_owned()
    }

    /// Returns a new client that `replica` has served.
    async fn of(replica: &Replica, url: &str) -> Self {
        for _ in 0..10 {
            let mut visitor = Self::default();
            if visitor.visit(url).await == replica.url() {
                return visitor;
            }
        }
        panic!("{} gets no visitors", replica.url());
    }

    async fn assert_stays_at(&mut self, replica: &Replica, cluster: &Cluster) {
        for url in cluster.urls_at("/") {
            assert_eq!(self.visit(&url).await, replica.url(), "at {url}");
        }
    }
}

async fn replicas<const COUNT: usize>() -> [Replica; COUNT] {
    let started = futures_util::future::join_all([(); COUNT].map(|()| Replica::start())).await;
    started.try_into().ok().unwrap()
}

fn web_route(replicas: &[Replica]) -> Route {
    Route::upstreams(&Vec::from_iter(replicas.iter().map(Replica::url))).at("/").text("protocol", "http")
}

fn plan(nodes: usize, route: &Route) -> Plan {
    Plan::nodes(nodes).config(route.to_string())
}

async fn start(nodes: usize, route: &Route) -> Cluster {
    plan(nodes, route).start().await.unwrap()
}

/// Returns the replicas that a few new clients get at each node.
async fn replicas_for_newcomers(cluster: &Cluster) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    for url in cluster.urls_at("/") {
        for _ in 0..4 {
            seen.insert(Visitor::default().visit(&url).await);
        }
    }
    seen
}

async fn upstream_row(cluster: &Cluster, replica: &Replica) -> Value {
    let listed = cluster.admin_json("a", "/v1/upstreams").await.unwrap();
    listed["upstreams"]
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["upstream"] == replica.url())
        .unwrap()
        .clone()
}

async fn wait_for_state(cluster: &Cluster, replica: &Replica, state: &str) {
    wait_until(state, TIMEOUT, async || {
        let row = upstream_row(cluster, replica).await;
        row["nodes"].as_array().unwrap().iter().all(|node| node["state"] == state)
    })
    .await;
}

#[tokio::test]
async fn cookie_outlives_all_nodes() {
    let replicas = replicas::<2>().await;
    let mut cluster = start(3, &web_route(&replicas)).await;
    let mut visitors = Vec::new();
    for replica in &replicas {
        visitors.push((Visitor::of(replica, &cluster.node("a").url("/")).await, replica));
    }

    for name in ["a", "b", "c"] {
        cluster.kill(name).await.unwrap();
        for (visitor, replica) in &mut visitors {
            visitor.assert_stays_at(replica, &cluster).await;
        }
    }
    cluster.join("a").await.unwrap();
    for (visitor, replica) in visitors.iter_mut().rev() {
        visitor.assert_stays_at(replica, &cluster).await;
        let found = cluster.run_cli("a", &["locate", visitor.0.values().next().unwrap()]).await.stdout;
        assert!(found.contains(&replica.url()), "{found}");
    }
}

#[tokio::test]
async fn cookie_is_hidden_from_the_application_and_from_caches() {
    let cluster = start(1, &web_route(&replicas::<1>().await)).await;
    let (url, mut visitor) = (cluster.node("a").url("/?7"), Visitor::default());
    let first = visitor.send(&url).await;
    assert_eq!((visitor.0.len(), first.header("cache-control")), (2, Some("private, max-age=60")));

    let second = visitor.send(&url).await;
    assert_eq!(second.json().unwrap()[1], "sid=7");
    assert_eq!(second.header("cache-control"), Some("public, max-age=60"));
}

#[tokio::test]
async fn affinity_and_setting_decide_on_the_cookie() {
    let route = web_route(&replicas::<1>().await);
    for (route, count) in [
        (route.clone().toml("affinity", NAMED_COOKIE).toml("replica_cookie", "false"), 0),
        (route.clone().text("affinity", "none"), 0),
        (route.clone().toml("affinity", "{ header = 'X-Job' }"), 0),
        (route.toml("affinity", "{ address = true }"), 1),
    ] {
        let cluster = start(1, &route).await;
        let mut visitor = Visitor::default();
        visitor.visit(&cluster.node("a").url("/")).await;
        assert_eq!(visitor.0.len(), count, "{route}");
    }
}

#[tokio::test]
async fn client_moves_only_while_its_replica_is_gone() {
    let mut replicas = replicas::<2>().await;
    let cluster = start(2, &web_route(&replicas)).await;
    let url = cluster.node("a").url("/");
    let mut absent = Visitor::of(&replicas[0], &url).await;
    let mut present = absent.clone();

    replicas[0].stop().await;
    assert_eq!(replicas_for_newcomers(&cluster).await, [replicas[1].url()].into());
    assert_eq!(present.visit(&url).await, replicas[1].url());
    let found = cluster.lookup("b", absent.0.values().next().unwrap()).await.unwrap();
    assert_eq!(found["state"], "lost", "{found}");

    replicas[0].listen().await;
    absent.assert_stays_at(&replicas[0], &cluster).await;
    present.assert_stays_at(&replicas[1], &cluster).await;
}

#[tokio::test]
async fn node_without_the_replica_uses_a_peer() {
    let replicas = replicas::<2>().await;
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    for (name, own) in ["a", "b"].into_iter().zip(replicas.chunks(1)) {
        let config = cluster.dir().join(format!("{name}.toml"));
        std::fs::write(&config, web_route(own).to_string()).unwrap();
        cluster.add(name, &["--config", config.to_str().unwrap()]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    let mut visitor = Visitor::of(&replicas[0], &cluster.node("a").url("/")).await;
    visitor.assert_stays_at(&replicas[0], &cluster).await;

    let [mut stopped, running] = replicas;
    stopped.stop().await;
    visitor.assert_stays_at(&running, &cluster).await;
    assert_eq!(replicas_for_newcomers(&cluster).await, [running.url()].into());
}

#[tokio::test]
async fn unknown_binding_is_not_guessed() {
    let route = web_route(&replicas::<2>().await).toml("affinity", NAMED_COOKIE);
    let cluster = plan(3, &route).default_takeover_after().start().await.unwrap();
    let url = cluster.node("a").url("/");
    let mut known = Visitor::default();
    let replica = known.visit(&format!("{url}?7")).await;
    let mut unknown = Visitor([("sid".into(), "8".into())].into());

    for name in ["b", "c"] {
        cluster.freeze(name).unwrap();
    }
    assert_eq!(unknown.send(&url).await.status, 503);
    assert_eq!(known.visit(&url).await, replica);
    Visitor::default().visit(&url).await;

    for name in ["b", "c"] {
        cluster.thaw(name).unwrap();
    }
    wait_until("the id is known to be unbound", TIMEOUT, async || unknown.send(&url).await.status == 200)
        .await;
}

#[tokio::test]
async fn later_id_overrides_the_cookie() {
    let replicas = replicas::<2>().await;
    let cluster = start(2, &web_route(&replicas).toml("affinity", NAMED_COOKIE)).await;
    let url = |query| cluster.node("a").url(query);
    // Two first requests run in parallel, and the response without an id arrives last.
    let mut visitor = Visitor::of(&replicas[0], &url("/?7")).await;
    visitor.0.insert("sid".into(), "8".into());
    Visitor::of(&replicas[0], &url("/")).await;
    assert_eq!(Visitor::default().visit(&url("/?8")).await, replicas[1].url());

    visitor.assert_stays_at(&replicas[1], &cluster).await;
    visitor.0.remove("sid");
    visitor.assert_stays_at(&replicas[1], &cluster).await;
}

#[tokio::test]
async fn failing_replica_keeps_its_clients_until_it_hangs() {
    let replicas = replicas::<2>().await;
    let cluster = start(2, &web_route(&replicas).text("health_check", "/health")).await;
    let mut visitor = Visitor::of(&replicas[0], &cluster.node("a").url("/")).await;

    replicas[0].set_health(Health::Fails);
    wait_for_state(&cluster, &replicas[0], "failing").await;
    assert_eq!(replicas_for_newcomers(&cluster).await, [replicas[1].url()].into());
    visitor.assert_stays_at(&replicas[0], &cluster).await;

    replicas[0].set_health(Health::Hangs);
    let hang_began = std::time::Instant::now();
    wait_until("all nodes get no answer", TIMEOUT, async || {
        let row = upstream_row(&cluster, &replicas[0]).await;
        row["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| node["last_error"].to_string().contains("not answer"))
    })
    .await;
    visitor.assert_stays_at(&replicas[1], &cluster).await;
    assert!(
        hang_began.elapsed() >= Duration::from_secs(12),
        "HAProxy's default checks would have waited longer"
    );
}

#[tokio::test]
async fn retired_replica_keeps_and_counts_its_clients() {
    let replicas = replicas::<2>().await;
    let cluster = start(3, &web_route(&replicas)).await;
    let mut visitors = Vec::new();
    for _ in 0..3 {
        visitors.push(Visitor::of(&replicas[0], &cluster.node("a").url("/")).await);
    }
    assert_eq!(upstream_row(&cluster, &replicas[0]).await["sessions"], 0, "crawlers never return");

    cluster.run_cli("a", &["retire", &replicas[0].url(), "--yes"]).await;
    wait_for_state(&cluster, &replicas[0], "retired").await;
    assert_eq!(replicas_for_newcomers(&cluster).await, [replicas[1].url()].into());
    for visitor in &mut visitors {
        visitor.assert_stays_at(&replicas[0], &cluster).await;
    }
    wait_until("each client counts once", TIMEOUT, async || {
        upstream_row(&cluster, &replicas[0]).await["sessions"] == 3
    })
    .await;
}

#[tokio::test]
async fn removed_replica_keeps_its_clients_until_the_deadline() {
    let replicas = replicas::<2>().await;
    let mut cluster = start(2, &web_route(&replicas[..1])).await;
    let mut visitor = Visitor::of(&replicas[0], &cluster.node("a").url("/")).await;
    cluster.reload(&web_route(&replicas[1..]).to_string()).await.unwrap();
    for name in ["a", "b"] {
        cluster.terminate(name, TIMEOUT).await.unwrap();
        cluster.join(name).await.unwrap();
    }
    visitor.assert_stays_at(&replicas[0], &cluster).await;
    assert_eq!(replicas_for_newcomers(&cluster).await, [replicas[1].url()].into());

    cluster
        .run_cli("a", &["retire", &replicas[0].url(), "--yes", "--wait", "--deadline", "0"])
        .await
        .assert_code(0);
    visitor.assert_stays_at(&replicas[1], &cluster).await;
}

#[tokio::test]
async fn new_node_knows_retirements_when_it_is_ready() {
    let replicas = replicas::<2>().await;
    let cluster = start(1, &web_route(&replicas)).await;
    cluster.run_cli("a", &["retire", &replicas[0].url(), "--yes"]).await;

    let node = cluster.start_untracked("b", &[]).await.unwrap();
    wait_until("b is ready", TIMEOUT, async || {
        http::get(&node.admin_url("/readyz")).await.unwrap().status == 200
    })
    .await;
    for _ in 0..4 {
        assert_eq!(Visitor::default().visit(&node.url("/")).await, replicas[1].url());
    }
}

#[tokio::test]
async fn retire_waits_until_clients_are_idle() {
    let replicas = replicas::<2>().await;
    let cluster = start(1, &web_route(&replicas).text("idle_timeout", "1s")).await;
    Visitor::of(&replicas[0], &cluster.node("a").url("/"))
        .await
        .assert_stays_at(&replicas[0], &cluster)
        .await;
    let output = cluster.run_cli("a", &["retire", &replicas[0].url(), "--yes", "--wait"]).await.stdout;
    assert!(output.contains("has 0 sessions"), "{output}");
}

#[tokio::test]
async fn retire_waits_for_the_clients_of_a_lost_node() {
    let replicas = replicas::<2>().await;
    let mut cluster = start(3, &web_route(&replicas)).await;
    let url = cluster.node("b").url("/");
    Visitor::of(&replicas[0], &url).await.visit(&url).await;
    cluster.kill_and_detect("b").await.unwrap();

    let mut retire = Command::new(binaries::ringway().await.unwrap());
    retire.args([
        "retire",
        &replicas[0].url(),
        "--yes",
        "--wait",
        "--admin",
        &cluster.node("a").admin_url(""),
    ]);
    let mut retire = retire.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(retire.stdout.take().unwrap()).lines();
    while !lines.next_line().await.unwrap().expect("the command waits").contains("forgotten users") {}
    cluster.run_cli("a", &["retire", &replicas[0].url(), "--yes", "--undo"]).await;
    assert!(!retire.wait().await.unwrap().success(), "only the undo has ended the wait");
}
