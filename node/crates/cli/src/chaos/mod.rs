//! `ringway chaos`: tests the user's servers with the faults of [`ringway_chaos`].
//!
//! `preflight` tries the `workload`. `experiment` then applies faults to the `testbed`, while each `session` of the
//! `load` checks its `expectation` and writes to the `tally`. `verdict` judges the tally, and `report` prints it.

mod args;
mod expectation;
mod experiment;
mod host_locks;
mod load;
mod preflight;
mod report;
mod saved_states;
mod session;
mod tally;
mod testbed;
mod verdict;
mod workload;

pub(crate) use args::ChaosArgs;

use crate::connector::Connector;
use crate::local::{LocalCluster, ServerArgs, Setup, shutdown_signal};
use crate::process::stop_all;
use crate::query::print_json;
use crate::runtime::{CliError, build_runtime};
use crate::survey::{Gateway, Listing, route_with_tool};
use crate::tool_call::UnresolvedCall;
use anyhow::Context;
use expectation::Expectation;
use experiment::ServerExperiment;
use load::Load;
use preflight::Preflight;
use report::{Report, print_progress};
use ringway_chaos::dice::{SeededRng, clock_seed};
use ringway_runtime::MutexExt;
use serde_json::json;
use session::Traffic;
use std::sync::Arc;
use testbed::Testbed;
use tokio::time::Instant;
use verdict::{Baseline, Evidence};
use workload::Workload;

/// The number of test users. Further sessions share them.
const CALLERS: usize = 256;

pub(crate) fn run(args: &ChaosArgs) -> Result<(), CliError> {
    let report = build_runtime()?.block_on(async {
        let interrupted = shutdown_signal()?;
        let mut run = Run::new(args)?;
        let result = tokio::select! {
            result = Box::pin(run.execute()) => result,
            () = interrupted => Err(CliError::Interrupted),
        };
        run.finish(result).await
    })?;
    if args.client.json {
        print_json(&json!(report))?;
    } else {
        report.print();
    }
    if report.passed { Ok(()) } else { Err(CliError::Reported) }
}

/// Owns everything that must be cleaned up, however the run ends.
struct Run<'a> {
    args: &'a ChaosArgs,
    seed: u64,
    write: Option<UnresolvedCall>,
    read: Option<UnresolvedCall>,
    connector: Connector,
    baseline: Baseline,
    load: Load,
    testbed: Testbed,
    control: LocalCluster,
    setup: Setup,
}

impl<'a> Run<'a> {
    fn new(args: &'a ChaosArgs) -> Result<Self, CliError> {
        let mut setup = Setup::new(&server_or_demo(&args.server)?)?;
        let connector = Connector::local(&args.client, &mut setup, CALLERS)?;
        let testbed = Testbed {
            cluster: LocalCluster::new(&setup, args.client.logs())?,
            traffic: Arc::new(Traffic { timeout: connector.timeout, ..Traffic::default() }),
            drain_timeout: setup.config.drain_timeout,
        };
        Ok(Self {
            args,
            seed: args.seed.unwrap_or_else(clock_seed),
            write: UnresolvedCall::parse(&args.call)?,
            read: UnresolvedCall::parse(&args.read)?,
            connector,
            baseline: Baseline::default(),
            load: Load::default(),
            testbed,
            control: LocalCluster::new(&setup, args.client.logs())?,
            setup,
        })
    }

    async fn execute(&mut self) -> Result<(), CliError> {
        let paths: Vec<_> =
            self.setup.select_routes(&self.args.routes)?.iter().map(|route| route.path.clone()).collect();
        print_progress(&format!("seed {}; starting {} nodes", self.seed, self.args.nodes));
        let node = self.testbed.cluster.start(self.args.nodes).await?;
        let gateway = Gateway {
            origin: node.origin(),
            connector: self.connector.clone(),
            admin: Some(node.admin()),
            routes: self.setup.config.routes.clone(),
        };
        self.baseline.listings = gateway.survey(&paths, |listing| print_progress(&listing.to_string())).await;
        if self.baseline.listings.iter().flat_map(Listing::failures).next().is_some() {
            return Err(CliError::failure(
                "no fault was injected: repair these routes, or choose others with --route",
            ));
        }

        let mut experiment = ServerExperiment {
            workloads: self.plan_workloads(&gateway).await?.into_iter().map(Arc::new).collect(),
            args: self.args,
            gateway: &gateway,
            testbed: &mut self.testbed,
            load: &mut self.load,
            rng: SeededRng::new(self.seed),
            since: Instant::now(),
        };
        Ok(experiment.run().await?)
    }

    async fn plan_workloads(&mut self, gateway: &Gateway) -> Result<Vec<Workload>, CliError> {
        let mut workloads = Vec::new();
        if let Some(write) = &self.write {
            let listing = route_with_tool(&self.baseline.listings, write)?;
            print_progress(&format!("{}: trying {}", listing.path, write.name));
            let control = (!self.args.shared_storage).then_some(&mut self.control);
            let trial = Preflight { gateway, listing, control }.run(write, self.read.as_ref()).await?;
            if trial.is_host_bound {
                print_progress(&format!(
                    "{}: Ringway does not save this data; no more is written",
                    trial.server_path
                ));
            }
            self.baseline.checked_path = self.read.is_some().then_some(trial.server_path);
            self.baseline.is_host_bound = trial.is_host_bound;
            self.baseline.uses_snapshots =
                matches!(trial.workload.read, Some((_, Expectation::Unchanged(_))));
            workloads.push(trial.workload);
        }

        // A merged route still lists and pings while a member is down, so members get sessions of their own.
        let members = self.baseline.listings.iter().flat_map(|listing| &listing.members);
        for listing in self.baseline.listings.iter().chain(members.map(|member| &member.listing)) {
            if workloads.iter().all(|workload| workload.listing.path != listing.path) {
                workloads.push(Workload { listing: listing.clone(), write: None, read: None });
            }
        }
        Ok(workloads)
    }

    async fn finish(&mut self, result: Result<(), CliError>) -> Result<Report, CliError> {
        self.testbed.thaw_frozen_node();
        std::mem::take(&mut self.load).stop().await;
        let mut processes = self.testbed.cluster.take_processes();
        processes.extend(self.control.take_processes());
        stop_all([processes]).await;

        let mut tally = self.testbed.traffic.tally.locked();
        match result {
            Err(CliError::Running(error)) => tally.errors.push(format!("{error:#}")),
            other => other?,
        }
        Ok(Report::new(
            self.seed,
            &Evidence { config: &self.setup.config, baseline: &self.baseline, tally: &tally },
        ))
    }
}

fn server_or_demo(server: &ServerArgs) -> anyhow::Result<ServerArgs> {
    if !server.is_empty() {
        return Ok(server.clone());
    }
    print_progress("testing the built-in demo server; --config, --upstream or a command tests your own");
    let program = std::env::current_exe().context("can't find this program's path")?;
    Ok(ServerArgs {
        command: vec![program.display().to_string(), "mcp-demo".to_owned()],
        ..ServerArgs::default()
    })
}
