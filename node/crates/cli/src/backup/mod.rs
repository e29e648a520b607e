//! `ringway backup`: lists, verifies, restores and deletes the states in the backup.

mod inspect;
mod progress;
mod restore;

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::confirm::confirm;
use super::query::print_result;
use super::runtime::{CliError, build_runtime};
use super::state::resource_path;
use clap::{Args, Subcommand};
use hyper::Method;
use inspect::InspectArgs;
use ringway_backup::{ListedGeneration, Listing};
use ringway_state::SHARED_CALLER;

/// The number of states that are verified or restored at once.
const STATES_MAX: usize = 32;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    action: Option<BackupAction>,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum BackupAction {
    /// List the states in the backup (the default), or the snapshots of one state
    List(InspectArgs),
    /// Download and check every snapshot, without restoring any
    Verify(InspectArgs),
    /// Restore one state, or all states that the cluster lacks
    Restore(restore::RestoreArgs),
    /// Make this cluster the only writer of the backup, and its states the default for a restore
    TakeOver {
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Delete data that the cluster has not restored from the backup
    Delete {
        /// An id from the list, or ROUTE:CALLER such as /memory:ann
        state: String,
        /// The generation, as the list shows it
        #[arg(long, value_name = "NUMBER")]
        generation: usize,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

pub(super) fn run(args: BackupArgs) -> Result<(), CliError> {
    let default = BackupAction::List(InspectArgs { state: None, config: None, admin: args.admin });
    build_runtime()?.block_on(async {
        match args.action.unwrap_or(default) {
            BackupAction::List(args) => inspect::list(&args).await,
            BackupAction::Verify(args) => inspect::verify(&args).await,
            BackupAction::Restore(args) => restore::run(&args).await,
            BackupAction::TakeOver { yes, admin } => take_over(&admin, yes).await,
            BackupAction::Delete { state, generation, yes, admin } => {
                delete(&admin, &state, generation, yes).await
            }
        }
    })
}

async fn take_over(args: &AdminArgs, yes: bool) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    if !yes {
        let question = "Any other cluster at this url stops backing up, and this cluster's states replace that cluster's as the default for a restore. Continue?";
        confirm("backup take-over", question)?;
    }
    let response = admin.fetch_without_timeout(Method::POST, "/v1/backup-role", String::new()).await?;
    print_result(args, &response, "this cluster writes the backup")
}

async fn delete(args: &AdminArgs, state: &str, generation: usize, yes: bool) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    if !yes {
        let question =
            format!("This deletes generation {generation} of {state} for good, and takes 30 s. Continue?");
        confirm("backup delete", &question)?;
    }
    let path = format!("{}?generation={generation}", state_path(state));
    let response = admin.fetch_without_timeout(Method::DELETE, &path, String::new()).await?;
    print_result(args, &response, &format!("deleted generation {generation} of {state}"))
}

async fn fetch_listing(admin: &AdminClient, state: Option<&str>) -> anyhow::Result<Listing> {
    let path = state.map_or_else(|| "/v1/backup".to_owned(), state_path);
    Ok(serde_json::from_value(admin.fetch_without_timeout(Method::GET, &path, String::new()).await?)?)
}

fn state_path(state: &str) -> String {
    resource_path("backup", state)
}

fn owner_cell(row: &ListedGeneration) -> String {
    match &row.caller {
        None => "a session".to_owned(),
        Some(caller) if *caller == SHARED_CALLER.to_string() => "shared".to_owned(),
        Some(caller) => {
            format!("caller {}", ringway_text::escape_unprintable(row.caller_name.as_ref().unwrap_or(caller)))
        }
    }
}

fn describe(row: &ListedGeneration) -> String {
    format!("{} ({}, {})", row.id, row.route, owner_cell(row))
}

/// Prints the problems, and fails if there are any.
fn report_problems(problems: &[String]) -> Result<(), CliError> {
    for problem in problems {
        eprintln!("ringway: {}", ringway_text::escape_unprintable(problem));
    }
    if problems.is_empty() { Ok(()) } else { Err(CliError::Reported) }
}
