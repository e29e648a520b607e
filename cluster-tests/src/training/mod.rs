//! The workload for profile-guided builds, run by `deploy/record-profile` through the `training` program.
//!
//! It shares no requests or backend with the benchmark, so that the build is not tuned to the benchmark. Every response
//! is checked, since a profile of error paths would be worse than none.

mod client;
mod connection;
mod departure;
mod deployment;
mod scenarios;
mod sdk;
mod watch;
mod web;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use tokio::task::JoinSet;

use crate::dice::SeededRng;
use deployment::Deployment;
use scenarios::{SHARES, Scenario};

/// The size of a training run.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of concurrent clients.
    clients: usize,
    /// Number of repetitions of the mix in `SHARES`.
    repeats: usize,
    /// Number of calls per working session.
    calls: usize,
}

impl Size {
    /// About 120,000 calls and 600 short sessions.
    pub const FULL: Size = Size { clients: 48, repeats: 15, calls: 250 };
    /// A smoke test that runs every scenario briefly.
    pub const SMOKE: Size = Size { clients: 16, repeats: 1, calls: 8 };
}

/// Runs all client scenarios, then drains the nodes.
pub async fn run(size: Size) -> anyhow::Result<()> {
    let started = Instant::now();
    progress("starting servers and nodes");
    let deployment = Arc::new(Deployment::start().await?);
    progress("starting clients");
    tokio::select! {
        done = run_scenarios(&deployment, size) => done?,
        failed = watch::poll_forever(&deployment.cluster) => match failed? {},
    }
    let answered = async |labels: &[(&str, &str)]| {
        deployment.cluster.metric_total("ringway_requests_total", labels).await
    };
    let all = answered(&[]).await?;
    let local = answered(&[("hops", "0")]).await?;
    progress(&format!("{all} requests in {} s, {local} of them without a hop", started.elapsed().as_secs()));
    // The workload must have both local and forwarded requests, or the profile would optimize only one path.
    ensure!((0.2..0.8).contains(&(local / all)), "too many or too few requests were forwarded");
    departure::drain_all(Arc::into_inner(deployment).context("a client is still there")?).await?;
    progress(&format!("done in {} s", started.elapsed().as_secs()));
    Ok(())
}

/// Runs the scenarios concurrently, in a fixed pseudo-random order.
async fn run_scenarios(deployment: &Arc<Deployment>, size: Size) -> anyhow::Result<()> {
    let mut rng = SeededRng::new(1);
    let mut left: Vec<Scenario> =
        SHARES.iter().flat_map(|(visit, share)| vec![*visit; share * size.repeats]).collect();
    for last in (1..left.len()).rev() {
        left.swap(last, rng.below(last + 1));
    }
    let left = Arc::new(Mutex::new(left));
    let mut clients = JoinSet::new();
    for _ in 0..size.clients {
        let deployment = deployment.clone();
        let left = left.clone();
        let mut rng = SeededRng::new(rng.next_u64());
        clients.spawn(async move {
            loop {
                let next = left.lock().unwrap_or_else(PoisonError::into_inner).pop();
                let Some(scenario) = next else { return anyhow::Ok(()) };
                let made = scenario.run(&deployment, SeededRng::new(rng.next_u64()), size.calls).await;
                made.with_context(|| format!("{scenario:?} was not answered as expected"))?;
            }
        });
    }
    while let Some(client) = clients.join_next().await {
        client??;
    }
    Ok(())
}

fn progress(what: &str) {
    eprintln!("training: {what}");
}
