//! `chaos state`: checks that no fault loses an acknowledged write to a stdio server.
//!
//! The [`Workload`] writes through [`Client`]s to each [`Server`] and keeps a ledger per state. After each fault,
//! every state is read back and compared with its ledger. The states in `idle` are read less often.

mod client;
mod cuts;
mod disk;
mod faults;
mod growth;
mod idle;
mod ledger;
mod options;
mod reads;
mod servers;
mod workload;

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, ensure};

use super::links::Links;
use super::progress::progress;
use super::settings;
use crate::dice::SeededRng;
use crate::real::cluster::Plan;
use crate::real::route::Route;
use crate::real::{issuer, marked, places};
pub use client::Client;
use disk::Disk;
use faults::{Fault, Injector, TAKEOVER_AFTER};
use idle::IdleStates;
pub use ledger::Violation;
pub use options::StateOptions;
pub use servers::{Scope, Server};
pub use workload::Workload;

/// The idle states are read once per this many faults, which also keeps their sessions from expiring.
const IDLE_FAULTS: u32 = 10;

/// Runs the durable state test, failing at the first violation.
pub(super) async fn run(options: &StateOptions, seed: u64) -> anyhow::Result<()> {
    let mut rng = SeededRng::new(seed);
    let mut injector = start(options, rng.next_u64()).await?;
    progress(&format!("seed {seed}; logs in {}", injector.cluster.dir().display()));
    let outcome = inject_all(&mut injector, options, rng).await;
    print!("{}", injector.workload);
    outcome?;
    println!("{} faults, no acknowledged write lost", options.count);
    Ok(())
}

async fn start(options: &StateOptions, seed: u64) -> anyhow::Result<Injector> {
    let (key, mut lines) = issuer::api_key("writer").await?;
    let idle_keys = idle::api_keys(&mut lines).await?;
    let key_file = places::scratch("keys")?.join("api-keys");
    std::fs::write(&key_file, lines)?;
    let mark = marked::new("state");
    let mut routes = Vec::new();
    for (server, scope) in options.states() {
        let mut route = server.route(scope, &[(marked::VARIABLE, &mark)]).await?;
        if scope == Scope::Caller {
            route = route.table("auth", &[("api_keys", &key_file.to_string_lossy())]);
        } else {
            route = route.text("auth", "none");
        }
        if options.no_sandbox {
            route = route.toml("sandbox", "false");
        }
        routes.push(route);
    }

    let mut injector = start_nodes(options, &routes, mark, seed).await?;
    if !options.no_idle {
        let nodes = injector.cluster.listen_addrs();
        injector.idle = IdleStates::create(options.states(), &idle_keys, &nodes)
            .await
            .context("writing the idle states")?;
    }
    for (server, scope) in options.states() {
        injector.workload.add(server, (scope == Scope::Caller).then_some(&key)).await?;
    }
    Ok(injector)
}

async fn start_nodes(
    options: &StateOptions,
    routes: &[Route],
    mark: String,
    seed: u64,
) -> anyhow::Result<Injector> {
    let mut cluster = Plan::nodes(0).routes(routes).start().await?;
    let mut names: Vec<_> = ('a'..='z').take(usize::from(options.nodes) + 1).map(String::from).collect();
    let newcomers =
        if options.faults.contains(&Fault::Grow) { growth::newcomers(options.nodes) } else { Vec::new() };
    let all = [names.as_slice(), &newcomers].concat();
    let links = if options.needs_links() {
        Some(Links::create(&all).await.context("wiring network namespaces")?)
    } else {
        None
    };
    for name in &all {
        let mut wrapper = settings::wrapper(Some(TAKEOVER_AFTER), None);
        wrapper.extend(links.iter().flat_map(|links| links.command_prefix(name)));
        cluster.set_wrapper(name, wrapper);
    }
    let mut disks = BTreeMap::new();
    for name in names.iter().filter(|_| options.needs_mounts()) {
        disks.insert(name.clone(), Disk::mount(cluster.state_home(name)).await?);
    }
    let absent = names.pop();
    let (workload, idle) = (Workload::new(Vec::new(), seed), IdleStates::default());
    let mut injector = Injector { cluster, workload, idle, links, newcomers, absent, disks, mark };
    for name in &names {
        injector.start(name).await?;
    }
    injector.cluster.settled().await?;
    Ok(injector)
}

async fn inject_all(
    injector: &mut Injector,
    options: &StateOptions,
    mut rng: SeededRng,
) -> anyhow::Result<()> {
    let started = Instant::now();
    verify(injector, false).await.context("before the first fault")?;
    let mut round = options.faults.clone();
    for (number, index) in (1..=options.count).zip((0..round.len()).cycle()) {
        if index == 0 {
            rng.shuffle(&mut round);
        }
        let fault = round[index];
        let names = injector.cluster.names();
        let victim = &names[rng.below(names.len())];
        let label = if fault.has_victim() { format!("{fault:?} {victim}") } else { format!("{fault:?}") };
        progress(&format!("{:5.1} s  fault {number}: {label}", started.elapsed().as_secs_f64()));
        injector
            .inject(fault, victim, SeededRng::new(rng.next_u64()))
            .await
            .with_context(|| format!("during {label}"))?;
        let reads_idle = fault.wakes_idle_states() || number % IDLE_FAULTS == 0;
        verify(injector, reads_idle).await.with_context(|| format!("after {label}"))?;
    }
    verify(injector, true).await.context("at the end")
}

async fn verify(injector: &mut Injector, reads_idle: bool) -> anyhow::Result<()> {
    injector.workload.verify().await?;
    if reads_idle {
        injector.idle.verify(&injector.cluster.listen_addrs()).await?;
    }
    let lost = injector.cluster.metric_total("ringway_saved_states_total", &[("outcome", "lost")]).await?;
    ensure!(lost == 0.0, "the nodes count {lost} states as lost, although no write is missing");
    Ok(())
}
