//! Tests sessionless requests on stdio routes without `affinity`.

use cluster_tests::real::mcp::initialize;
use cluster_tests::real::{Plan, Route, Session, http, places, upstream};
use serde_json::json;

use super::{headers, send};
use crate::prepare::api_keys;

/// A server script that rejects `initialize` and responds to other requests with its process id.
const SESSIONLESS: &str = r#"
while read -r line; do
  id=${line#*\"id\":}
  case $line in
    *\"initialize\"*) answer='"error":{"code":-32022,"message":"no","data":{"supported":["2026-07-28"]}}' ;;
    *) answer="\"result\":{\"pid\":$$}" ;;
  esac
  echo "{\"jsonrpc\":\"2.0\",\"id\":${id%%,*},$answer}"
done
"#;

fn sessionless() -> Route {
    let script = places::scratch_file("server.sh", SESSIONLESS).unwrap();
    Route::command(&["sh".to_owned(), script.to_str().unwrap().to_owned()])
}

#[tokio::test]
async fn caller_gets_own_child_only_if_server_is_sessionless() {
    let (keys, file) = api_keys(["alice", "bob"]).await;
    let both_revisions = Route::command(&upstream::fixture_stdio().await.unwrap()).at("/both");
    let routes = [sessionless(), both_revisions].map(|route| route.table("auth", &[("api_keys", &file)]));
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let mut children = Vec::new();
    for caller in keys.map(|key| format!("Bearer {key}")) {
        for (node, method) in [("a", "tools/list"), ("b", "server/discover")] {
            let reply = send(&cluster.url(node), method, json!({}), &caller).await.reply().unwrap();
            children.push(reply["result"]["pid"].as_u64().unwrap_or_else(|| panic!("{reply}")));
            let refused = send(&cluster.node(node).url("/both"), "server/discover", json!({}), &caller).await;
            assert_eq!(refused.status, 404, "the client falls back to a session");
        }
    }
    assert!(children[0] == children[1] && children[2] == children[3], "{children:?}");
    assert_ne!(children[0], children[2]);
}

#[tokio::test]
async fn anonymous_caller_error_names_affinity_setting() {
    let both_revisions = Route::command(&upstream::fixture_stdio().await.unwrap()).at("/both");
    let cluster = Plan::nodes(1).routes(&[sessionless(), both_revisions]).start().await.unwrap();
    let url = cluster.url("a");
    let both = cluster.node("a").url("/both");
    let legacy = &headers("initialize", None, "")[1..3];
    for (response, code) in [
        (http::request("POST", &url, legacy, initialize(1).to_string()).await.unwrap(), -32022),
        (send(&url, "server/discover", json!({}), "Bearer x").await, -32601),
        (send(&url, "tools/list", json!({}), "Bearer x").await, -32022),
        (send(&both, "server/discover", json!({}), "Bearer x").await, -32601),
        (send(&both, "tools/list", json!({}), "Bearer x").await, -32600),
    ] {
        let error = &response.reply().unwrap()["error"];
        assert_eq!(error["code"], code, "{error}");
        assert!(error["message"].as_str().unwrap().contains("affinity = { principal = true }"), "{error}");
    }
    Session::open(&both).await.unwrap();
}
