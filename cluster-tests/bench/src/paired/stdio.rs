//! The `stdio` case: the CPU time of a bridge per call, without its servers, beside supergateway.
//! Calls with large arguments through a merged route show the cost of a message that passes the most readers.

use std::net::SocketAddr;

use anyhow::Context as _;

use super::{Entry, Lineup, instances};
use crate::context::Bench;
use crate::load::{self, CONNECTIONS, Expect, Load, Order};
use crate::report::Report;
use crate::shape::{SIZES, Shape};
use crate::supergateway::{self, Supergateway};
use cluster_tests::real::cluster::Plan;
use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::prepared;
use cluster_tests::real::route::Route;
use cluster_tests::real::system::cpu_time;

pub(crate) const CASE: &str = "stdio";

pub(crate) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    if prepared::program(supergateway::NAME).is_err() {
        report.note(supergateway::MISSING);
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
                let cluster = Plan::nodes(1).program(program).name_edition().routes(routes).start().await?;
                let (pid, at) = (cluster.node("a").process.pid(), cluster.listen("a"));
                lineup.entries.push(open_sessions(name, pid, at, shape, is_merged).await?);
                lineup.keep(cluster);
            }
        }
        if let Some(peer) = Supergateway::start(&server).await? {
            lineup
                .entries
                .push(open_sessions(supergateway::NAME.to_owned(), peer.pid, peer.at, shape, false).await?);
            lineup.keep(peer);
        }
    }
    Ok(lineup)
}

fn server_command(shape: Shape) -> anyhow::Result<Vec<String>> {
    let own_program = std::env::current_exe()?.display().to_string();
    Ok(vec![own_program, "stdio-backend".to_owned(), shape.index().to_string()])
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
        supergateway::NAME => Expect::FramedResult { len: shape.len / 2, hops: None },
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
