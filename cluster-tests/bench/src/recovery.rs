//! `bench recovery`: a cluster with many small states is destroyed, and empty nodes recover from a distant S3 server.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::{TryStreamExt as _, stream};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, sleep_until};

use crate::builds;
use crate::context::{Bench, Size, progress};
use crate::crowd::server::{self, Server};
use crate::report::{self, Figure, Goal, RINGWAY, Report, RunInfo, Spread};
use crate::state::import::import_files;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::seaweedfs::{ACCESS_KEY_ID, BUCKET, SECRET_ACCESS_KEY, SeaweedFs};
use cluster_tests::real::{binaries, mcp, wait};

const CASE: &str = "recovery";
const ROUND_TRIP: Duration = Duration::from_millis(50);
const DEADLINE: Duration = Duration::from_secs(900);
const IMPORTS_MAX: usize = 16;
/// How many callers are timed in each phase.
const SAMPLES: usize = 15;

/// Runs the benchmark, then prints the report and saves it in `dir`.
pub async fn run(states: usize, dir: &Path) -> anyhow::Result<()> {
    ensure!(states >= 3 * SAMPLES, "--states must be at least {}", 3 * SAMPLES);
    let bench = Bench::new(Size::FULL).await?;
    let began = Instant::now();
    let mut run_info = RunInfo::capture(builds::programs(&bench).await?);
    let store = SeaweedFs::start().await?;
    let key = binaries::run_ringway(&["secret"]).await?.stdout;
    let route = Server::stand_in()?.route().toml("sandbox", "false").table("auth", &[("header", "x-user")]);
    let config = |store: SocketAddr| {
        let options = format!(
            "endpoint = 'http://{store}', access_key_id = '{ACCESS_KEY_ID}', secret_access_key = '{SECRET_ACCESS_KEY}'"
        );
        format!(
            "{route}[backup]\nurl = 's3://{BUCKET}/ringway'\nkey = {:?}\noptions = {{ {options} }}",
            key.trim()
        )
    };

    progress(&format!("{CASE}: backing up {states} states"));
    back_up(Plan::nodes(3).config(config(store.s3)).start().await?, states).await?;

    progress(&format!("{CASE}: recovering"));
    let distant = config(start_delay_line(store.s3).await?);
    let started = Instant::now();
    let cluster = Plan::nodes(3).config(distant).start().await?;
    let first = time_first_calls(&cluster, 0..SAMPLES).await?;
    wait_for_total(&cluster, "ringway_backup_restored_states_total", |count| {
        count > 10.0 * SAMPLES as f64 || count >= states as f64
    })
    .await?;
    let busy = time_first_calls(&cluster, SAMPLES..2 * SAMPLES).await?;
    wait_for_total(&cluster, "ringway_backup_compared", |nodes| nodes > 0.0).await?;
    let took = Spread::new([started.elapsed().as_secs_f64()]);
    let listed = cluster.admin_json("a", "/v1/state").await?["states"].as_array().map_or(0, Vec::len);
    ensure!(listed == states, "the cluster has {listed} of {states} states");
    wait_for_total(&cluster, "ringway_backup_lag_seconds", |lag_s| lag_s == 0.0).await?;
    let held = time_first_calls(&cluster, 2 * SAMPLES..3 * SAMPLES).await?;

    let mut report = Report::default();
    report.goal(format!("{CASE}: time until all states are restored"), Goal::AtMost(180.0), "s", Some(&took));
    for (name, times) in [("before the background restore", &first), ("during the background restore", &busy)]
    {
        let added = Spread::new([times.median() - held.median()]);
        report.goal(format!("{CASE}: a first use adds, {name}"), Goal::AtMost(500.0), "ms", Some(&added));
    }
    report.row(Figure::new(CASE, format!("{states} states"), "from the nodes' start", "s"), RINGWAY, took);
    for (name, times) in
        [("absent state", first), ("during the background restore", busy), ("held state", held)]
    {
        report.row(Figure::new(CASE, name, "handshake and first call", "ms"), RINGWAY, times);
    }
    report.note(
        "recovery: SeaweedFS shares the machine, and is 50 ms away. A new connection takes 100 ms more.",
    );
    run_info.finish(began.elapsed());
    print!("{}", report::save::save(&report, &run_info, dir)?);
    Ok(())
}

/// Gives each caller a state with its own number, and kills the cluster once all are uploaded.
async fn back_up(mut cluster: Cluster, states: usize) -> anyhow::Result<()> {
    let (names, running) = (cluster.names(), &cluster);
    let import = |number: usize| {
        let file = (server::FILE.to_owned(), format!("{}\n", server::entity(number as u64)).into_bytes());
        let node = running.node(&names[number % names.len()]);
        async move { import_files(node, &format!("%2Fmcp:u{number}"), [file]).await }
    };
    stream::iter((0..states).map(Ok)).try_for_each_concurrent(IMPORTS_MAX, import).await?;
    sleep(Duration::from_secs(2)).await; // until each node has scanned its states
    wait_for_total(&cluster, "ringway_backup_lag_seconds", |lag_s| lag_s == 0.0).await?;
    for name in &names {
        cluster.kill(name).await?;
    }
    Ok(())
}

async fn wait_for_total(
    cluster: &Cluster,
    metric: &str,
    is_reached: impl Fn(f64) -> bool,
) -> anyhow::Result<()> {
    wait::try_wait_for(metric, DEADLINE, async || {
        sleep(Duration::from_millis(250)).await;
        ensure!(is_reached(cluster.metric_total(metric, &[]).await?));
        Ok(())
    })
    .await
}

/// Returns the milliseconds from each caller's `initialize` to the result that shows its data.
async fn time_first_calls(cluster: &Cluster, callers: Range<usize>) -> anyhow::Result<Spread> {
    let (url, mut times) = (cluster.url("a"), Vec::new());
    for number in callers {
        let (name, began) = (format!("u{number}"), Instant::now());
        let opened = mcp::post(&url, &[("x-user", &name)], mcp::initialize(1)).await;
        let headers =
            [("x-user", &*name), ("mcp-session-id", opened.header("mcp-session-id").context("no session")?)];
        let read = mcp::post(&url, &headers, mcp::call(2, server::READ_TOOL, json!({}))).await.text();
        times.push(began.elapsed().as_secs_f64() * 1e3);
        ensure!(read.contains(&format!(r#"\"name\":\"{number}\""#)), "{name} reads {read}");
    }
    Ok(Spread::new(times))
}

/// Starts a proxy that adds a [`ROUND_TRIP`] to each request, and two for each connection, as TCP and TLS would.
async fn start_delay_line(store: SocketAddr) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(async move {
                sleep(2 * ROUND_TRIP).await;
                let server = TcpStream::connect(store).await?;
                client.set_nodelay(true).and(server.set_nodelay(true))?;
                let ((requests, to_client), (responses, to_server)) =
                    (client.into_split(), server.into_split());
                tokio::try_join!(copy_late(requests, to_server), copy_late(responses, to_client))
            });
        }
    });
    Ok(address)
}

async fn copy_late(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> std::io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(1_024);
    let reading = async move {
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let _ = sender.send((tokio::time::Instant::now() + ROUND_TRIP / 2, buffer[..len].to_vec())).await;
        }
        Ok(())
    };
    let writing = async move {
        while let Some((due, bytes)) = in_flight.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(reading, writing).map(drop)
}
