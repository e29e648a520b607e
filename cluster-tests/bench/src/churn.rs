//! A load that opens stdio sessions at a fixed rate, calls them, and deletes or abandons them.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::load;
use cluster_tests::real::binaries;
use cluster_tests::real::cluster::Cluster;
use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::mcp::Session;
use cluster_tests::real::route::Route;

pub(super) const SESSIONS_PER_SECOND: u32 = 10;

const PATH: &str = "/stdio";

/// Enough ended sessions to fill each node's 100,000 tombstones and its 4 MiB of session history.
pub(super) const FILL_SESSIONS: usize = 120_000;
const FILL_CONNECTIONS: usize = 12;

/// The time after which an abandoned session ends.
const IDLE_TIMEOUT: &str = "10s";

/// Returns a route to a stdio server without durable state. Saved state outlives its session by design.
pub(super) async fn route() -> anyhow::Result<Route> {
    let server = binaries::fixture_mcp().await?.display().to_string();
    Ok(Route::command(&[server]).at(PATH).text("idle_timeout", IDLE_TIMEOUT).number("max_sessions", 1_000))
}

/// Opens and deletes sessions on the HTTP route `/mcp` until the nodes' bounded records of ended sessions are full. The
/// churn alone would take hours to fill them, and their growth would look like a leak.
pub(super) async fn fill_records(cluster: &Cluster) -> anyhow::Result<()> {
    let entries = cluster.listen_addrs().into_iter().cycle().take(FILL_CONNECTIONS);
    let filling: JoinSet<_> =
        entries.map(|at| open_and_delete(at, FILL_SESSIONS / FILL_CONNECTIONS)).collect();
    filling.join_all().await.into_iter().collect()
}

async fn open_and_delete(at: SocketAddr, sessions: usize) -> anyhow::Result<()> {
    let mut client = Client::connect(at).await?;
    let initialize = load::initialize(at);
    for _ in 0..sessions {
        let opened = client.exchange(&initialize).await?;
        let delete = load::delete(at, opened.header("mcp-session-id").context("no session id")?);
        let deleted = client.exchange(delete.as_bytes()).await?;
        ensure!(deleted.head.starts_with("HTTP/1.1 2"), "DELETE answered {}", deleted.head);
    }
    Ok(())
}

/// Runs the load for `time`, and returns the sessions per second.
pub(super) async fn run(cluster: &Cluster, time: Duration) -> anyhow::Result<f64> {
    let urls = cluster.urls_at(PATH);
    let began = Instant::now();
    let mut tick = tokio::time::interval(Duration::from_secs(1) / SESSIONS_PER_SECOND);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sessions = 0;
    while began.elapsed() < time {
        tick.tick().await;
        use_session(&urls, sessions).await?;
        sessions += 1;
    }
    Ok(sessions as f64 / began.elapsed().as_secs_f64())
}

/// Opens a session at one node and calls it through the others. Deletes every second session.
async fn use_session(urls: &[String], number: usize) -> anyhow::Result<()> {
    let url = |step: usize| &urls[(number + step) % urls.len()];
    let session = Session::open(url(0)).await?;
    for step in 1..urls.len() {
        let count = session.count(url(step), step as u64).await?;
        ensure!(count == step as u64, "expected the count {step}, got {count}");
    }
    if number.is_multiple_of(2) {
        let response = session.delete(url(1)).await?;
        ensure!(response.status < 300, "DELETE answered {}: {}", response.status, response.text());
    }
    Ok(())
}
