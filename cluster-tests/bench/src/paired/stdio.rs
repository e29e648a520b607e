//! The `stdio` case: the CPU time of a bridge per call, without its servers, beside supergateway.
//! Calls with large arguments through a merged route show the cost of a message that passes the most readers.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::{Child, Command};

use super::{Entry, Lineup, instances};
use crate::context::Bench;
use crate::load::{self, CONNECTIONS, Expect, Load, Order};
use crate::report::Report;
use crate::shape::{SIZES, Shape};
use cluster_tests::real::cluster::Plan;
use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::route::Route;
use cluster_tests::real::system::cpu_time;
use cluster_tests::real::{ports, prepared, wait};

pub(crate) const CASE: &str = "stdio";

const SUPERGATEWAY: &str = "supergateway";
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    if prepared::program(SUPERGATEWAY).is_err() {
        report.note("supergateway is not installed and is left out: `npm install -g supergateway`");
    }
    start(bench).await?.measure(CASE, bench.size, report).await
}

pub(super) async fn start(bench: &Bench) -> anyhow::Result<Lineup> {
    let mut lineup = Lineup::default();
    for (len, is_structured) in [(SIZES[0], false), (SIZES[1], false), (SIZES[1], true)] {
        let shape = Shape { len, is_structured, is_event_stream: true, has_session: true };
        let server = server_command(shape)?;
        let merged = [Route::command(&server).at("/member"), Route::merge(&[("/member", "m_")])];
        for (routes, is_merged) in [(&[Route::command(&server)][..], false), (&merged, true)] {
            for (name, program) in instances(bench).await? {
                let cluster = Plan::nodes(1).program(program).routes(routes).start().await?;
                let (pid, at) = (cluster.node("a").process.pid(), cluster.listen("a"));
                lineup.entries.push(open_sessions(name, pid, at, shape, is_merged).await?);
                lineup.keep(cluster);
            }
        }
        if let Ok(program) = prepared::program(SUPERGATEWAY) {
            let (child, at) = start_supergateway(&program, &server).await?;
            let pid = child.id().context("supergateway has exited")?.try_into()?;
            lineup.entries.push(open_sessions(SUPERGATEWAY.to_owned(), pid, at, shape, false).await?);
            lineup.keep(child);
        }
    }
    Ok(lineup)
}

fn server_command(shape: Shape) -> anyhow::Result<Vec<String>> {
    let own_program = std::env::current_exe()?.display().to_string();
    Ok(vec![own_program, "stdio-backend".to_owned(), shape.index().to_string()])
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

/// Opens a session for each connection. A merged call's arguments are as large as its result.
async fn open_sessions(
    peer: String,
    pid: libc::pid_t,
    at: SocketAddr,
    shape: Shape,
    is_merged: bool,
) -> anyhow::Result<Entry> {
    let mut client = Client::connect(at).await?;
    let mut requests = Vec::new();
    for _ in 0..CONNECTIONS {
        let opened = client.exchange(&load::initialize(at)).await?;
        let session = opened.header("mcp-session-id").with_context(|| format!("{peer}: {}", opened.head))?;
        requests.push(match is_merged {
            true => load::call_with(at, session, "m_echo", &shape.response()),
            false => load::call(at, session),
        });
    }
    // supergateway serializes the result again, without its padding.
    let expect = match peer.as_str() {
        SUPERGATEWAY => Expect::FramedResult { len: shape.len / 2, hops: None },
        _ => Expect::FramedResult { len: shape.len * 99 / 100, hops: Some("0") },
    };
    Ok(Entry {
        setting: if is_merged { format!("{shape}, merged") } else { shape.to_string() },
        peer,
        load: Load { at, tls: None, requests: requests.into(), order: Order::Fixed, expect },
        rate: None,
        pids: vec![pid],
        cpu_time: |pids| cpu_time(pids[0]),
    })
}
