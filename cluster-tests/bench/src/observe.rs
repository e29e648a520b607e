//! Measures the cost of monitoring: the same load with and without a Prometheus scrape per second, an event stream and
//! a dashboard at each node.
//!
//! Both variants alternate on the same processes, so that noise affects them equally. Monitoring has a fixed cost, so
//! its share is largest at the low rate of 2,000 requests per second. Endpoints that a build lacks (404) are reported
//! and skipped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;

use super::context::{Bench, Size, progress};
use super::load::Pace;
use super::peers::Product;
use super::report::{Figure, Goal, Report, Spread};
use super::rounds::{self, LoadLevel};
use super::stage::Stage;
use cluster_tests::real::cluster::Cluster;
use cluster_tests::real::http;

/// Long enough for three scrapes and at least one dashboard poll.
const MEASURE_TIME: Duration = Duration::from_secs(3);
const WARM_UP: Duration = Duration::from_millis(300);
const SCRAPE_EVERY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The admin paths that the dashboard polls.
const DASHBOARD_PATHS: [&str; 3] = ["/v1/members", "/v1/ring", "/v1/sessions?scope=cluster&limit=100"];

const ALONE: &str = "nobody watching";
const WATCHED: &str = "watched";

/// Monitoring may add at most 3 % of CPU time per request.
const GOAL: f64 = 1.03;

/// Measures `rounds` pairs per setting and prints the report.
pub async fn run(rounds: usize) -> anyhow::Result<()> {
    let bench = Bench::new(Size::FULL).await?;
    let stage = Stage::start(&bench, &[Product::Ringway, Product::RingwayHop]).await?;
    let mut report = Report::default();
    let stats = Arc::<MonitorStats>::default();
    for peer in &stage.peers {
        for level in [LoadLevel::Paced, LoadLevel::Saturated] {
            let mut pairs = Vec::new();
            for round in 0..rounds {
                let mut pair = [0.0; 2];
                // Alternate which variant goes first.
                for turn in [round % 2, (round + 1) % 2] {
                    let watchers =
                        (turn == 1).then(|| start_monitors(&stage.resources.nodes.cluster, &stats));
                    let warm_up = Pace::Closed { time: WARM_UP };
                    let one = rounds::measure(peer, &peer.calls(), warm_up, level.pace(MEASURE_TIME)).await?;
                    pair[turn] = one.cpu_us;
                    drop(watchers);
                }
                let [alone, watched] = pair;
                progress(&format!(
                    "{}, {}: {alone:.1} us of CPU per request alone, {watched:.1} watched",
                    peer.product.name(),
                    level.setting()
                ));
                pairs.push(pair);
            }
            let setting = format!("{}, {}", peer.product.name(), level.setting());
            let figure = Figure::new("observe", setting.as_str(), "CPU per request", "us");
            for (who, at) in [(ALONE, 0), (WATCHED, 1)] {
                report.row(figure.clone(), who, Spread::new(pairs.iter().map(|pair| pair[at])));
            }
            let ratio = report.ratio(&figure, WATCHED, ALONE);
            let what = format!("CPU per request, {setting}, watched / alone");
            report.goal(what, Goal::AtMost(GOAL), "x", ratio.as_ref());
        }
    }
    let MonitorStats { scrapes, bytes, polls, events, absent } = &*stats;
    let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
    report.note(format!(
        "watchers, at each node: {} scrapes of {} KiB each, {} looks at the dashboard's figures, {} streams of events; \
         {} of their requests were answered with 404 (not in this build)",
        of(scrapes),
        of(bytes) / of(scrapes).max(1) / 1024,
        of(polls),
        of(events),
        of(absent)
    ));
    print!("{}", report.to_markdown());
    Ok(())
}

/// Request counts of all monitoring tasks.
#[derive(Debug, Default)]
struct MonitorStats {
    scrapes: AtomicU64,
    bytes: AtomicU64,
    polls: AtomicU64,
    events: AtomicU64,
    absent: AtomicU64,
}

/// Monitors every node until the returned set is dropped.
fn start_monitors(cluster: &Cluster, stats: &Arc<MonitorStats>) -> JoinSet<()> {
    let mut watchers = JoinSet::new();
    for name in cluster.names() {
        let url = |path: &str| cluster.node(&name).admin_url(path);
        watchers.spawn(scrape(url("/metrics"), stats.clone()));
        watchers.spawn(poll_dashboard(DASHBOARD_PATHS.map(url), stats.clone()));
        watchers.spawn(listen(url("/v1/events"), stats.clone()));
    }
    watchers
}

async fn scrape(url: String, stats: Arc<MonitorStats>) {
    let accept = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5";
    loop {
        if let Ok(answer) = http::request("GET", &url, &[("accept", accept)], "").await {
            stats.scrapes.fetch_add(1, Ordering::Relaxed);
            stats.bytes.fetch_add(answer.body.len() as u64, Ordering::Relaxed);
        }
        tokio::time::sleep(SCRAPE_EVERY).await;
    }
}

async fn poll_dashboard(urls: [String; DASHBOARD_PATHS.len()], stats: Arc<MonitorStats>) {
    loop {
        for url in &urls {
            match http::get(url).await {
                Ok(answer) if answer.status == 404 => stats.absent.fetch_add(1, Ordering::Relaxed),
                Ok(_) => stats.polls.fetch_add(1, Ordering::Relaxed),
                Err(_) => 0,
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn listen(url: String, stats: Arc<MonitorStats>) {
    let Ok(mut stream) = http::open_stream("GET", &url, &[("accept", "text/event-stream")], "").await else {
        return;
    };
    match stream.status {
        200 => stats.events.fetch_add(1, Ordering::Relaxed),
        _ => stats.absent.fetch_add(1, Ordering::Relaxed),
    };
    // Read events until the task is aborted.
    while stream.status == 200
        && stream.event(Duration::from_secs(3_600)).await.is_ok_and(|event| event.is_some())
    {}
}
