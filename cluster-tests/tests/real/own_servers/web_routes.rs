//! Tests `ringway chaos` with web applications.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cluster_tests::real::process::Ready;
use cluster_tests::real::{Cluster, Plan, Route, server, wait_until};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use serde_json::Value;

use super::running_cluster::report;
use super::spawn;
use super::user::{DEADLINE, User};

static NEXT_ID: AtomicUsize = AtomicUsize::new(0);

/// Two replicas, each with its own sessions.
#[derive(Clone, Default)]
struct Application {
    sessions: Arc<Mutex<BTreeSet<(usize, String)>>>,
    methods: Arc<Mutex<Vec<Method>>>,
}

impl Application {
    async fn start(&self) -> Vec<String> {
        let mut urls = Vec::new();
        for replica in 0..2 {
            let application = self.clone();
            let address =
                server::start(move |request| std::future::ready(application.respond(replica, &request)));
            urls.push(format!("http://{}", address.await));
        }
        urls
    }

    /// Replaces an unknown id at `/strict`, and adopts it at `/adopting`.
    fn respond(&self, replica: usize, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        self.methods.lock().unwrap().push(request.method().clone());
        let cookies = request.headers().get("cookie").map_or("", |value| value.to_str().unwrap());
        let id = cookies.split("; ").find_map(|cookie| cookie.strip_prefix("sid="));
        let mut sessions = self.sessions.lock().unwrap();
        let is_new = match request.uri().path() {
            "/strict" => id.is_none_or(|id| !sessions.contains(&(replica, id.to_owned()))),
            "/adopting" => id.is_none(),
            "/private" => return Response::builder().status(401).body(Full::default()).unwrap(),
            _ => false,
        };

        let mut response = Response::builder();
        if is_new {
            let id = format!("{:016x}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
            response = response.header("set-cookie", format!("sid={id}; Path=/"));
            sessions.insert((replica, id));
        }
        response.body(Full::default()).unwrap()
    }
}

fn route(replicas: &[String], path: &str, affinity: &str) -> Route {
    let urls = Vec::from_iter(replicas.iter().map(|url| format!("{url}{path}")));
    Route::upstreams(&urls).at(path).toml("affinity", affinity)
}

fn assert_mentions(findings: &Value, text: &str) {
    assert!(findings.to_string().contains(text), "no {text:?} in {findings}");
}

#[tokio::test]
async fn chaos_visits_web_routes_and_names_untested_ones() {
    let (user, application) = (User::new().await, Application::default());
    let replicas = application.start().await;
    let routes = [
        route(&replicas, "/strict", "{ cookie = 'sid' }"),
        route(&replicas, "/adopting", "{ cookie = 'sid' }").toml("replica_cookie", "false"),
        route(&replicas, "/sockets", "{ address = true }").toml("replica_cookie", "false"),
        route(&replicas, "/assets", "'none'"),
        route(&replicas, "/private", "'none'"),
        route(&replicas, "/other", "'none'"),
    ];
    user.write("node.toml", &routes.map(|route| route.to_string()).concat());
    let wanted = "--route /strict --route /adopting --route /sockets --route /assets --route /private";
    let flags = format!("--json --config node.toml --faults kill --pause 0 --sessions 1 {wanted}");
    let output = user.run(&format!("chaos {flags}"), 0).await;

    for check in [
        "/strict: a web route, which answers 200 OK; visitors must keep their cookies (sid, ringway-replica-",
        "/adopting: a web route, which answers 200 OK; visitors must stay bound",
        "/sockets: a web route, which answers 200 OK; visitors must stay bound",
    ] {
        assert!(output.stderr.contains(check), "{check}");
    }
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert!(report["faults"][0]["sessions"] == 16 && report["faults"][0]["lost_visitors"] == 0, "{report}");
    for note in
        ["/assets has no affinity", "/private was not tested: it answers 401", "/other was not tested"]
    {
        assert_mentions(&report["notes"], note);
    }
    assert!(application.methods.lock().unwrap().iter().all(|method| method == Method::GET));
}

#[tokio::test]
async fn chaos_does_not_pass_sessions_that_it_cannot_check() {
    let user = User::new().await;
    let replicas = Application::default().start().await;
    let routes = [route(&replicas, "/jobs", "{ header = 'job' }"), route(&replicas, "/private", "'none'")];
    user.write("node.toml", &routes.map(|route| route.to_string()).concat());
    let report = user.run("chaos --config node.toml --faults drain --pause 0 --sessions 1", 1).await.stdout;
    assert!(report.contains("unknown: /jobs: can't tell") && report.contains("verdict: INCONCLUSIVE"));

    let report = user.json("chaos", "--config node.toml --nodes 2 --route /private", 1).await;
    assert_mentions(&report["problems"], "/private: it answers 401");
}

/// Watches three nodes with `config`, and runs `loss` between two faults. Returns the report, which must be a failure.
async fn watch_loss(config: String, loss: impl AsyncFnOnce(&Cluster)) -> Value {
    let user = User::new().await;
    let mut cluster = Plan::nodes(3).config(config).start().await.unwrap();
    let line = format!("chaos {} --json --sessions 1", user.admin_flags(&cluster).await);
    let mut chaos = spawn(&user, &line, Ready::Stderr("chaos: watching")).await;

    cluster.kill("b").await.unwrap();
    wait_until("the kill is over", DEADLINE, async || chaos.log().contains("served after kill b")).await;
    loss(&cluster).await;
    // The next fault is over only after each visitor has completed another round.
    cluster.drain("c", DEADLINE).await.unwrap();
    wait_until("the drain is over", DEADLINE, async || chaos.log().matches("served after").count() == 2)
        .await;
    chaos.signal(libc::SIGINT).unwrap();
    report(&mut chaos, 1).await
}

fn lost_visitors(report: &Value) -> u64 {
    report["faults"].as_array().unwrap().iter().map(|row| row["lost_visitors"].as_u64().unwrap()).sum()
}

#[tokio::test]
async fn watch_fails_if_visitors_lose_their_sessions() {
    let application = Application::default();
    let config = route(&application.start().await, "/strict", "{ cookie = 'sid' }").to_string();
    let report = watch_loss(config, async |_| application.sessions.lock().unwrap().clear()).await;
    assert_mentions(&report["problems"], "/strict: visitors lost their sessions");
    assert!(lost_visitors(&report) >= 4, "{report}");
}

#[tokio::test]
async fn watch_sees_a_move_in_the_replica_cookie() {
    let replicas = Application::default().start().await;
    let config = |replica: &[String]| Route::upstreams(replica).at("/").text("protocol", "http").to_string();
    let report = watch_loss(config(&replicas[..1]), async |cluster| {
        cluster.reload(&config(&replicas[1..])).await.unwrap();
        cluster.run_cli("a", &["retire", &replicas[0], "--deadline", "0", "--yes"]).await.assert_code(0);
    })
    .await;
    assert_mentions(&report["problems"], "has sent a visitor to another replica");
    assert!(lost_visitors(&report) >= 4, "{report}");
}
