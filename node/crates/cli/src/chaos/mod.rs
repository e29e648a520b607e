//! `ringway chaos`: tests the user's servers with the faults of [`ringway_chaos`].
//!
//! `preflight` tries the `workload`. `experiment` then applies faults to the `testbed`, while each `session` of the
//! `load` checks its `expectation` and writes to the `tally`. `verdict` judges the tally, and `report` prints it.
//! Plain HTTP routes get the visitors of `web` instead of sessions. For the user's own cluster, `live` takes the place
//! of `experiment` and `testbed`.

mod args;
mod expectation;
mod experiment;
mod host_locks;
mod live;
mod load;
mod plan;
mod preflight;
mod report;
mod saved_states;
mod selection;
mod session;
mod tally;
mod testbed;
mod traffic;
mod verdict;
mod web;
mod workload;

pub(crate) use args::ChaosArgs;

use crate::connector::Connector;
use crate::local::{LocalCluster, ServerArgs, Setup, shutdown_signal};
use crate::process::stop_all;
use crate::query::print_json;
use crate::runtime::{CliError, build_runtime};
use crate::survey::Gateway;
use anyhow::Context;
use experiment::ServerExperiment;
use load::Load;
use plan::Plan;
use report::{Report, print_progress};
use ringway_chaos::dice::{SeededRng, clock_seed};
use ringway_runtime::MutexExt;
use selection::Selection;
use serde_json::json;
use std::sync::Arc;
use testbed::Testbed;
use tokio::time::Instant;
use traffic::Traffic;
use verdict::Evidence;

/// The number of test users. Further sessions share them.
const CALLERS: usize = 256;

pub(crate) fn run(args: &ChaosArgs) -> Result<(), CliError> {
    let report = build_runtime()?.block_on(async {
        if args.live.admin.is_some() {
            return Box::pin(live::run(args)).await;
        }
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
    plan: Plan,
    connector: Connector,
    load: Load,
    testbed: Testbed,
    control: LocalCluster,
    setup: Setup,
}

impl<'a> Run<'a> {
    fn new(args: &'a ChaosArgs) -> Result<Self, CliError> {
        let server = server_or_demo(&args.server)?;
        args.client.check_caller(&server)?;
        let mut setup = Setup::new(&server)?;
        let connector = Connector::local(&args.client, &mut setup, CALLERS)?;
        let testbed = Testbed {
            cluster: LocalCluster::new(&setup, args.client.logs())?,
            traffic: Arc::new(Traffic { timeout: connector.timeout, ..Traffic::default() }),
            drain_timeout: setup.config.drain_timeout,
        };
        Ok(Self {
            args,
            seed: args.seed.unwrap_or_else(clock_seed),
            plan: Plan::new(args)?,
            connector,
            load: Load::default(),
            testbed,
            control: LocalCluster::new(&setup, args.client.logs())?,
            setup,
        })
    }

    async fn execute(&mut self) -> Result<(), CliError> {
        let selection = Selection::from_config(&self.setup.config, &self.args.routes)?;
        print_progress(&format!("seed {}; starting {} nodes", self.seed, self.args.nodes));
        let node = self.testbed.cluster.start(self.args.nodes).await?;
        let gateway = Gateway {
            origin: node.origin(),
            connector: self.connector.clone(),
            admin: Some(node.admin()),
            routes: self.setup.config.routes.clone(),
        };
        let control = (!self.args.shared_storage).then_some(&mut self.control);
        let workloads = self.plan.prepare(&gateway, &selection, control).await?;

        let mut experiment = ServerExperiment {
            workloads,
            sites: &self.plan.baseline.sites,
            args: self.args,
            gateway: &gateway,
            testbed: &mut self.testbed,
            load: &mut self.load,
            rng: SeededRng::new(self.seed),
            since: Instant::now(),
        };
        Ok(experiment.run().await?)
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
            &Evidence { config: Some(&self.setup.config), baseline: &self.plan.baseline, tally: &tally },
        ))
    }
}

fn server_or_demo(server: &ServerArgs) -> anyhow::Result<ServerArgs> {
    let mut server = server.clone();
    server.default_to_file();
    if !server.is_empty() {
        return Ok(server);
    }
    print_progress("testing the built-in demo server; --config, --upstream or a command tests your own");
    let program = std::env::current_exe().context("can't find this program's path")?;
    Ok(ServerArgs {
        command: vec![program.display().to_string(), "mcp-demo".to_owned()],
        ..ServerArgs::default()
    })
}
