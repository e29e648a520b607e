//! The `reconnects` case: the clients of a dead neighbour all connect over TLS at once, while a readiness probe runs.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::context::{Bench, progress};
use super::report::{Figure, Goal, RINGWAY, Report, Spread};
use super::shape::{SIZES, Shape};
use super::{children, load, owned};
use cluster_tests::real::cluster::Plan;
use cluster_tests::real::https::{Authority, Client};
use cluster_tests::real::system::cpu_time;

pub(super) const CASE: &str = "reconnects";

/// Much shorter than the kubelet's period, so that a probe meets the worst moment.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// The kubelet's default timeout, which the chart uses.
const PROBE_GOAL_MS: f64 = 1_000.0;
const BURST_TIMEOUT: Duration = Duration::from_secs(120);
const STATUS_OK: [u8; 12] = *b"HTTP/1.1 200";

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let backend = children::backend().await?;
    let authority = Authority::new();
    let config = authority.renew() + &owned::config(&owned::route(&backend.url));
    let clients = bench.size.reconnects;
    let mut failures = Vec::new();
    let mut rounds = Vec::new();
    for _ in 0..bench.size.few_rounds {
        let cluster = Plan::nodes(3).config(config.clone()).start().await?;
        let node = cluster.node("a");
        let (admin, pid) = (node.admin, node.process.pid());
        // The probe has a thread of its own, so that it does not wait behind the clients' tasks.
        let (stop, stopped) = mpsc::channel();
        let probing = tokio::task::spawn_blocking(move || slowest_probe(admin, &stopped));

        let (began, before) = (Instant::now(), cpu_time(pid)?);
        let burst = connect_all(authority.client(&["http/1.1"]), node.listen, clients);
        let failed = tokio::time::timeout(BURST_TIMEOUT, burst).await.context("clients still wait")?;
        failures.push(failed as f64);
        let (took, used) = (began.elapsed(), cpu_time(pid)? - before);
        drop(stop);
        rounds.push([probing.await??, took, used].map(|time| time.as_secs_f64() * 1e3));
    }

    let spread = |index: usize| Spread::new(rounds.iter().map(|round| round[index]));
    let names = ["slowest readiness probe", "until all clients have a response", "CPU time of the node"];
    for (index, name) in names.into_iter().enumerate() {
        report.row(Figure::new(CASE, format!("{clients} clients"), name, "ms"), RINGWAY, spread(index));
    }
    report.row(
        Figure::new(CASE, format!("{clients} clients"), "failed", "clients"),
        RINGWAY,
        Spread::new(failures),
    );
    let slowest = Spread::new([spread(0).max()]);
    report.goal(format!("{CASE}: {}", names[0]), Goal::AtMost(PROBE_GOAL_MS), "ms", Some(&slowest));
    Ok(())
}

/// Opens `count` connections at once, and makes one call on each. All stay open until the last call is answered.
/// Returns the number of clients that failed.
async fn connect_all(client: Client, at: SocketAddr, count: usize) -> usize {
    let shape = Shape { len: SIZES[0], is_structured: false, is_event_stream: false, has_session: false };
    let request = load::shaped_call(at, "", shape);
    let mut running = JoinSet::new();
    for _ in 0..count {
        let (client, request) = (client.clone(), request.clone());
        running.spawn(async move {
            let mut stream = client.connect(at).await.context("connecting")?;
            stream.write_all(&request).await?;
            let mut status = [0; STATUS_OK.len()];
            stream.read_exact(&mut status).await.context("reading a response")?;
            ensure!(status == STATUS_OK, "a client got {}", status.escape_ascii());
            Ok(stream)
        });
    }
    let errors: Vec<_> = running.join_all().await.into_iter().filter_map(Result::err).collect();
    if let Some(error) = errors.first() {
        progress(&format!("{CASE}: {error:#}"));
    }
    errors.len()
}

/// Probes over new connections, as the kubelet does, until the sender of `stopped` is dropped.
fn slowest_probe(admin: SocketAddr, stopped: &mpsc::Receiver<()>) -> anyhow::Result<Duration> {
    let request = format!("GET /readyz HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n");
    let mut slowest = Duration::ZERO;
    while stopped.recv_timeout(PROBE_PAUSE) == Err(RecvTimeoutError::Timeout) {
        let began = Instant::now();
        let mut stream = TcpStream::connect(admin)?;
        stream.set_read_timeout(Some(BURST_TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        ensure!(response.starts_with(&STATUS_OK), "the probe got {}", response.escape_ascii());
        slowest = slowest.max(began.elapsed());
    }
    Ok(slowest)
}
