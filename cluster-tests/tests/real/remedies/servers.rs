//! The remedies for servers that don't start or can't be reached.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::name_server::{DnsResponse, NameServer};
use cluster_tests::real::{Cluster, Plan, Route, Session, Upstream, places, ports, run_ringway, wait_for};
use http_body_util::Full;
use hyper::{Request, Response};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use super::trial::{Ended, Trial, trials};
use crate::day_two::{Office, SERVER};
use crate::lasting_streams::Notifier;
use crate::prepare::open_owned_by;
use crate::sandbox::{SHELL, Shell};
use crate::upstreams::{self, json_response, mcp_response};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Listens on `$HTTP_PORT`, and becomes the shell script in its argument.
const LISTENER: &str = "
import os, socket, sys
listener = socket.create_server(('127.0.0.1', int(os.environ['HTTP_PORT'])))
listener.set_inheritable(True)
os.execvp('sh', ['sh', '-c', sys.argv[1]])";

trials! {
    #[ignore = "needs Python, and Linux"]
    ServerFailing: second_copy_needs_a_port,
    ServerFailing: one_of_two_replicas_is_dead,
    #[ignore = "needs root"]
    ServerFailing: name_stops_resolving_as_root,
    #[ignore = "needs root"]
    ServerFailing: name_resolves_only_at_a_peer_as_root,
    StreamRefused: server_holds_a_former_stream,
    StreamRefused: server_fails_streams,
    RouteDown: workers_lose_sessions,
    RouteDown: member_asks_for_a_login,
    RouteDown: only_server_is_retired,
    RouteDown: command_breaks_beside_running_copies,
    #[ignore = "needs Python, and Linux"]
    RouteDown: command_serves_http,
    #[ignore = "waits for a minute"]
    RequestsFailing: second_copy_needs_a_lock,
    #[ignore = "waits for a minute, and needs Linux"]
    RequestsFailing: server_outgrows_max_memory,
    #[ignore = "needs Linux 6.7 with Landlock"]
    SandboxDenied: server_writes_an_unlisted_file,
}

/// The second copy is a spare, so no user fails.
async fn second_copy_needs_a_port(trial: Trial) -> Ended {
    let port = ports::free_port().unwrap();
    let command = Route::command(&["python3", "-c", LISTENER, SERVER].map(str::to_owned)).number("spare", 1);
    let config = |variable: &str| format!("sandbox = false\n{command}env.{variable}\n");
    let cluster = Plan::nodes(1).config(config(&format!("HTTP_PORT = '{port}'"))).start().await.unwrap();
    let url = cluster.url("a");
    let _first = wait_for("a copy serves", TIMEOUT, async || Session::open(&url).await).await;

    let listed = trial.find(&cluster, "a", &format!("listens on port {port}")).await;
    cluster.write_config(&config(listed.quoted("HTTP_PORT = "))).unwrap();
    let ended = listed.ends(&cluster, "a").await;
    Session::open(&url).await.unwrap();
    ended
}

async fn second_copy_needs_a_lock(trial: Trial) -> Ended {
    let office = Office::start(1, "", &[locking_server()]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    let first = office.open("ann", &url).await.unwrap();
    let fail = async || assert!(office.open("bob", &url).await.is_err());

    let listed = trial.find_while(cluster, "a", "starts once, but not while that copy runs", fail).await;
    assert!(!listed.0.remedy.contains("shared"), "users must stay apart: {}", listed.0.remedy);
    cluster.reload(&format!("{}{}\n", office.config, listed.quoted("max_sessions = 1"))).await.unwrap();
    listed.advises("serves one user at a time");
    first.delete(&url).await.unwrap();
    wait_for("the second user is served", TIMEOUT, async || {
        office.open("bob", &url).await?.call(&url, 2, "note", json!({})).await
    })
    .await;
    listed.ends(cluster, "a").await
}

/// Only c has no running copy, which shows that the copies at a and b are not to blame.
async fn command_breaks_beside_running_copies(trial: Trial) -> Ended {
    let script = places::scratch_file("server.sh", SERVER).unwrap();
    let route = Route::command(&["sh".to_owned(), script.display().to_string()]);
    let cluster = Plan::nodes(3).config(format!("sandbox = false\n{route}")).start().await.unwrap();
    let _running = [open_owned_by(&cluster, "a", "/mcp").await, open_owned_by(&cluster, "b", "/mcp").await];
    // A shell reads its script as it goes, so the running copies must keep their file.
    std::fs::remove_file(&script).unwrap();
    std::fs::write(&script, "echo 'no such module' >&2; exit 3").unwrap();

    let problem = wait_for("one problem names all nodes", TIMEOUT, async || {
        let open_everywhere = async || {
            for url in cluster.urls() {
                let _ = Session::open(&url).await;
            }
        };
        let problem = trial.find_while(&cluster, "a", "no such module", open_everywhere).await;
        anyhow::ensure!(problem.0.nodes == ["a", "b", "c"], "{:#?}", problem.0);
        Ok(problem)
    })
    .await;
    let status = cluster.admin_json("a", "/v1/status").await.unwrap();
    assert_eq!(status["survival"]["may_drain"], json!(["c"]), "{status}");

    problem.advises("repair the route's command");
    std::fs::write(&script, SERVER).unwrap();
    problem.ends(&cluster, "a").await
}

async fn command_serves_http(trial: Trial) -> Ended {
    let command = ["python3", "-m", "http.server", "--bind", "127.0.0.1", "0"].map(str::to_owned);
    let config = |route: Route| format!("sandbox = false\n{route}");
    let route = Route::command(&command).text("start_timeout", "5s");
    let cluster = Plan::nodes(1).config(config(route)).start().await.unwrap();
    let problem = trial.find(&cluster, "a", "seems to serve HTTP instead of stdio").await;

    assert!(problem.0.cause.contains("set upstream to its URL"), "{:#?}", problem.0);
    let upstream = Upstream::fixture().await.unwrap();
    cluster.reload(&config(Route::upstream(&upstream.url))).await.unwrap();
    problem.ends(&cluster, "a").await
}

#[tokio::test]
async fn check_starts_two_copies() {
    let check = async |route: String| {
        let file = places::scratch_file("ringway.toml", format!("sandbox = false\n{route}")).unwrap();
        run_ringway(&["check", "--start", file.to_str().unwrap()]).await.unwrap()
    };
    let route = locking_server();
    let printed = check(route.to_string()).await.assert_code(0).stdout;
    let (_, verdict) = printed.split_once("/mcp: starts once, but not").expect(&printed);
    let line = verdict.split('`').nth(1).expect(&printed);
    for route in [format!("{route}{line}"), crate::day_two::server("/mcp", &[]).to_string()] {
        assert!(!check(route).await.assert_code(0).stdout.contains("starts once"));
    }
}

async fn server_holds_a_former_stream(trial: Trial) -> Ended {
    let server = Notifier::start().await;
    let cluster = Cluster::start(2, &server.urls()).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    server.refuse(409);

    let listed = trial.find(&cluster, "b", "keeps answering 409").await;
    listed.advises("close those at its host");
    server.accept();
    server.assert_restored(&mut stream).await;
    listed.ends(&cluster, "b").await
}

async fn server_fails_streams(trial: Trial) -> Ended {
    let server = Notifier::start().await;
    let cluster = Cluster::start(1, &server.urls()).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    server.refuse(500);
    let _stream = session.listen(&cluster.url("a")).await.unwrap();

    let listed = trial.find(&cluster, "a", "keeps answering 500").await;
    listed.advises("must answer GET with 405");
    server.refuse(405);
    listed.ends(&cluster, "a").await
}

async fn one_of_two_replicas_is_dead(trial: Trial) -> Ended {
    let (dead, working) = (upstreams::unreachable_url().await, Upstream::fixture().await.unwrap());
    let cluster = Cluster::start(1, &[dead.clone(), working.url.clone()]).await.unwrap();
    let open = async || drop(Session::open(&cluster.url("a")).await.unwrap());

    let listed = trial.find_while(&cluster, "a", &dead, open).await;
    listed.advises("repair the server");
    let listener = TcpListener::bind(dead.trim_start_matches("http://")).await.unwrap();
    tokio::spawn(forward(listener, working.address().unwrap()));
    listed.ends(&cluster, "a").await
}

async fn name_stops_resolving_as_root(trial: Trial) -> Ended {
    let url = named_server().await;
    let names = name_server(0x41, resolving()).await;
    let cluster = Plan::nodes(1).upstreams(&[url]).wrapper("a", names.wrapper()).start().await.unwrap();
    Session::open(&cluster.url("a")).await.unwrap();

    names.set_response(DnsResponse::NoSuchName);
    let listed = trial.find(&cluster, "a", "does not resolve").await;
    Session::open(&cluster.url("a")).await.unwrap();
    listed.advises("repair the name's DNS record");
    names.set_response(resolving());
    listed.ends(&cluster, "a").await
}

async fn name_resolves_only_at_a_peer_as_root(trial: Trial) -> Ended {
    let url = named_server().await;
    let broken = name_server(0x42, DnsResponse::NoSuchName).await;
    let working = name_server(0x43, resolving()).await;
    let plan =
        Plan::nodes(2).upstreams(&[url]).wrapper("a", broken.wrapper()).wrapper("b", working.wrapper());
    let cluster = plan.start().await.unwrap();

    let listed = trial.find(&cluster, "a", "does not resolve").await;
    assert_eq!(listed.0.nodes, ["a"]);
    Session::open(&cluster.url("a")).await.unwrap();
    listed.advises("these nodes' resolver");
    broken.set_response(resolving());
    listed.ends(&cluster, "a").await
}

async fn workers_lose_sessions(trial: Trial) -> Ended {
    const WORKERS: usize = 4;
    let turn = Arc::new(AtomicUsize::new(0));
    // Each worker has a path of its own, and they take turns at any other.
    let server = upstreams::server(move |request| {
        let own = request.uri().path()[1..].parse();
        let worker = own.unwrap_or_else(|_| turn.fetch_add(1, Relaxed) % WORKERS);
        std::future::ready(respond_as_worker(worker, &request))
    })
    .await;
    let cluster = Plan::nodes(1).routes(&[Route::upstream(&format!("{server}/mcp"))]).start().await.unwrap();
    let url = cluster.url("a");
    let work = async || Session::open(&url).await?.count(&url, 2).await;

    let listed = trial.find_while(&cluster, "a", "does not know sessions", async || drop(work().await)).await;
    listed.advises("several worker processes: run one per address and list each in upstream");
    let workers = Vec::from_iter((0..WORKERS).map(|worker| format!("{server}/{worker}")));
    cluster.reload(&Route::upstreams(&workers).to_string()).await.unwrap();
    for _ in 0..WORKERS {
        work().await.unwrap();
    }
    listed.ends(&cluster, "a").await
}

async fn member_asks_for_a_login(trial: Trial) -> Ended {
    let vendor = upstreams::server(async |_| {
        let mut response = json_response(401, "{}");
        response.headers_mut().insert("www-authenticate", "Bearer realm=\"vendor\"".parse().unwrap());
        response
    })
    .await;
    let routes = [
        Route::merge(&[("/notes", ""), ("/vendor", "vendor_")]),
        crate::day_two::server("/notes", &[]),
        Route::upstream(&vendor).at("/vendor"),
    ];
    let office = Office::start(1, "", &routes).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    let list_tools = async || {
        let list = json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/list" });
        anyhow::Ok(office.open("ann", &url).await?.post(&url, &list).await?.text())
    };

    let listed = trial.find_while(cluster, "a", "asks for a login", async || drop(list_tools().await)).await;
    assert_eq!(listed.0.subject.as_deref(), Some("/vendor"));
    cluster.reload(&format!("{}{}\n", office.config, listed.quoted("account = "))).await.unwrap();
    let tools = list_tools().await.unwrap();
    assert!(tools.contains("connect_vendor_account"), "{tools}");
    listed.ends(cluster, "a").await
}

async fn only_server_is_retired(trial: Trial) -> Ended {
    let server = Upstream::fixture().await.unwrap();
    let cluster = Cluster::start(1, std::slice::from_ref(&server.url)).await.unwrap();
    cluster.run_cli("a", &["retire", &server.url, "--yes"]).await.assert_code(0);

    let listed = trial.find(&cluster, "a", "is retired").await;
    // A script can't answer the command's question.
    cluster.run_cli("a", &[listed.command("retire"), vec!["--yes"]].concat()).await.assert_code(0);
    listed.ends(&cluster, "a").await
}

async fn server_outgrows_max_memory(trial: Trial) -> Ended {
    const GROW: &str = "text=$(yes | head -c 40000000); sleep 3; echo grown";
    let config = |limit| format!("sandbox = false\n{}", shell().text("max_memory", limit));
    let cluster = Plan::nodes(1).config(config("20MiB")).start().await.unwrap();
    let user = Shell::open(&cluster, "/mcp").await;
    let fail = async || assert!(user.0.call(&user.1, 2, GROW, json!({})).await.is_err());

    let listed = trial.find_while(&cluster, "a", "max_memory", fail).await;
    let server = user.run("echo $$").await;
    listed.advises("raise max_memory");
    cluster.reload(&config("8GiB")).await.unwrap();
    assert_eq!(user.run(GROW).await, "grown");
    assert_eq!(user.run("echo $$").await, server);
    assert_eq!(user.run("ulimit -d").await, (20 << 20).to_string(), "the kernel's limit, in KiB");
    listed.ends(&cluster, "a").await
}

async fn server_writes_an_unlisted_file(trial: Trial) -> Ended {
    let write = format!("echo >{}", places::scratch_file("report", "text").unwrap().display());
    let config = shell().toml("sandbox", "true").to_string();
    let cluster = Plan::nodes(1).config(&config).start().await.unwrap();
    assert!(!Shell::open(&cluster, "/mcp").await.succeeds(&write).await);

    let listed = trial.find(&cluster, "a", "report").await;
    listed.advises("or the same as `writable`");
    let line = listed.quoted("readable = ").replacen("readable", "writable", 1);
    cluster.reload(&format!("{config}{line}\n")).await.unwrap();
    assert!(Shell::open(&cluster, "/mcp").await.succeeds(&write).await);
    listed.ends(&cluster, "a").await
}

fn shell() -> Route {
    Route::command(&["bash", "-c", SHELL].map(str::to_owned))
}

/// A server that exits silently while another copy runs.
fn locking_server() -> Route {
    let lock = places::scratch("server").unwrap().join("lock");
    let script = format!("mkdir {lock:?} 2>/dev/null || exit 1; trap 'rmdir {lock:?}' EXIT{SERVER}");
    Route::command(&["sh".into(), "-c".into(), script])
}

fn respond_as_worker(worker: usize, request: &Request<Bytes>) -> Response<Full<Bytes>> {
    static SESSIONS: AtomicUsize = AtomicUsize::new(0);
    let prefix = format!("{worker}-");
    let session = match request.headers().get("mcp-session-id") {
        Some(id) if id.as_bytes().starts_with(prefix.as_bytes()) => id.clone(),
        Some(_) => return json_response(404, "Session not found"),
        None => format!("{prefix}{}", SESSIONS.fetch_add(1, Relaxed)).parse().unwrap(),
    };
    let mut response = mcp_response(request);
    response.headers_mut().insert("mcp-session-id", session);
    response
}

async fn forward(listener: TcpListener, server: SocketAddr) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut server = TcpStream::connect(server).await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

/// Starts a server, and returns its URL with a host name.
async fn named_server() -> String {
    let server = upstreams::server(async |request| mcp_response(&request)).await;
    server.replace("127.0.0.1", "tickets.test")
}

async fn name_server(number: u8, response: DnsResponse) -> NameServer {
    let [.., high, low] = std::process::id().to_be_bytes();
    NameServer::start(Ipv4Addr::new(127, high | 0x80, low, number), response).await.unwrap()
}

fn resolving() -> DnsResponse {
    DnsResponse::Addresses(vec![Ipv4Addr::LOCALHOST])
}
