//! A shop with a bad canary, a slow tool and a busy user, as in docs/guides/monitoring.md.

use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::{call, result};
use cluster_tests::real::{Cluster, Plan, Route, Session, wait_for};
use serde_json::{Value, json};

use crate::prepare::api_keys;
use crate::upstreams::{json_response, mcp_response, server};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const REPORT_TIME: Duration = Duration::from_millis(400);
pub(crate) const BUSY_CALLS: u64 = 60;
pub(crate) const FAILED_CALLS: u64 = 4;

pub(crate) struct Story {
    pub(crate) cluster: Cluster,
    pub(crate) old: String,
    pub(crate) canary: String,
    /// The only session at the canary.
    pub(crate) bob: Session,
}

/// Starts a replica whose tools answer with `version`. The canary's `add` fails.
async fn replica(version: &'static str) -> String {
    let url = server(move |request| async move {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let Some(tool) = message["params"]["name"].as_str() else { return mcp_response(&request) };
        if tool == "report" {
            tokio::time::sleep(REPORT_TIME).await;
        }
        let is_error = (version, tool) == ("canary", "add");
        let content = json!({"content": [{"type": "text", "text": version}], "isError": is_error});
        json_response(200, result(&message["id"], content).to_string())
    });
    format!("{}/mcp", url.await)
}

/// Opens sessions until one is at a replica of `version`. The others stay meanwhile, so that the next one goes elsewhere.
async fn open_at(cluster: &Cluster, key: &str, version: &str) -> Session {
    let (url, mut others) = (cluster.url("a"), Vec::new());
    let found = wait_for(&format!("a session is at {version}"), TIMEOUT, async || {
        let session = Session::open_as(Client::with_token(key), &url).await?;
        if session.call(&url, 1, "view", json!({})).await? == version {
            return Ok(session);
        }
        others.push(session);
        anyhow::bail!("it is at the other replica")
    })
    .await;
    for other in others {
        other.delete(&url).await.unwrap();
    }
    found
}

impl Story {
    /// Ann and Carol are at the old replica, and Bob at the canary. Each calls through all nodes.
    pub(crate) async fn start() -> Self {
        let (old, canary) = (replica("old").await, replica("canary").await);
        let ([ann, bob, carol], key_file) = api_keys(["ann", "bob", "carol"]).await;
        let route = Route::upstreams(&[old.clone(), canary.clone()]);
        let cluster =
            Plan::nodes(3).config(format!("auth.api_keys = '{key_file}'\n{route}")).start().await.unwrap();
        let ann = open_at(&cluster, &ann, "old").await;
        let carol = open_at(&cluster, &carol, "old").await;
        let bob = open_at(&cluster, &bob, "canary").await;

        let urls = cluster.urls();
        for (session, tool, count) in
            [(&carol, "view", BUSY_CALLS), (&ann, "add", 6), (&ann, "report", 3), (&bob, "add", FAILED_CALLS)]
        {
            for (id, url) in (2..2 + count).zip(urls.iter().cycle()) {
                assert_eq!(session.post(url, &call(id, tool, json!({}))).await.unwrap().status, 200);
            }
        }
        Self { cluster, old, canary, bob }
    }

    /// Runs a command at a node that has opened no session, and returns the words of each line.
    pub(crate) async fn ask(&self, command: &[&str]) -> Vec<Vec<String>> {
        let printed = self.cluster.run_cli("c", command).await.assert_code(0).stdout;
        println!("$ ringway {}\n{printed}", command.join(" "));
        printed.lines().map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
    }
}
