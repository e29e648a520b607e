//! `ringway chaos --admin`: keeps sessions on the user's own cluster, and attributes what they see to its faults.

mod node;
mod nodes;
mod stop;
mod watcher;

use super::args::ChaosArgs;
use super::plan::Plan;
use super::report::{Report, print_progress};
use super::selection::Selection;
use super::verdict::Evidence;
use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::confirm::confirm;
use crate::connector::Connector;
use crate::local::shutdown_signal;
use crate::runtime::CliError;
use crate::survey::Gateway;
use anyhow::Context;
use nodes::NodeWatch;
use ringway_chaos::dice::clock_seed;
use ringway_text::{escape_unprintable, join_list};
use watcher::Watcher;

pub(super) async fn run(args: &ChaosArgs) -> Result<Report, CliError> {
    let live = &args.live;
    let command = &args.server.command;
    let stops_nodes = live.stop && stop::names_a_node(command);
    if !command.is_empty() && !stops_nodes {
        return Err(CliError::usage(
            "with --admin, a command needs --stop, and must name the node by {name} or {host}",
        ));
    }
    let mut plan = Plan::new(args)?;
    args.client.check_caller(&args.server)?;
    let connector = Connector::new(&args.client)?;
    let admin = AdminClient::new(&AdminArgs {
        admin: live.admin.clone(),
        token_file: live.token_file.clone(),
        json: false,
    })?;
    let selection = Selection::from_cluster(&admin, &args.routes).await?;
    let watch = NodeWatch::start(admin.clone(), &live.node_url).await?;
    if live.stop && !live.yes {
        confirm_stops(&watch, command).await?;
    }

    let origin = watch.serving().next().context("no node serves")?.1.origin.clone();
    let gateway = Gateway { origin, connector, admin: Some(admin), routes: Vec::new() };
    let seed = args.seed.unwrap_or_else(clock_seed);
    // A signal is noticed only between steps, since a session that is being opened must be ended too.
    let signal = tokio::spawn(shutdown_signal()?);
    let mut watcher = Watcher::new(args, &gateway, watch, seed, signal);
    let result = match plan.prepare(&gateway, &selection, None).await {
        Ok(workloads) => watcher.run(workloads, &plan.baseline.sites).await,
        Err(error) => Err(error),
    };

    print_progress("ending the sessions");
    let mut tally = watcher.finish().await;
    match result {
        Err(CliError::Running(error)) => tally.errors.push(format!("{error:#}")),
        other => other?,
    }
    if tally.errors.is_empty() && tally.current.fault.is_none() {
        tally.errors.push(
            "no node was lost, so nothing was tested: stop one while this command runs, or pass --stop"
                .to_owned(),
        );
    }
    Ok(Report::new(seed, &Evidence { config: None, baseline: &plan.baseline, tally: &tally }))
}

async fn confirm_stops(watch: &NodeWatch, command: &[String]) -> Result<(), CliError> {
    for (_, node) in watch.serving() {
        print_progress(&format!("would run {:?}", stop::words_for(command, &node.listed)?));
    }
    for warning in watch.admin.status().await?.survival.warnings() {
        print_progress(&warning);
    }
    let names = join_list(watch.serving().map(|(name, _)| escape_unprintable(name)));
    confirm("chaos --stop", &format!("Stop {names}, one at a time? Users may notice."))
}
