//! Tests that users stay at a replica that is retired or no longer listed, and how `ringway retire` waits for them.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_tests::real::name_server::{DnsResponse, NameServer};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Session, binaries, mcp, prepared, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::prepare::open_owned_by;
use super::upstreams::{json_response, server};

/// For events that take a few seconds, with margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An MCP server with one counter in its memory.
struct Shop {
    url: String,
    /// The `X-Token` headers that it has got.
    tokens: Arc<Mutex<BTreeSet<String>>>,
}

impl Shop {
    async fn start() -> Self {
        Self::speaking(true).await
    }

    async fn speaking(has_sessions: bool) -> Self {
        let tokens = Arc::<Mutex<BTreeSet<String>>>::default();
        let (seen, count) = (tokens.clone(), AtomicU64::new(0));
        let answer = move |request: hyper::Request<bytes::Bytes>| {
            let token = request.headers().get("x-token").map(|token| token.to_str().unwrap().to_owned());
            seen.lock().unwrap().extend(token);
            let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
            let reply = |result| json_response(200, mcp::result(&message["id"], result).to_string());
            let response = match message["method"].as_str() {
                _ if request.method() == "GET" => json_response(405, ""),
                _ if message["id"].is_null() => json_response(202, ""),
                Some("initialize") if has_sessions => {
                    let info = json!({"name": "shop", "version": "1"});
                    let mut response = reply(
                        json!({"protocolVersion": "2025-11-25", "capabilities": {}, "serverInfo": info}),
                    );
                    // A short id is never tried at another replica, which this server would accept.
                    response.headers_mut().insert("mcp-session-id", "1".parse().unwrap());
                    response
                }
                Some("initialize") => {
                    let error = json!({"code": -32601, "message": "no sessions"});
                    json_response(
                        404,
                        json!({"jsonrpc": "2.0", "id": message["id"], "error": error}).to_string(),
                    )
                }
                Some("server/discover") => {
                    reply(json!({"supportedVersions": ["2026-07-28"], "capabilities": {"tools": {}}}))
                }
                Some("tools/call") => {
                    let count = count.fetch_add(1, Ordering::Relaxed) + 1;
                    reply(json!({"content": [{"type": "text", "text": count.to_string()}]}))
                }
                Some("tools/list") => reply(json!({"tools": []})),
                _ => reply(json!({})),
            };
            async { response }
        };
        Self { url: format!("{}/mcp", server(answer).await), tokens }
    }

    fn address(&self) -> SocketAddr {
        self.url.split('/').nth(2).unwrap().parse().unwrap()
    }
}

fn route(shops: &[&Shop]) -> Route {
    Route::upstreams(&Vec::from_iter(shops.iter().map(|shop| shop.url.clone())))
}

/// Starts nodes with a session that has counted to 1.
async fn start(plan: Plan, route: Route) -> (Cluster, Session) {
    let cluster = plan.routes(&[route]).start().await.unwrap();
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(count(&cluster, &session).await, 1);
    (cluster, session)
}

async fn count(cluster: &Cluster, session: &Session) -> u64 {
    session.count(&cluster.url("a"), 2).await.unwrap()
}

async fn count_as_caller(url: &str) -> Value {
    let mut call = mcp::call(1, "count", json!({}));
    mcp::add_sessionless_meta(&mut call, json!({}));
    let headers =
        Vec::from_iter(mcp::mirrored_headers(&call).chain([("mcp-protocol-version", "2026-07-28")]));
    mcp::post(url, &headers, &call).await.json().unwrap()
}

async fn restart(cluster: &mut Cluster, names: &[&str]) {
    for name in names {
        cluster.terminate(name, TIMEOUT).await.unwrap();
        cluster.join(name).await.unwrap();
    }
}

async fn retire(cluster: &Cluster, shop: &Shop, flags: &[&str]) -> String {
    cluster.run_cli("a", &[&["retire", &shop.url, "--yes"], flags].concat()).await.assert_code(0).stdout
}

/// A running `ringway retire --wait`.
struct Waiting(Child, Lines<BufReader<ChildStdout>>);

impl Waiting {
    async fn start(cluster: &Cluster, shop: &Shop) -> Self {
        let mut command = Command::new(binaries::ringway().await.unwrap());
        command.args(["retire", &shop.url, "--yes", "--wait", "--admin", &cluster.node("a").admin_url("")]);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self(child, lines)
    }

    async fn line_with(&mut self, words: &str) -> String {
        loop {
            let line = tokio::time::timeout(TIMEOUT, self.1.next_line()).await.expect(words).unwrap();
            let line = line.unwrap_or_else(|| panic!("the command has ended without `{words}`"));
            if line.contains(words) {
                return line;
            }
        }
    }

    async fn succeeds(mut self) {
        assert!(tokio::time::timeout(TIMEOUT, self.0.wait()).await.unwrap().unwrap().success());
    }
}

#[tokio::test]
async fn removed_replica_keeps_its_session_while_nodes_restart() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let with_token = |shop| route(&[shop]).table("headers", &[("X-Token", "same")]);
    let (mut cluster, session) = start(Plan::nodes(3), with_token(&old)).await;
    cluster.reload(&with_token(&new).to_string()).await.unwrap();
    restart(&mut cluster, &["a", "b", "c"]).await;
    old.tokens.lock().unwrap().clear();
    assert_eq!(count(&cluster, &session).await, 2);
    assert_eq!(*old.tokens.lock().unwrap(), ["same".to_owned()].into());

    let mut waiting = Waiting::start(&cluster, &old).await;
    let listed = waiting.line_with("  session ").await;
    assert!(listed.contains(&session.id[..12]) && !listed.contains(&session.id), "{listed}");
    retire(&cluster, &old, &["--deadline", "0"]).await;
    waiting.succeeds().await;
    session.expect_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
    assert_eq!(count(&cluster, &session).await, 1);
}

#[tokio::test]
async fn removed_replica_never_gets_new_credentials() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let with_token = |shop, token| route(&[shop]).table("headers", &[("X-Token", token)]);
    let (mut cluster, session) = start(Plan::nodes(1), with_token(&old, "old")).await;
    cluster.reload(&with_token(&new, "new").to_string()).await.unwrap();
    cluster.join("b").await.unwrap();

    // Only a has the former token.
    assert_eq!(count(&cluster, &session).await, 2);
    restart(&mut cluster, &["a"]).await;
    session.wait_for_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
    assert_eq!(*old.tokens.lock().unwrap(), ["old".to_owned()].into());
}

#[tokio::test]
async fn node_without_the_credentials_goes_through_a_peer() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let with_token = |shop, token| route(&[shop]).table("headers", &[("X-Token", token)]);
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    let mut files = Vec::new();
    for (name, route) in [("old", with_token(&old, "old")), ("new", with_token(&new, "new"))] {
        let file = cluster.dir().join(format!("{name}.toml"));
        std::fs::write(&file, route.to_string()).unwrap();
        files.push(file.display().to_string());
    }
    cluster.add("b", &["--config", &files[0]]).await.unwrap();
    cluster.add("a", &["--config", &files[1]]).await.unwrap();
    cluster.settled().await.unwrap();
    let session = open_owned_by(&cluster, "b", "/mcp").await;
    assert_eq!(count(&cluster, &session).await, 1);

    // The only heir is a.
    cluster.terminate("b", TIMEOUT).await.unwrap();
    cluster.add("b", &["--config", &files[0]]).await.unwrap();
    cluster.settled().await.unwrap();
    Waiting::start(&cluster, &old).await.line_with("  session ").await;
    assert_eq!(count(&cluster, &session).await, 2);
    assert_eq!(cluster.owner("a", &session.id).await.unwrap(), "a");
    assert_eq!(*old.tokens.lock().unwrap(), ["old".to_owned()].into());

    retire(&cluster, &old, &["--deadline", "0", "--wait"]).await;
    session.expect_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
}

#[tokio::test]
async fn translated_session_returns_to_its_replica_after_a_handover() {
    let (old, new) = (Shop::speaking(false).await, Shop::speaking(false).await);
    let (mut cluster, session) = start(Plan::nodes(2), route(&[&old])).await;
    cluster.reload(&route(&[&new]).to_string()).await.unwrap();
    assert_eq!(count(&cluster, &session).await, 2);
    restart(&mut cluster, &["a"]).await;
    assert_eq!(count(&cluster, &session).await, 3);

    retire(&cluster, &old, &["--deadline", "0", "--wait"]).await;
    session.expect_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
    assert_eq!(count(&cluster, &session).await, 1);
}

#[tokio::test]
async fn caller_stays_at_a_removed_replica_until_the_deadline() {
    let (old, new) = (Shop::speaking(false).await, Shop::speaking(false).await);
    let mut cluster = Plan::nodes(2).routes(&[route(&[&old])]).start().await.unwrap();
    let call = async |cluster: &Cluster| count_as_caller(&cluster.url("a")).await;
    mcp::assert_result(&call(&cluster).await, 1, "1");
    cluster.reload(&route(&[&new]).to_string()).await.unwrap();
    restart(&mut cluster, &["a", "b"]).await;
    mcp::assert_result(&call(&cluster).await, 1, "2");

    let mut waiting = Waiting::start(&cluster, &old).await;
    waiting.line_with("  caller 127.0.0.1, idle ").await;
    assert!(cluster.run_cli("b", &["upstreams"]).await.stdout.contains("CALLERS"));
    retire(&cluster, &old, &["--deadline", "0"]).await;
    waiting.succeeds().await;
    Refusal::StateLost.assert(&call(&cluster).await);
    mcp::assert_result(&call(&cluster).await, 1, "1");
}

#[tokio::test]
async fn caller_that_has_been_told_does_not_return_to_the_retired_replica() {
    let (old, new) = (Shop::speaking(false).await, Shop::speaking(false).await);
    let route = route(&[&old, &new]).toml("weights", &format!("{{ {:?} = 0 }}", new.url));
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let url = cluster.url("b");
    mcp::assert_result(&count_as_caller(&url).await, 1, "1");

    let is_refused = async || count_as_caller(&url).await["result"]["isError"] == true;
    let caller = async {
        wait_until("a call is refused", TIMEOUT, is_refused).await;
        count_as_caller(&url).await
    };
    let (_, next) = tokio::join!(retire(&cluster, &old, &["--deadline", "0"]), caller);
    mcp::assert_result(&next, 1, "1");
}

#[tokio::test]
async fn pings_do_not_prolong_the_wait() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let with_timeout = |shops| route(shops).text("idle_timeout", "4s");
    let (both, only_old) = ([&old, &new], [&old]);
    let (cluster, session) = start(Plan::nodes(1), with_timeout(&only_old)).await;
    let pinging = async {
        loop {
            let ping = json!({"jsonrpc": "2.0", "id": 9, "method": "ping"});
            assert_eq!(session.post(&cluster.url("a"), &ping).await.unwrap().status, 200);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let retiring = async {
        cluster.reload(&with_timeout(&both).to_string()).await.unwrap();
        Waiting::start(&cluster, &old).await.succeeds().await;
    };
    tokio::select! { () = pinging => {}, () = retiring => {} }
    assert_eq!(count(&cluster, &session).await, 2, "an unused session stays too");
}

#[tokio::test]
async fn deadline_outlives_its_node_until_it_is_undone() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let (mut cluster, session) = start(Plan::nodes(2), route(&[&old])).await;
    cluster.reload(&route(&[&old, &new]).to_string()).await.unwrap();
    let has_deadline = async |cluster: &Cluster, name| {
        let listed = cluster.admin_json(name, "/v1/upstreams").await.unwrap();
        listed["retired"][0]["deadline_in_s"].as_u64().is_some_and(|seconds| seconds > 3_000)
    };
    retire(&cluster, &old, &["--deadline", "1h"]).await;
    wait_until("b knows the deadline", TIMEOUT, async || has_deadline(&cluster, "b").await).await;
    restart(&mut cluster, &["a", "b"]).await;
    assert!(has_deadline(&cluster, "a").await && has_deadline(&cluster, "b").await);
    assert_eq!(count(&cluster, &session).await, 2);

    retire(&cluster, &old, &["--undo"]).await;
    retire(&cluster, &old, &[]).await;
    assert!(!has_deadline(&cluster, "a").await);
}

#[tokio::test]
async fn wait_allows_for_sessions_that_a_restart_has_forgotten() {
    let shop = Shop::start().await;
    let (mut cluster, session) = start(Plan::nodes(1), route(&[&shop])).await;
    restart(&mut cluster, &["a"]).await;

    let mut waiting = Waiting::start(&cluster, &shop).await;
    waiting.line_with("may have forgotten users").await;
    // A stand-in serves the session until the node has become its owner again.
    let shopping = async {
        for expected in 2.. {
            assert_eq!(count(&cluster, &session).await, expected);
        }
    };
    tokio::select! {
        _ = waiting.line_with("has 1 session") => {}
        () = shopping => {}
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn address_that_left_dns_keeps_its_session_while_nodes_restart_as_root() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let [.., high, low] = std::process::id().to_be_bytes();
    let only = |shop: &Shop| DnsResponse::Ports(vec![shop.address().port()]);
    let names = NameServer::start(Ipv4Addr::new(127, high | 0x80, low, 0x39), only(&old)).await.unwrap();
    let plan = Plan::nodes(2).wrapper("a", names.wrapper()).wrapper("b", names.wrapper());
    let (mut cluster, session) = start(plan, Route::upstream("http://_mcp._tcp.test/mcp")).await;

    names.set_response(only(&new));
    restart(&mut cluster, &["a", "b"]).await;
    assert_eq!(count(&cluster, &session).await, 2);
    assert_eq!(count(&cluster, &Session::open(&cluster.url("a")).await.unwrap()).await, 1);
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn deadline_works_beside_0_8_0() {
    let (old, new) = (Shop::start().await, Shop::start().await);
    let (mut cluster, session) = start(Plan::nodes(1).name_edition(), route(&[&old])).await;
    cluster.set_program(prepared::ringway("0.8.0").unwrap());
    cluster.join("b").await.unwrap();
    cluster.reload(&route(&[&old, &new]).to_string()).await.unwrap();

    let mut waiting = Waiting::start(&cluster, &old).await;
    waiting.line_with("  session ").await;
    assert_eq!(count(&cluster, &session).await, 2);
    retire(&cluster, &old, &["--deadline", "0"]).await;
    waiting.succeeds().await;
    session.expect_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
}
