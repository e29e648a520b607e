//! Tests merged routes. The merger's own rules are tested in `node/crates/merge`.

mod access;
mod continuity;
mod one_host;
mod sdks;
mod server_requests;

use std::time::Duration;

use cluster_tests::chaos::state::{Scope, Server};
use cluster_tests::real::binaries::run_ringway;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::http_sse::SseClient;
use cluster_tests::real::mcp::{Session, call, result_text};
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::{Upstream, fixture_stdio};
use cluster_tests::real::wait::wait_until;
use cluster_tests::real::{Refusal, http, marked, places, ports};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Kills or drains one of the first three nodes, after a new one has joined.
async fn replace_node(cluster: &mut Cluster, name: &str, drains: bool) {
    cluster.join(&format!("new-{name}")).await.unwrap();
    if drains {
        assert!(cluster.drain(name, TIMEOUT).await.unwrap().success());
    } else {
        cluster.kill_and_detect(name).await.unwrap();
    }
    cluster.settled().await.unwrap();
}

async fn wait_for_no_sessions(cluster: &Cluster, mark: &str) {
    let sessions = async || cluster.metric_total("ringway_sessions", &[]).await.unwrap();
    let is_clean = async || marked::all(mark).is_empty() && sessions().await == 0.0;
    wait_until("no child and no session is left", TIMEOUT, is_clean).await;
}

#[tokio::test]
async fn members_keep_their_state_while_all_nodes_are_replaced() {
    let (file_mark, mark) = (marked::new("file"), marked::new("member"));
    let server = Upstream::fixture().await.unwrap();
    let dead = format!("http://127.0.0.1:{}/mcp", ports::free_port().unwrap());
    let routes = [
        Route::merge(&[("/file", "file_"), ("/dead", "dead_"), ("/saved", "saved_"), ("/http", "")]),
        Server::File.route(Scope::Session, &[(marked::VARIABLE, &file_mark)]).await.unwrap().at("/file"),
        Server::Capability.route(Scope::Session, &[(marked::VARIABLE, &mark)]).await.unwrap().at("/saved"),
        Route::upstream(&server.url).at("/http"),
        Route::upstream(&dead).at("/dead"),
    ];
    let mut cluster = Plan::nodes(3).routes(&routes).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let (mut written, mut file_process) = (Vec::new(), None);
    let mut check = async |cluster: &Cluster| {
        let url = &cluster.urls()[0];
        let number = written.len() as u64 + 1;
        written.push(number);
        // Only the member with a folder is refused, and only if its process has ended.
        let processes = marked::all(&file_mark);
        if file_process.is_some_and(|pid| processes.iter().all(|process| process.pid != pid)) {
            session.expect_refusal(url, "file_read", Refusal::Restarted).await;
        }
        for member in ["file", "saved"] {
            session.call(url, 1, &format!("{member}_write"), json!({"n": number})).await.unwrap();
            let read = session.call(url, 2, &format!("{member}_read"), json!({})).await.unwrap();
            assert_eq!(serde_json::from_str::<Vec<u64>>(&read).unwrap(), written, "{member}");
        }
        file_process = Some(marked::all(&file_mark)[0].pid);
        let counted = session.post(url, &call(3, "count", json!({}))).await.unwrap();
        assert_eq!(result_text(&counted.reply().unwrap()), Some(number.to_string().as_str()));
    };
    check(&cluster).await;
    let mut old = vec!["a".to_owned(), "b".to_owned(), "c".to_owned()];
    for drains in [false, true, false] {
        // Prefer the merged session's owner.
        let owner = cluster.owner(&cluster.names()[0], &session.id).await.unwrap();
        let name = old.remove(old.iter().position(|name| owner == *name).unwrap_or(0));
        replace_node(&mut cluster, &name, drains).await;
        check(&cluster).await;
    }
    assert_eq!(cluster.metric_total("ringway_state_losses_total", &[]).await.unwrap(), 0.0);

    let admin = cluster.node("new-a").admin_url("");
    let located = run_ringway(&["locate", &session.id, "--admin", &admin]).await.unwrap().stdout;
    let rows: Vec<Vec<_>> = located.lines().map(|line| line.split_whitespace().take(2).collect()).collect();
    for row in [["/file", "live"], ["/dead", "unopened"], ["/saved", "live"], ["/http", "live"]] {
        assert!(rows.contains(&row.to_vec()), "{located}");
    }
    assert!(!marked::all(&mark).is_empty());
    assert_eq!(session.delete(&cluster.url("new-a")).await.unwrap().status, 200);
    wait_for_no_sessions(&cluster, &mark).await;
    wait_for_no_sessions(&cluster, &file_mark).await;
}

#[tokio::test]
async fn members_live_exactly_as_long_as_the_merged_session() {
    let mark = marked::new("member");
    let child = Server::File.route(Scope::Session, &[(marked::VARIABLE, &mark)]).await.unwrap();
    let merged = Route::merge(&[("/child", "child_")]);
    let routes = [
        merged.clone().text("idle_timeout", "1s"),
        merged.at("/brief").text("idle_timeout", "1s"),
        child.at("/child").text("idle_timeout", "1s"),
    ];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let _stream = session.listen(&url).await.unwrap();
    session.call(&url, 1, "child_write", json!({"n": 7})).await.unwrap();

    // This session expires, and takes its member along. By then the first one's member has been unused for as long.
    Session::open(&cluster.node("a").url("/brief")).await.unwrap();
    let ended =
        async |why| cluster.metric_total("ringway_sessions_ended_total", &[("why", why)]).await.unwrap();
    wait_until("the second member has ended", TIMEOUT, async || ended("ended_by_operator").await == 1.0)
        .await;
    assert_eq!(ended("expired").await, 1.0);
    assert_eq!(session.call(&url, 2, "child_read", json!({})).await.unwrap(), "[7]");

    let ending = cluster.node("a").admin_url(&format!("/v1/sessions/{}", session.id));
    assert_eq!(http::request("DELETE", &ending, &[], "").await.unwrap().status, 200);
    wait_for_no_sessions(&cluster, &mark).await;
    // Only a client's DELETE would delete the member's state.
    assert_eq!(ended("deleted").await, 0.0);
    let listed = run_ringway(&["state", "--admin", &cluster.node("a").admin_url("")]).await.unwrap();
    assert!(listed.stdout.contains("/child"), "{}{}", listed.stdout, listed.stderr);
}

#[tokio::test]
async fn ready_node_lists_member_tools_without_starting_member() {
    let mark = marked::new("prepared");
    let child = Route::command(&fixture_stdio().await.unwrap()).env(&[(marked::VARIABLE, &mark)]);
    let routes = [Route::merge(&[("/child", "child_")]), child.at("/child")];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    wait_for_no_sessions(&cluster, &mark).await;

    let session = Session::open(&cluster.url("a")).await.unwrap();
    let list = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/list"});
    assert!(session.post(&cluster.url("a"), &list).await.unwrap().text().contains("child_count"));
    assert!(marked::all(&mark).is_empty());
}

#[tokio::test]
async fn clients_of_other_transports_get_a_merged_session() {
    let server = Upstream::fixture().await.unwrap();
    let routes = [
        Route::merge(&[("/http", "a_")]).toml("sessionless", "false"),
        Route::upstream(&server.url).at("/http"),
    ];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let discover = json!({"jsonrpc": "2.0", "id": 1, "method": "server/discover"}).to_string();
    let headers = [("content-type", "application/json"), ("mcp-protocol-version", "2026-07-28")];
    let refused = http::request("POST", &cluster.url("a"), &headers, discover).await.unwrap();
    assert_eq!((refused.status, &refused.json().unwrap()["error"]["code"]), (404, &json!(-32601)));

    let base = cluster.node("a").url("");
    let mut client = SseClient::open(&base).await.unwrap();
    let reply = client.round_trip(&base, &call(7, "a_count", json!({}))).await.unwrap();
    assert_eq!(result_text(&reply), Some("1"));
    drop(client);
    wait_for_no_sessions(&cluster, &marked::new("none")).await;
}

#[tokio::test]
async fn merged_session_survives_takeover_by_a_node_without_its_route() {
    let server = Upstream::fixture().await.unwrap();
    let member = Route::upstream(&server.url).at("/http");
    let config = format!("{}{member}", Route::merge(&[("/http", "a_")]));
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    let [with_merge, without_merge] =
        [config, member.to_string()].map(|text| places::scratch_file("ringway.toml", text).unwrap());
    for (name, file) in [("a", &without_merge), ("b", &with_merge)] {
        cluster.add(name, &["--config", file.to_str().unwrap()]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    let session = Session::open(&cluster.url("b")).await.unwrap();
    assert_eq!(session.call(&cluster.url("b"), 1, "a_count", json!({})).await.unwrap(), "1");

    // The only heir does not have the merged route.
    cluster.kill_and_detect("b").await.unwrap();
    cluster.add("c", &["--config", with_merge.to_str().unwrap()]).await.unwrap();
    cluster.settled().await.unwrap();
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    assert_eq!(session.call(&cluster.url("c"), 2, "a_count", json!({})).await.unwrap(), "2");
}
