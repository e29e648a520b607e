//! The remedies for routes that users can't use. No user returns after a repair, unless only a user could show it.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use cluster_tests::real::mcp::{call, initialize, post};
use cluster_tests::real::{Plan, Route, Session, http, issuer, places, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::trial::{Ended, Trial, trials};
use crate::day_two::{Office, SERVER, TIMEOUT, server};
use crate::upstreams::{self, json_response, mcp_response};

trials! {
    RouteDown: missing_script,
    RouteDown: missing_script_of_callers_servers,
    RouteDown: missing_script_of_a_shared_server,
    RouteDown: missing_script_of_a_single_server,
    RouteDown: missing_script_beside_a_running_copy,
    RouteDown: shared_state_is_left_alone,
    RouteDown: failing_list,
    #[ignore = "waits for a check's timeout"]
    RouteDown: hanging_server,
    NoTools: rules_for_former_names,
    NoTools: server_without_tools,
    ToolsClash: members_with_equal_names,
    ManyTools: too_many_tools,
    RequestsFailing: overwritten_keys,
    ManyErrors: tool_that_fails_at_one_node,
    ManyErrors: rule_that_denies_a_wanted_tool,
    ClientsStuck: tls_at_a_plain_port,
    ClientsStuck: session_id_that_gets_lost,
    ClientsStuck: site_that_keeps_redirecting_to_https,
    #[ignore = "waits for a minute"]
    ProxyRefused: one_balancer_with_the_proxy_protocol,
}

/// Returns a route whose script is in a file, and that file.
fn script_route(script: &str) -> (Route, PathBuf) {
    let file = places::scratch_file("server.sh", script).unwrap();
    (Route::command(&["sh".into(), file.display().to_string()]), file)
}

/// Returns [`SERVER`] with these tools in its list.
fn listing(names: impl IntoIterator<Item = String>) -> String {
    let tools = Vec::from_iter(
        names.into_iter().map(|name| json!({ "name": name, "inputSchema": { "type": "object" } })),
    );
    let case = format!("case $line in\n*'\"tools/list\"'*) result='{}' ;;", json!({ "tools": tools }));
    SERVER.replace("case $line in", &case)
}

/// Lets each user open a session, and list the tools.
async fn connect_users(office: &Office) {
    let url = office.cluster.url("a");
    for user in ["ann", "bob"] {
        let Ok(session) = office.open(user, &url).await else { continue };
        let _ = session.post(&url, &json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/list" })).await;
        let _ = session.delete(&url).await;
    }
}

async fn restore_script(trial: Trial, settings: fn(Route) -> Route) -> Ended {
    let (route, file) = script_route(SERVER);
    let office = Office::start(1, "", &[settings(route)]).await;
    office.cluster.wait_until_healthy("a").await.unwrap();
    fs::write(&file, "echo 'Error: no module' >&2; exit 3").unwrap();

    let problem =
        trial.find_while(&office.cluster, "a", "no module", async || connect_users(&office).await).await;
    problem.advises("repair the route's command");
    fs::write(&file, SERVER).unwrap();
    problem.ends(&office.cluster, "a").await
}

async fn missing_script(trial: Trial) -> Ended {
    restore_script(trial, |route| route).await
}

async fn missing_script_of_callers_servers(trial: Trial) -> Ended {
    restore_script(trial, |route| route.text("state", "caller")).await
}

async fn missing_script_of_a_shared_server(trial: Trial) -> Ended {
    restore_script(trial, |route| route.text("state", "shared")).await
}

async fn missing_script_of_a_single_server(trial: Trial) -> Ended {
    restore_script(trial, |route| route.number("max_sessions", 1)).await
}

async fn missing_script_beside_a_running_copy(trial: Trial) -> Ended {
    let (route, file) = script_route(SERVER);
    let office = Office::start(1, "", &[route]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    cluster.wait_until_healthy("a").await.unwrap();
    office.open("ann", &url).await.unwrap().call(&url, 2, "note", json!({})).await.unwrap();
    fs::remove_file(&file).unwrap();

    let problem =
        trial.find_while(cluster, "a", "was not found", async || connect_users(&office).await).await;
    problem.advises("repair the route's command");
    fs::write(&file, SERVER).unwrap();
    problem.ends(cluster, "a").await
}

async fn shared_state_is_left_alone(trial: Trial) -> Ended {
    let file = places::scratch_file("server.sh", "exit 3").unwrap();
    let words = ["sh".into(), file.display().to_string(), "{state}".into()];
    let office = Office::start(1, "", &[Route::command(&words).text("state", "shared")]).await;
    let problem =
        trial.find_while(&office.cluster, "a", "status 3", async || connect_users(&office).await).await;

    fs::write(&file, format!("printf start >> \"$1/notes\"{SERVER}")).unwrap();
    let ended = problem.ends(&office.cluster, "a").await;
    let url = office.cluster.url("a");
    let session = office.open("ann", &url).await.unwrap();
    let notes = session.post(&url, &call(2, "note", json!({}))).await.unwrap().text();
    assert!(notes.contains(r#""startx""#), "only the user's start has reached the state: {notes}");
    ended
}

/// Starts a cluster whose HTTP server has a fault while the flag is set.
async fn office_with(hangs: bool) -> (Office, Arc<AtomicBool>) {
    let is_broken = Arc::new(AtomicBool::new(false));
    let flag = is_broken.clone();
    let web = upstreams::server(move |request| {
        let is_broken = flag.load(Relaxed);
        async move {
            let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
            if is_broken && hangs {
                std::future::pending::<()>().await;
            }
            let (field, value) = if is_broken {
                ("error", json!({ "code": -32603, "message": "no database" }))
            } else {
                ("result", json!({ "tools": [{ "name": "note", "inputSchema": { "type": "object" } }] }))
            };
            if message["method"] != "tools/list" {
                return mcp_response(&request);
            }
            json_response(200, json!({ "jsonrpc": "2.0", "id": message["id"], field: value }).to_string())
        }
    })
    .await;
    (Office::start(1, "", &[Route::upstream(&web)]).await, is_broken)
}

async fn failing_list(trial: Trial) -> Ended {
    let (office, is_broken) = office_with(false).await;
    is_broken.store(true, Relaxed);
    connect_users(&office).await;

    let problem = trial.find(&office.cluster, "a", "in answer to tools/list").await;
    problem.advises("check the server's own settings");
    is_broken.store(false, Relaxed);
    problem.ends(&office.cluster, "a").await
}

async fn hanging_server(trial: Trial) -> Ended {
    let (office, is_broken) = office_with(true).await;
    let url = office.cluster.url("a");
    let session = office.open("ann", &url).await.unwrap();
    is_broken.store(true, Relaxed);
    // One user gives up once.
    let request = call(2, "note", json!({}));
    assert!(
        tokio::time::timeout(std::time::Duration::from_secs(5), session.post(&url, &request)).await.is_err()
    );

    let problem = trial.find(&office.cluster, "a", "no answer to initialize").await;
    problem.advises("repair the server");
    is_broken.store(false, Relaxed);
    problem.ends(&office.cluster, "a").await
}

async fn rules_for_former_names(trial: Trial) -> Ended {
    let office = Office::start(1, "", &[server("/mcp", &[]).toml("tools", "[{ name = 'former' }]")]).await;
    connect_users(&office).await;

    let problem = trial.find(&office.cluster, "a", "note, limited").await;
    office
        .cluster
        .write_config(&office.config.replace("{ name = 'former' }", problem.quoted("{ name")))
        .unwrap();
    problem.ends(&office.cluster, "a").await
}

async fn server_without_tools(trial: Trial) -> Ended {
    let (route, file) = script_route(&listing([]));
    let office = Office::start(1, "", &[route]).await;
    connect_users(&office).await;

    let problem = trial.find(&office.cluster, "a", "lists no tools").await;
    problem.advises("check the server's version");
    fs::write(&file, SERVER).unwrap();
    problem.ends(&office.cluster, "a").await
}

async fn members_with_equal_names(trial: Trial) -> Ended {
    let routes = [Route::merge(&[("/one", ""), ("/two", "")]), server("/one", &[]), server("/two", &[])];
    let office = Office::start(1, "", &routes).await;
    connect_users(&office).await;

    let problem = trial.find(&office.cluster, "a", "/one and /two both have note").await;
    let config = office.config.replace(r#"{ route = "/two", prefix = "" }"#, problem.quoted("{ route"));
    office.cluster.write_config(&config).unwrap();
    problem.ends(&office.cluster, "a").await
}

async fn too_many_tools(trial: Trial) -> Ended {
    let (member, _file) = script_route(&listing((0..65).map(|number| format!("tool_{number}"))));
    let routes =
        [Route::merge(&[("/one", "a_"), ("/two", "b_")]), member.clone().at("/one"), member.at("/two")];
    let office = Office::start(1, "", &routes).await;

    let problem =
        trial.find_while(&office.cluster, "a", "130 tools", async || connect_users(&office).await).await;
    problem.advises("allow only the needed ones in the route's tools");
    office.cluster.write_config(&format!("{}tools = [{{ name = 'tool_1*' }}]\n", office.config)).unwrap();
    let ended = problem.ends(&office.cluster, "a").await;
    connect_users(&office).await;
    assert_eq!(office.cluster.problems("a").await.unwrap(), [] as [Value; 0]);
    ended
}

async fn overwritten_keys(trial: Trial) -> Ended {
    let office = Office::start(1, "", &[server("/mcp", &[])]).await;
    let keys = fs::read(&office.key_file).unwrap();
    fs::write(&office.key_file, issuer::api_key("dave").await.unwrap().1).unwrap();

    let problem =
        trial.find_while(&office.cluster, "a", "not known", async || connect_users(&office).await).await;
    problem.advises("compare the clients' credentials with the route's auth");
    fs::write(&office.key_file, keys).unwrap();
    for user in ["ann", "bob"] {
        wait_until("the key works", TIMEOUT, async || {
            office.open(user, &office.cluster.url("a")).await.is_ok()
        })
        .await;
    }
    problem.ends(&office.cluster, "a").await
}

async fn tool_that_fails_at_one_node(trial: Trial) -> Ended {
    // The servers that start while the file exists stand for those of a host that lacks a program.
    let lack = places::scratch("host").unwrap().join("lack");
    let fails = "case $line in\n*'\"note\"'*) result='{\"content\":[],\"isError\":'$lacks'}' ;;";
    let script =
        format!("lacks=false; [ ! -e {lack:?} ] || lacks=true\n{}", SERVER.replace("case $line in", fails));
    let office = Office::start(2, "", &[script_route(&script).0.toml("state", "false")]).await;
    let urls = office.cluster.urls();
    let open = async |user, node: usize| {
        let session = office.open(user, &urls[node]).await.unwrap();
        session.post(&urls[node], &call(1, "limited", json!({}))).await.unwrap();
        session
    };
    let mut sessions = vec![open("ann", 0).await];
    fs::write(&lack, "").unwrap();
    sessions.extend([open("ann", 1).await, open("bob", 1).await]);
    let work = async |sessions: &[Session]| {
        // A balancer spreads each session's requests over the nodes.
        for (url, session) in
            urls.iter().flat_map(|url| sessions.iter().rev().map(move |session| (url, session)))
        {
            session.post(url, &call(2, "note", json!({}))).await.unwrap();
        }
    };

    let problem = trial
        .find_while(&office.cluster, "a", "only at the node b: note", async || work(&sessions).await)
        .await;
    assert_eq!(problem.0.nodes, ["b"]);
    problem.advises("compare b with the other nodes");
    fs::remove_file(&lack).unwrap();
    work(&[open("ann", 1).await, open("bob", 1).await]).await;
    problem.ends(&office.cluster, "a").await
}

async fn rule_that_denies_a_wanted_tool(trial: Trial) -> Ended {
    let rules = "[{ name = 'limited' }, { name = 'ntoe' }]";
    let office = Office::start(1, "", &[server("/mcp", &[]).toml("tools", rules)]).await;
    let url = office.cluster.url("a");
    let session = office.open("ann", &url).await.unwrap();
    let note = async || session.call(&url, 2, "note", json!({})).await;

    let problem = trial.find_while(&office.cluster, "a", "note: ", async || _ = note().await).await;
    problem.advises("change the route's tools");
    office.cluster.write_config(&office.config.replace("ntoe", "note")).unwrap();
    wait_until("the tool is allowed", TIMEOUT, async || note().await.is_ok()).await;
    problem.ends(&office.cluster, "a").await
}

/// Sends the first bytes of a connection, and waits for the refusal.
async fn send_refused(office: &Office, start: &[u8]) {
    let mut stream = TcpStream::connect(office.cluster.listen("a")).await.unwrap();
    stream.write_all(start).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
}

async fn tls_at_a_plain_port(trial: Trial) -> Ended {
    let office = Office::start(1, "", &[server("/mcp", &[])]).await;
    let connect = async || send_refused(&office, b"\x16\x03\x01\x02\x00\x01").await;

    let problem = trial.find_while(&office.cluster, "a", "only as far as connecting", connect).await;
    assert!(problem.0.cause.contains("does not speak TLS"), "{:?}", problem.0);
    problem.advises("compare the scheme");
    connect_users(&office).await;
    problem.ends(&office.cluster, "a").await
}

async fn session_id_that_gets_lost(trial: Trial) -> Ended {
    let web = upstreams::server(|request| std::future::ready(mcp_response(&request))).await;
    let cluster = Plan::nodes(1).config(Route::upstream(&web).to_string()).start().await.unwrap();
    let url = cluster.url("a");

    let problem = trial
        .find_while(&cluster, "a", "as far as opening", async || _ = post(&url, &[], initialize(1)).await)
        .await;
    problem.advises("pass the header Mcp-Session-Id");
    Session::open(&url).await.unwrap();
    problem.ends(&cluster, "a").await
}

async fn site_that_keeps_redirecting_to_https(trial: Trial) -> Ended {
    let site = upstreams::server(async |request| {
        let is_https = request.headers().get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        let mut response = json_response(if is_https { 200 } else { 301 }, "");
        response.headers_mut().insert("location", "https://site.example/site".parse().unwrap());
        response
    })
    .await;
    let config = format!("trusted_proxies = ['127.0.0.1']\n{}", Route::plain("/site", &site));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let url = cluster.node("a").url("/site");
    let visit =
        async |headers: &[(&str, &str)]| http::request("GET", &url, headers, "").await.unwrap().status;

    let problem = trial.find_while(&cluster, "a", "301", async || assert_eq!(visit(&[]).await, 301)).await;
    problem.advises("X-Forwarded-Proto");
    assert_eq!(visit(&[("x-forwarded-proto", "https")]).await, 200);
    problem.ends(&cluster, "a").await
}

async fn one_balancer_with_the_proxy_protocol(trial: Trial) -> Ended {
    let office = Office::start(1, "", &[server("/mcp", &[])]).await;
    let work = async || {
        send_refused(&office, b"PROXY TCP4 192.0.2.1 127.0.0.1 40000 80\r\n").await;
        connect_users(&office).await;
    };

    let problem = trial.find_while(&office.cluster, "a", "127.0.0.1 sends", work).await;
    problem.advises("list its addresses in trusted_proxies");
    let settings = format!("{}\ntrusted_proxies = ['127.0.0.1']\n", problem.quoted("proxy_protocol"));
    office.cluster.write_config(&format!("{settings}{}", office.config)).unwrap();
    problem.ends(&office.cluster, "a").await
}
