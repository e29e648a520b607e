//! Collects the interface of a small cluster by calling every endpoint and triggering every kind of event.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::{
    Cluster, Plan, Recorder, Route, Session, Upstream, http, places, wait_for, wait_until,
};

use super::events::EventCollector;
use super::shape::Shape;
use super::{clients, metrics, operators};

pub(super) async fn interface() -> BTreeSet<String> {
    let server = Upstream::fixture().await.unwrap();
    let recorder = Recorder::start().await.unwrap();
    let mcp = || Route::upstream(&server.url);
    let recorded = Route::upstream(&recorder.url()).at("/recorded");
    let plain = Route::plain("/plain", &recorder.url());
    let keyed = mcp().at("/keyed").table("affinity", &[("query", "k")]);
    let routes = [mcp(), mcp().at("/full").number("max_sessions", 0), recorded, plain, keyed];
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let mut events = EventCollector::listen(cluster.node("a"), &[]).await;
    let third = EventNode::join(&cluster, &routes).await;

    let mut interface = BTreeSet::new();
    interface.extend(ready_line(&cluster));
    interface.extend(clients::interface(&cluster, &recorder).await);
    interface.extend(operators::interface(&cluster).await);
    for name in cluster.names() {
        interface.extend(metrics::label_values(&cluster.admin(&name, "/metrics").await.unwrap().text()));
    }
    interface.extend(third.trigger_events(&cluster, &mut events).await);
    let url = cluster.node("b").admin_url("/v1/drain");
    let answer = http::request("POST", &url, &[], r#"{"deadline_s":5}"#).await.unwrap().json().unwrap();
    interface.extend(Shape::from_json(&answer).lines().map(|line| format!("admin POST /v1/drain {line}")));
    interface.extend(events.interface());
    interface
}

fn ready_line(cluster: &Cluster) -> Vec<String> {
    let stdout = cluster.node("a").process.stdout().concat();
    let keys = stdout.split_whitespace().filter_map(|word| word.split_once('='));
    keys.map(|(key, _)| format!("ready line {key}")).collect()
}

/// The node `c`, which has an admin token and triggers the cluster events.
struct EventNode {
    cluster: Cluster,
    token: PathBuf,
}

impl EventNode {
    async fn join(cluster: &Cluster, routes: &[Route]) -> EventNode {
        let token = places::scratch_file("admin.token", "0123456789abcdef").unwrap();
        let routes: String = routes.iter().map(Route::to_string).collect();
        let config = format!("admin_token_file = {token:?}\n{routes}");
        let mut own = Plan::nodes(0).config(config).start().await.unwrap();
        let (seed, [flag, secret]) = (cluster.node("a").peer.to_string(), cluster.secret_flag());
        own.add("c", &["--seed", &seed, flag, secret]).await.unwrap();
        let third = EventNode { cluster: own, token };
        third.wait_until_ready().await;
        third
    }

    async fn wait_until_ready(&self) {
        wait_until("c is ready", SETTLE_DEADLINE, async || {
            self.cluster.admin("c", "/readyz").await.is_ok_and(|response| response.status == 200)
        })
        .await;
    }

    /// Reloads the node's token, freezes it until it is declared dead, resumes it and drains it.
    async fn trigger_events(&self, cluster: &Cluster, events: &mut EventCollector) -> Vec<String> {
        // The heir needs a copy of the session. It is replicated during the token changes, which take a second each.
        wait_for("c has a session to lose", SETTLE_DEADLINE, async || {
            let session = Session::open(&self.cluster.url("c")).await?;
            let owner = cluster.owner("a", &session.id).await?;
            anyhow::ensure!(owner == "c", "this one lives on {owner}");
            Ok(())
        })
        .await;
        std::fs::write(&self.token, "short").unwrap();
        events.wait_for_kind("refused").await;
        std::fs::write(&self.token, "fedcba9876543210").unwrap();
        events.wait_for_kind("reloaded").await;

        // Other nodes may miss the events from while they considered it dead.
        let bearer = [("authorization", "Bearer fedcba9876543210")];
        let mut own = EventCollector::listen(self.cluster.node("c"), &bearer).await;
        self.cluster.freeze("c").unwrap();
        events.wait_for_kind("takeover").await;
        self.cluster.thaw("c").unwrap();
        own.wait_for_kind("parked").await;
        own.wait_for_kind("reborn").await;
        self.wait_until_ready().await;

        Session::open(&self.cluster.url("c")).await.unwrap();
        let drain = ["drain", "--json", "--deadline", "30", "--token-file", self.token.to_str().unwrap()];
        let mut shape = Shape::default();
        operators::run(&self.cluster, "c", &drain).await.iter().for_each(|line| shape.add(line));
        for kind in ["drain_began", "drain_progress", "drain_ended", "left"] {
            events.wait_for_kind(kind).await;
        }
        let shape = shape.lines().map(|line| format!("command drain --json {line}"));
        shape.chain(own.interface()).collect()
    }
}
