//! The `web` case: pages of an application with three replicas, beside HAProxy with an inserted cookie.

use std::net::SocketAddr;

use super::{Entry, Lineup, cpu_at_full_load, instances};
use crate::backend::SESSION_COOKIE;
use crate::context::Bench;
use crate::cores::CoreSet;
use crate::load::{self, Expect, Load, Order};
use crate::peers::{self, POOL_SIZE, Product};
use crate::report::{Goal, RINGWAY, Report};
use crate::{children, nodes, process};
use cluster_tests::real::Route;
use cluster_tests::real::keep_alive::Client;

pub(crate) const CASE: &str = "web";

const REPLICAS: usize = 3;
const KNOWN_USER: &str = "known user";
const NEW_VISITOR: &str = "new visitor";

pub(crate) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    start(bench).await?.measure(CASE, bench.size, report).await?;
    for (setting, ratio) in [(KNOWN_USER, 1.25), (NEW_VISITOR, 2.0)] {
        report.ratio_goal(
            &cpu_at_full_load(CASE, setting),
            RINGWAY,
            Product::Haproxy.name(),
            Goal::AtMost(ratio),
        );
    }
    Ok(())
}

pub(super) async fn start(bench: &Bench) -> anyhow::Result<Lineup> {
    let mut lineup = Lineup::default();
    lineup.keep(bench.cores.pin_to_load_core()?);
    let mut replicas = Vec::new();
    for _ in 0..REPLICAS {
        let replica = children::backend().await?;
        replicas.push(replica.address()?);
        lineup.keep(replica);
    }

    let urls = Vec::from_iter(replicas.iter().map(|address| format!("http://{address}")));
    let route = Route::upstreams(&urls).at("/").table("affinity", &[("cookie", SESSION_COOKIE)]);
    for (name, program) in instances(bench).await? {
        let plan = nodes::plan(bench, CoreSet::AllCores, bench.size.nodes_or(3), route.to_string());
        let cluster = plan.program(program).name_edition().start().await?;
        // The other nodes store the records of new visitors.
        let pids = Vec::from_iter(cluster.names().iter().map(|name| cluster.node(name).process.pid()));
        lineup.entries.extend(entries(bench, &name, cluster.listen("a"), &pids).await?);
        lineup.keep(cluster);
    }
    if let Some((at, haproxy)) = peers::start_sticky_haproxy(bench, &replicas).await? {
        lineup.entries.extend(entries(bench, Product::Haproxy.name(), at, &[haproxy.pid()]).await?);
        lineup.keep(haproxy);
    }
    Ok(lineup)
}

async fn entries(
    bench: &Bench,
    peer: &str,
    at: SocketAddr,
    pids: &[libc::pid_t],
) -> anyhow::Result<[Entry; 2]> {
    let first_visit = load::page(at, None);
    let mut client = Client::connect(at).await?;
    let mut return_visits = Vec::new();
    for _ in 0..bench.size.users {
        let response = client.exchange(&first_visit).await?;
        let cookies = Vec::from_iter(load::set_cookies(&response)).join("; ");
        return_visits.push(load::page(at, Some(&cookies)));
    }

    let order = Order::InTurn { connections: POOL_SIZE.min(bench.size.users) };
    let entry = |setting: &str, requests: Vec<_>, starts_session| Entry {
        setting: setting.to_owned(),
        peer: peer.to_owned(),
        load: Load {
            at,
            tls: None,
            requests: requests.into(),
            order,
            expect: Expect::Page { starts_session },
        },
        rate: None,
        pids: pids.to_vec(),
        cpu_time: process::total_cpu_time,
    };
    Ok([entry(KNOWN_USER, return_visits, false), entry(NEW_VISITOR, vec![first_visit], true)])
}
