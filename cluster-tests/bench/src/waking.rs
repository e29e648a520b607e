//! `bench waking`: what a sleeping user's first call costs, by the server's usual line and by its installed path.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::sleep;

use crate::builds;
use crate::context::{Bench, Size, progress};
use crate::crowd::server::{self, PACKAGE as MEMORY_SERVER, Server};
use crate::crowd::users;
use crate::report::{self, Figure, Goal, RINGWAY, Report, RunInfo, Spread};
use crate::supergateway::{self, Supergateway};
use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Route, Session, places, system};

const CASE: &str = "waking";
const BY_PATH: &str = "Ringway, installed path";
const ALONE: &str = "the server alone";
const TIME_SERVER: &str = "mcp-server-time";
const COST_RATIO_MAX: f64 = 1.15;
const OWN_MS_MAX: f64 = 25.0;
/// Lets a stopped server's save finish, so that the nodes are idle.
const REST: Duration = Duration::from_millis(300);

/// Runs the benchmark, then prints the report and saves it in `dir`.
pub async fn run(rounds: usize, dir: &Path) -> anyhow::Result<()> {
    let (bench, began) = (Bench::new(Size::FULL).await?, Instant::now());
    let mut run_info = RunInfo::capture(builds::programs(&bench).await?);
    let mut report = Report::default();
    for nodes in [1, 3] {
        measure_own_part(nodes, rounds, &mut report).await?;
    }

    let installed = places::scratch(CASE)?;
    let script = format!(
        "npm install --silent --prefix . {MEMORY_SERVER}; uv -q venv; uv -q pip install --compile-bytecode {TIME_SERVER}"
    );
    let status = Command::new("sh").args(["-ec", &script]).current_dir(&installed).status().await?;
    ensure!(status.success(), "can't install the servers with npm and uv");
    for (line, path, call) in [
        (
            format!("npx -y {MEMORY_SERVER}"),
            "node_modules/.bin/mcp-server-memory",
            (server::READ_TOOL, json!({})),
        ),
        (
            format!("uvx {TIME_SERVER}"),
            ".venv/bin/mcp-server-time",
            ("get_current_time", json!({"timezone": "UTC"})),
        ),
    ] {
        Box::pin(compare(&line, &installed.join(path), call, rounds, &mut report)).await?;
    }
    run_info.finish(began.elapsed());
    print!("{}", report::save::save(&report, &run_info, dir)?);
    Ok(())
}

/// A cluster with one user, whose sandboxed server has saved state.
struct Site {
    cluster: Cluster,
    session: Session,
}

impl Site {
    async fn start(nodes: usize, route: Route) -> anyhow::Result<Site> {
        let (keys, key) = (places::scratch_file("api-keys", users::key_file(1))?, users::first_key());
        let config = format!("auth.api_keys = {keys:?}\n{}", route.text("sleep_after", "1s"));
        let cluster = Plan::nodes(nodes).config(config).start().await?;
        Ok(Site { session: Session::open_as(Client::with_token(&key), &cluster.url("a")).await?, cluster })
    }

    async fn call(&self, (tool, arguments): &(&str, Value)) -> anyhow::Result<()> {
        self.session.call(&self.cluster.url("a"), 2, tool, arguments.clone()).await.map(drop)
    }

    async fn wait_for_sleep(&self) {
        self.cluster.wait_for_total("ringway_children", &[], |children| children == 0.0).await;
        sleep(REST).await;
    }
}

/// A server that starts quickly and evenly shows Ringway's part best.
async fn measure_own_part(nodes: usize, rounds: usize, report: &mut Report) -> anyhow::Result<()> {
    progress(&format!("{CASE}: Ringway's own part in a cluster of {nodes}"));
    let (server, dir) = (Server::light()?, places::scratch(CASE)?);
    let site = Site::start(nodes, server.route()).await?;
    site.call(&(server::WRITE_TOOL, json!({"entities": [server::entity(1)]}))).await?;
    let (mut alone, mut woken) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        site.wait_for_sleep().await;
        let began = Instant::now();
        site.call(&(server::READ_TOOL, json!({}))).await?;
        woken.push(millis(began.elapsed()));
        sleep(REST).await;
        alone.push(millis(server.time_start(&dir).await?));
    }

    let figure = Figure::new(CASE, format!("a stand-in, cluster of {nodes}"), "time", "ms");
    report.row(figure.clone(), RINGWAY, Spread::new(woken));
    report.row(figure.clone(), ALONE, Spread::new(alone));
    let own = report.difference(&figure, RINGWAY, ALONE);
    report.goal(
        format!("Ringway's own part, cluster of {nodes}"),
        Goal::AtMost(OWN_MS_MAX),
        "ms",
        own.as_ref(),
    );
    Ok(())
}

async fn compare(
    line: &str,
    path: &Path,
    call: (&str, Value),
    rounds: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    progress(&format!("{CASE}: {line}"));
    let usual = Vec::from_iter(line.split(' ').map(str::to_owned));
    let mut sites = Vec::new();
    for (name, command) in [(RINGWAY, &usual), (BY_PATH, &vec![path.display().to_string()])] {
        sites.push((name, Site::start(1, server::route(command)).await?));
    }
    let peer = Supergateway::start(&usual).await?;

    let mut costs = Vec::new();
    for round in 0..=rounds {
        for (name, site) in &sites {
            site.wait_for_sleep().await;
            costs.push((*name, measure(site.cluster.node("a").process.pid(), site.call(&call)).await?.1));
        }
        // supergateway lets no server sleep, so a returning user opens a session.
        if let Some(peer) = &peer {
            let url = format!("http://{}/mcp", peer.at);
            let visit = async {
                let session = Session::open(&url).await?;
                session.call(&url, 2, call.0, call.1.clone()).await.map(|_| session)
            };
            let (session, cost) = measure(peer.pid, visit).await?;
            costs.push((supergateway::NAME, cost));
            session.delete(&url).await?;
        } else {
            report.note(supergateway::MISSING);
        }
        if round == 0 {
            costs.clear(); // the launcher has filled its cache
        }
    }

    for (index, (name, unit)) in FIGURES.into_iter().enumerate() {
        let figure = Figure::new(CASE, line, name, unit);
        for peer in BTreeSet::from_iter(costs.iter().map(|(peer, _)| *peer)) {
            let values = costs.iter().filter(|(other, _)| *other == peer).map(|(_, cost)| cost[index]);
            report.row(figure.clone(), peer, Spread::new(values));
        }
        if matches!(name, "CPU" | "memory") {
            report.ratio_goal(&figure, RINGWAY, BY_PATH, Goal::AtMost(COST_RATIO_MAX));
        }
    }
    Ok(())
}

const FIGURES: [(&str, &str); 4] = [("time", "ms"), ("CPU", "ms"), ("memory", "MiB"), ("users", "per GiB")];

/// Returns the [`FIGURES`] of `work`. They count all processes that the gateway starts for it.
async fn measure<T>(
    gateway: libc::pid_t,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, [f64; 4])> {
    let processes = || BTreeSet::from_iter(system::descendants(gateway).iter().map(|process| process.pid));
    let (earlier, earlier_cpu, began) = (processes(), system::cpu_time(gateway)?, Instant::now());
    let output = work.await?;
    let (time, mut cpu, mut mib) =
        (began.elapsed(), system::cpu_time(gateway)?.saturating_sub(earlier_cpu), 0.0);
    for pid in processes().difference(&earlier) {
        cpu += system::cpu_time(*pid)?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
        mib += kib.context("a server has exited")?.parse::<f64>()? / 1024.0;
    }
    ensure!(mib > 0.0, "the call has started no server");
    Ok((output, [millis(time), millis(cpu), mib, 1024.0 / mib]))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
