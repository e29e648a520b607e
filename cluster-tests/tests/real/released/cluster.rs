//! A small cluster on which everything is called that clients and operators use, and every kind of event
//! occurs.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cluster_tests::real::cluster::{Cluster, Plan, SETTLE_DEADLINE};
use cluster_tests::real::http;
use cluster_tests::real::mcp::Session;
use cluster_tests::real::places;
use cluster_tests::real::recorder::Recorder;
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::wait::{wait_for, wait_until};

use super::shape::Shape;
use super::told::Told;
use super::{clients, metrics, operators};

pub(super) async fn offered() -> BTreeSet<String> {
    let (server, recorder) = (Upstream::fixture().await.unwrap(), Recorder::start().await.unwrap());
    let mcp = || Route::upstreams(std::slice::from_ref(&server.url));
    let plain = Route::upstreams(&[recorder.url()]).at("/plain").text("affinity", "none");
    let routes = [mcp(), mcp().at("/full").number("max_sessions", 0), plain];
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let mut told = Told::listen(cluster.node("a"), &[]).await;
    let third = Third::join(&cluster, &routes).await;

    let mut offered = BTreeSet::new();
    offered.extend(ready_line(&cluster));
    offered.extend(clients::offered(&cluster, &recorder).await);
    offered.extend(operators::offered(&cluster).await);
    for name in cluster.names() {
        offered.extend(metrics::shown(&cluster.admin(&name, "/metrics").await.unwrap().text()));
    }
    offered.extend(third.changes(&cluster, &mut told).await);
    let url = cluster.node("b").admin_url("/v1/drain");
    let answer = http::request("POST", &url, &[], r#"{"deadline_s":5}"#).await.unwrap().json().unwrap();
    offered.extend(Shape::of(&answer).lines().map(|line| format!("admin POST /v1/drain {line}")));
    offered.extend(told.offered());
    offered
}

fn ready_line(cluster: &Cluster) -> Vec<String> {
    let said = cluster.node("a").process.stdout().concat();
    let keys = said.split_whitespace().filter_map(|word| word.split_once('='));
    keys.map(|(key, _)| format!("ready line {key}")).collect()
}

/// The node `c`, to which everything happens. It has an admin token.
struct Third {
    cluster: Cluster,
    token: PathBuf,
}

impl Third {
    async fn join(cluster: &Cluster, routes: &[Route]) -> Third {
        let token = places::scratch("token").unwrap().join("admin.token");
        std::fs::write(&token, "0123456789abcdef").unwrap();
        let routes: String = routes.iter().map(Route::to_string).collect();
        let config = format!("admin_token_file = {token:?}\n{routes}");
        let mut own = Plan::nodes(0).config(config).start().await.unwrap();
        let (seed, [flag, secret]) = (cluster.node("a").peer.to_string(), cluster.secret_flag());
        own.add("c", &["--seed", &seed, flag, secret]).await.unwrap();
        let third = Third { cluster: own, token };
        third.is_ready().await;
        third
    }

    async fn is_ready(&self) {
        wait_until("c is ready", SETTLE_DEADLINE, async || {
            self.cluster.admin("c", "/readyz").await.is_ok_and(|answer| answer.status == 200)
        })
        .await;
    }

    /// It gets another token, is declared dead, comes back, and leaves.
    async fn changes(&self, cluster: &Cluster, told: &mut Told) -> Vec<String> {
        // The session's next owner needs a copy; these are made while the token changes, which takes a second
        // each time.
        wait_for("c has a session to lose", SETTLE_DEADLINE, async || {
            let session = Session::open(&self.cluster.url("c")).await?;
            let owner = cluster.owner("a", &session.id).await?;
            anyhow::ensure!(owner == "c", "this one lives on {owner}");
            Ok(())
        })
        .await;
        std::fs::write(&self.token, "short").unwrap();
        told.until("refused").await;
        std::fs::write(&self.token, "fedcba9876543210").unwrap();
        told.until("reloaded").await;

        // The others may miss its events from the time in which they considered it dead.
        let bearer = [("authorization", "Bearer fedcba9876543210")];
        let mut own = Told::listen(self.cluster.node("c"), &bearer).await;
        self.cluster.freeze("c").unwrap();
        told.until("takeover").await;
        self.cluster.thaw("c").unwrap();
        own.until("parked").await;
        own.until("reborn").await;
        self.is_ready().await;

        Session::open(&self.cluster.url("c")).await.unwrap();
        let drain = ["drain", "--json", "--deadline", "30", "--token-file", self.token.to_str().unwrap()];
        let mut shape = Shape::default();
        operators::run(&self.cluster, "c", &drain).await.iter().for_each(|line| shape.add(line));
        for kind in ["drain_began", "drain_progress", "drain_ended", "left"] {
            told.until(kind).await;
        }
        let shape = shape.lines().map(|line| format!("command drain --json {line}"));
        shape.chain(own.offered()).collect()
    }
}
