//! The `stdio` case: the CPU time of a bridge per call, without its servers, beside supergateway.
//! Calls with large arguments through a merged route show the cost of a message that passes the most readers.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::{Child, Command};

use super::context::Bench;
use super::load::{self, CONNECTIONS, Expect, Load, Pace};
use super::report::{Figure, Goal, Report, Spread};
use super::shape::{SIZES, Shape};
use super::{builds, results};
use cluster_tests::real::cluster::Plan;
use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::route::Route;
use cluster_tests::real::system::cpu_time;
use cluster_tests::real::{ports, prepared, wait};

pub(super) const CASE: &str = "stdio";

const SUPERGATEWAY: &str = "supergateway";
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    for is_structured in [false, true] {
        let shape = Shape { len: SIZES[1], is_structured, is_event_stream: true, has_session: true };
        measure_shape(bench, shape, report).await?;
        measure_merged(bench, shape, report).await?;
    }
    report.print_compactly(CASE);
    Ok(())
}

async fn measure_shape(bench: &Bench, shape: Shape, report: &mut Report) -> anyhow::Result<()> {
    let server = server_command(shape)?;
    let mut bridges = Vec::new();
    let mut clusters = Vec::new();
    for (name, program) in builds::all(bench).await? {
        let cluster = Plan::nodes(1).program(program).command(server.clone()).start().await?;
        let (pid, at) = (cluster.node("a").process.pid(), cluster.listen("a"));
        bridges.push(Bridge::open(name, pid, at, shape, load::call).await?);
        clusters.push(cluster);
    }
    let supergateway = match prepared::program(SUPERGATEWAY) {
        Ok(program) => Some(start_supergateway(&program, &server).await?),
        Err(_) => None,
    };
    match &supergateway {
        Some((child, at)) => {
            let pid = child.id().context("supergateway has exited")?.try_into()?;
            bridges.push(Bridge::open(SUPERGATEWAY, pid, *at, shape, load::call).await?);
        }
        None => report.note("supergateway is not installed and is left out: `npm install -g supergateway`"),
    }

    let figure = results::cpu(CASE, shape.to_string());
    run_rounds(bench, &mut bridges, &figure, report).await?;
    for bridge in bridges.iter().rev().filter(|bridge| bridge.name != SUPERGATEWAY) {
        report.ratio_goal(&figure, bridge.name, SUPERGATEWAY, Goal::AtMost(0.1));
    }
    Ok(())
}

async fn measure_merged(bench: &Bench, shape: Shape, report: &mut Report) -> anyhow::Result<()> {
    let routes = [Route::command(&server_command(shape)?).at("/member"), Route::merge(&[("/member", "m_")])];
    let arguments = shape.response();
    let call = |at, session: &str| load::call_with(at, session, "m_echo", &arguments);
    let mut bridges = Vec::new();
    let mut clusters = Vec::new();
    for (name, program) in builds::all(bench).await? {
        let cluster = Plan::nodes(1).program(program).routes(&routes).start().await?;
        let (pid, at) = (cluster.node("a").process.pid(), cluster.listen("a"));
        bridges.push(Bridge::open(name, pid, at, shape, call).await?);
        clusters.push(cluster);
    }
    run_rounds(bench, &mut bridges, &results::cpu(CASE, format!("{shape}, both ways, merged")), report).await
}

fn server_command(shape: Shape) -> anyhow::Result<Vec<String>> {
    let own_program = std::env::current_exe()?.display().to_string();
    Ok(vec![own_program, "stdio-backend".to_owned(), shape.index().to_string()])
}

async fn run_rounds(
    bench: &Bench,
    bridges: &mut [Bridge],
    figure: &Figure,
    report: &mut Report,
) -> anyhow::Result<()> {
    // The first round is a warm-up, in which Node.js compiles its code.
    for _ in 0..=bench.size.rounds {
        for bridge in &mut *bridges {
            bridge.run_round(bench.size.measure).await.context(bridge.name)?;
        }
    }
    for Bridge { name, cpu_us, .. } in bridges.iter().rev() {
        report.row(figure.clone(), *name, Spread::new(cpu_us.iter().copied().skip(1)));
    }
    Ok(())
}

async fn start_supergateway(program: &Path, server: &[String]) -> anyhow::Result<(Child, SocketAddr)> {
    let at = ports::free_address()?;
    let mut command = Command::new(program);
    command.args(["--stdio", &format!("'{}'", server.join("' '")), "--port", &at.port().to_string()]);
    command.args(["--outputTransport", "streamableHttp", "--stateful", "--logLevel", "none"]);
    // supergateway exits when its stdin closes.
    let child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn().context("starting supergateway")?;
    wait::try_wait_for("supergateway listens", START_TIMEOUT, async || Client::connect(at).await).await?;
    Ok((child, at))
}

/// A running bridge, with a session for each connection.
struct Bridge {
    name: &'static str,
    pid: libc::pid_t,
    load: Load,
    /// The CPU time per call in each round.
    cpu_us: Vec<f64>,
}

impl Bridge {
    async fn open(
        name: &'static str,
        pid: libc::pid_t,
        at: SocketAddr,
        shape: Shape,
        call: impl Fn(SocketAddr, &str) -> Arc<[u8]>,
    ) -> anyhow::Result<Bridge> {
        let mut client = Client::connect(at).await?;
        let mut requests = Vec::new();
        for _ in 0..CONNECTIONS {
            let opened = client.exchange(&load::initialize(at)).await?;
            let session =
                opened.header("mcp-session-id").with_context(|| format!("{name}: {}", opened.head))?;
            requests.push(call(at, session));
        }
        // supergateway serializes the result again, without its padding.
        let expect =
            Expect::FramedResult { len: shape.len * 99 / 100, hops: (name != SUPERGATEWAY).then_some("0") };
        let load = Load { at, requests: requests.into(), rotates: false, expect };
        Ok(Bridge { name, pid, load, cpu_us: Vec::new() })
    }

    async fn run_round(&mut self, time: Duration) -> anyhow::Result<()> {
        let before = cpu_time(self.pid)?;
        let outcome = self.load.run(Pace::Closed { time }).await?;
        self.cpu_us.push((cpu_time(self.pid)? - before).as_secs_f64() * 1e6 / outcome.answered as f64);
        Ok(())
    }
}
