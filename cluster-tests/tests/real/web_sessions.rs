//! Tests that web applications' own sessions keep their replicas.

use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::{
    Balancer, Cluster, Cost, Plan, Route, Upstream, binaries, http, prepared, server, upstream, wait_until,
};
use http_body_util::Full;
use hyper::Response;
use serde_json::json;
use tokio::process::Command;

use super::logins::User;

const TIMEOUT: Duration = Duration::from_secs(60);
const PATHS: [&str; 3] = ["/cookie", "/header", "/address"];

/// Answers with its number, and issues the request's query as an id.
async fn start_replica(number: usize) -> String {
    let address = server::start(move |request| async move {
        let mut response = Response::builder();
        if let Some(id) = request.uri().query() {
            response = response
                .header("set-cookie", "xsid=1")
                .header("set-cookie", format!("sid={id}; Path=/"))
                .header("sid", id);
        }
        response.body(Full::<Bytes>::from(number.to_string())).unwrap()
    });
    format!("http://{}", address.await)
}

fn routes(replicas: &[String]) -> String {
    let keys = ["{ cookie = 'sid' }", "{ header = 'sid' }", "{ address = true }"];
    PATHS
        .iter()
        .zip(keys)
        .map(|(path, key)| Route::upstreams(replicas).at(path).toml("affinity", key).to_string())
        .collect()
}

async fn replica_for(url: &str, id: &str, address: &str) -> String {
    let headers = [("cookie", &*format!("name=Zoë; sid={id}")), ("sid", id), ("x-forwarded-for", address)];
    let response = http::request("GET", url, &headers, "").await.unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.text()
}

#[tokio::test]
async fn keys_keep_their_replicas_when_all_nodes_are_replaced() {
    let mut replicas = vec![start_replica(0).await, start_replica(1).await];
    let mut cluster = Plan::nodes(3).config(routes(&replicas)).start().await.unwrap();
    let mut clients = Vec::new();
    for (number, path) in (0..30).zip(PATHS.iter().cycle()) {
        let (id, address) = (format!("s%3A{number}="), format!("192.0.2.{number}"));
        let first =
            replica_for(&cluster.node("b").url(&format!("{path}?guest{id}")), &address, &address).await;
        let login = cluster.node("a").url(&format!("{path}?{id}"));
        assert_eq!(replica_for(&login, &format!("guest{id}"), &address).await, first);
        clients.push((path, id, address, first));
    }
    let check = async |cluster: &Cluster| {
        for (path, id, address, replica) in &clients {
            for url in cluster.urls_at(path) {
                assert_eq!(replica_for(&url, id, address).await, *replica, "{id} at {url}");
            }
        }
    };

    cluster.kill("a").await.unwrap();
    check(&cluster).await;
    replicas.push(start_replica(2).await);
    cluster.write_config(&routes(&replicas)).unwrap();
    cluster.join("d").await.unwrap();
    for name in ["b", "c"] {
        cluster.drain(name, TIMEOUT).await.unwrap();
    }
    let url = cluster.node("d").url("/cookie");
    wait_until("the new replica serves", TIMEOUT, async || http::get(&url).await.unwrap().text() == "2")
        .await;
    check(&cluster).await;

    let (_, id, _, replica) = &clients[0];
    let found = cluster.run_cli("d", &["locate", id]).await.stdout;
    assert!(found.contains(&replicas[replica.parse::<usize>().unwrap()]), "{found}");
}

#[tokio::test]
async fn cookie_keeps_its_replica_across_an_applications_routes() {
    let replicas = [start_replica(0).await, start_replica(1).await];
    let login = Route::upstreams(&replicas).at("/login").text("affinity", "none");
    let api =
        Route::upstreams(&replicas.map(|url| url + "/v2")).at("/api").toml("affinity", "{ cookie = 'sid' }");
    let cluster = Plan::nodes(2).config(format!("{login}{api}")).start().await.unwrap();
    for id in (0..20).map(|number| number.to_string()) {
        let issuer = replica_for(&cluster.node("a").url(&format!("/login?{id}")), "", "").await;
        assert_eq!(replica_for(&cluster.node("b").url("/api"), &id, "").await, issuer);
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn keys_keep_their_replicas_through_upgrade_from_0_8_0() {
    let (released, current) = (prepared::ringway("0.8.0").unwrap(), binaries::ringway().await.unwrap());
    let replicas = [start_replica(0).await, start_replica(1).await];
    let mut cluster = Plan::nodes(3)
        .program(released.clone())
        .name_edition()
        .config(routes(&replicas))
        .start()
        .await
        .unwrap();
    let mut clients = Vec::new();

    for (program, name) in
        [(&current, "a"), (&current, "b"), (&released, "a"), (&current, "c"), (&current, "a")]
    {
        for url in PATHS.iter().flat_map(|path| cluster.urls_at(path)) {
            let (id, address) = (clients.len().to_string(), format!("192.0.2.{}", clients.len()));
            let replica = replica_for(&format!("{url}?{id}"), "guest", &address).await;
            clients.push((url[url.rfind('/').unwrap()..].to_owned(), id, address, replica));
        }

        cluster.drain(name, TIMEOUT).await.unwrap();
        cluster.set_program(program.clone());
        cluster.join(name).await.unwrap();
        for (path, id, address, replica) in &clients {
            for url in cluster.urls_at(path) {
                assert_eq!(replica_for(&url, id, address).await, *replica, "{id} at {url}");
            }
        }
    }
}

fn script(name: &str) -> Command {
    let mut node = Command::new("node");
    node.arg(prepared::npm("web").unwrap().dir.join(name));
    node
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn express_and_socket_io_keep_all_sessions() {
    let _cpu = Cost::Core.reserve().await;
    let apps =
        Upstream::replicas(3, || Upstream::spawn_with_ready_url("web", script("app.mjs"))).await.unwrap();
    let route = |path, key| Route::upstreams(&upstream::urls(&apps)).at(path).toml("affinity", key);
    let config =
        format!("{}{}", route("/", "{ cookie = 'connect.sid' }"), route("/socket.io", "{ address = true }"));
    let mut cluster = Plan::nodes(4).config(config).start().await.unwrap();
    // socket.io itself ends a session whose connection breaks, so its clients use the nodes that stay.
    let balancer = Balancer::start(vec![cluster.listen("a"), cluster.listen("b")]).await.unwrap();
    let mut sockets = User::start(script("sockets.mjs"), &[balancer.url("")]);
    assert_eq!(sockets.read_line().await, vec![json!(true); 30]);

    let get =
        async |url: &str, cookie: &str| http::request("GET", url, &[("cookie", cookie)], "").await.unwrap();
    let mut cookies = vec![String::new(); 30];
    for (node, path) in [("d", "/"), ("c", "/login")] {
        for cookie in &mut cookies {
            let response = get(&cluster.node(node).url(path), cookie).await;
            *cookie = response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        }
    }

    for (round, name) in (1..).zip(["c", "e", "d", "f"]) {
        if round % 2 == 1 {
            cluster.kill(name).await.unwrap();
        } else {
            cluster.join(name).await.unwrap();
            balancer.set_targets(["a", "b", name].map(|name| cluster.listen(name)).into());
        }
        for (cookie, url) in cookies.iter().zip(cluster.urls_at("/count").iter().cycle()) {
            assert_eq!(get(url, cookie).await.text(), round.to_string());
        }
        sockets.start_round().await;
        assert_eq!(sockets.read_line().await, vec![json!(true); 30], "round {round}");
    }
}
