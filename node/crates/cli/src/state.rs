//! `ringway state`: lists, exports, imports and deletes the saved state of stdio servers.

pub(crate) mod history;
mod moves;

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::confirm::confirm;
use super::moment::Moment;
use super::query::print_json;
use super::runtime::{CliError, build_runtime};
use super::sessions::format_size;
use super::table::{self, duration_cell, format_cell};
use anyhow::Context;
use clap::{Args, Subcommand};
use http_body_util::BodyExt;
use hyper::Method;
use ringway_admin_api::{self as api, State};
use ringway_http::body::full;
use ringway_http::file_body::file_body;
use ringway_state::operations::Export;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct StateArgs {
    #[command(subcommand)]
    action: Option<StateAction>,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum StateAction {
    /// List the states of the cluster (the default)
    List(AdminArgs),
    /// Write a state to a tar archive; STATE may also be a file from a state_dir
    Export {
        #[command(flatten)]
        target: Target,
        /// The archive to write
        file: PathBuf,
        /// Export the newest reachable copy, even if an absent node may have a newer one
        #[arg(long)]
        force: bool,
        /// Export the version of this time, such as "10m", "14:05" or "yesterday 14:00"
        #[arg(long, value_name = "TIME")]
        at: Option<Moment>,
    },
    /// List the earlier versions of a state
    History(Target),
    /// Bring back an earlier version of a state
    Restore {
        #[command(flatten)]
        target: Target,
        /// The time to go back to, such as "10m", "14:05" or "yesterday 14:00"
        #[arg(long, value_name = "TIME")]
        at: Moment,
        /// Bring back only this file or folder, as a path in the state or in the user's home
        #[arg(long, value_name = "PATH")]
        file: Option<String>,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Move states to a renamed route, a new issuer or another caller
    Move(moves::MoveArgs),
    /// Replace or create a state from a tar archive
    Import {
        #[command(flatten)]
        target: Target,
        /// An export, or any tar archive of the folder's files
        file: PathBuf,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete a state and its history on all nodes, and erase its snapshots in the backup
    Delete {
        #[command(flatten)]
        target: Target,
        /// Keep the snapshots, so that `ringway backup restore` can bring the state back
        #[arg(long)]
        keep_backup: bool,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// An id from the list, a session id, ROUTE:CALLER such as /memory:ann, or the ROUTE of a shared state
    state: String,
    #[command(flatten)]
    admin: AdminArgs,
}

impl Target {
    fn path(&self, resource: &str) -> String {
        resource_path(resource, &self.state)
    }
}

/// Returns the admin API's path for a state's name or id.
pub(super) fn resource_path(resource: &str, state: &str) -> String {
    format!("/v1/{resource}/{}", percent_encode(state))
}

fn percent_encode(text: &str) -> String {
    String::from_iter(form_urlencoded::byte_serialize(text.as_bytes())).replace('+', "%20")
}

pub(super) fn run(args: StateArgs) -> Result<(), CliError> {
    match args.action.unwrap_or(StateAction::List(args.admin)) {
        StateAction::List(admin) => list(&admin),
        StateAction::Export { target, file, force, at } => export(&target, &file, force, at),
        StateAction::History(target) => history::list(&target),
        StateAction::Restore { target, at, file, yes } => history::restore(&target, at, file.as_deref(), yes),
        StateAction::Move(args) => moves::run(&args),
        StateAction::Import { target, file, yes } => {
            let archive = File::open(&file).ok().filter(|_| file.is_file());
            let archive = archive.ok_or_else(|| {
                CliError::Usage(format!("ringway: {} is not a readable file", file.display()))
            })?;
            apply(&target, Change::Import(archive), yes)
        }
        StateAction::Delete { target, keep_backup, yes } => {
            apply(&target, Change::Delete { keep_backup }, yes)
        }
    }
}

fn list(args: &AdminArgs) -> Result<(), CliError> {
    let mut response = AdminClient::new(args)?.get("/v1/state")?;
    if args.json {
        print_json(&response)?;
    } else {
        let states: Vec<State> = api::decode(response["states"].take())?;
        print_table(&states, &table::cells(&response["warnings"]));
    }
    check_complete(args, &response)
}

/// Fails if a list may be incomplete.
fn check_complete(args: &AdminArgs, response: &Value) -> Result<(), CliError> {
    match (table::cells(&response["unreachable"]).join(",").as_str(), response["problem"].as_str()) {
        ("", None) => Ok(()),
        _ if args.json => Err(CliError::Reported),
        ("", Some(problem)) => Err(anyhow::anyhow!("the list may be incomplete: {problem}").into()),
        (nodes, _) => {
            Err(anyhow::anyhow!("no answer from {nodes}; the list may be incomplete or old").into())
        }
    }
}

fn print_table(states: &[State], warnings: &[String]) {
    let headings = ["ID", "ROUTE", "OF", "SIZE", "SAVED", "UNSAVED", "OWNER", "COPIES"];
    table::print_headed(&headings, states.iter().map(state_row));
    for warning in warnings {
        table::print_line(&format!("warning: {warning}"));
    }
    for state in states.iter().filter(|state| state.problem.is_some()) {
        table::print_line(&format!("{}: {}", format_cell(&state.id), format_cell(&state.problem)));
    }
}

fn state_row(state: &State) -> Vec<String> {
    let caller = table::caller_cell(&state.caller_name, &state.caller);
    let of = match &state.session {
        _ if state.shared => "shared".to_owned(),
        None => format!("caller {caller}"),
        Some(session) if state.caller.is_some() => format!("{session} ({caller})"),
        Some(session) => session.clone(),
    };
    let State { id, route, bytes, owner, copies, .. } = state;
    let [saved, unsaved] = [state.saved_s_ago, state.unsaved_s].map(duration_cell);
    table::cells(&(id, route, of, format_size(*bytes), saved, unsaved, owner, copies.join(",")))
}

/// Exports a state to `path`. A failed export leaves an existing file untouched.
fn export(target: &Target, path: &Path, is_forced: bool, at: Option<Moment>) -> Result<(), CliError> {
    if path.as_os_str() == "-" || path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(CliError::Usage(format!("ringway: {} is not a regular file", path.display())));
    }
    let admin = AdminClient::new(&target.admin)?;
    let is_offline = Path::new(&target.state).is_file();
    if is_offline && at.is_some() {
        return Err(CliError::Usage(
            "ringway: --at needs a state in a running cluster, not a file".to_owned(),
        ));
    }
    let version = at.map(|at| history::Version::find(&admin, target, at)).transpose()?;
    let partial = path.with_extension(format!("{}.partial", std::process::id()));
    let writing = async {
        let file = File::options().write(true).create_new(true).mode(0o600).open(&partial);
        let mut file = file.with_context(|| format!("can't write {}", path.display()))?;
        if is_offline {
            Export::from_file(target.state.as_ref())
                .and_then(|export| export.write_to(&file))
                .context(target.state.clone())?;
        } else {
            let force = u8::from(is_forced);
            let url = match &version {
                Some(version) => format!("{}&export=1&force={force}", version.path(target)),
                None => format!("{}?force={force}", target.path("state")),
            };
            let mut body = admin.transfer(Method::GET, &url, full("")).await?;
            while let Some(frame) = body.frame().await {
                file.write_all(&frame?.into_data().unwrap_or_default())?;
            }
        }
        file.sync_all()?;
        fs::rename(&partial, path)?;
        anyhow::Ok(file.metadata()?.len())
    };
    let len = build_runtime()?.block_on(writing).inspect_err(|_| drop(fs::remove_file(&partial)))?;
    if target.admin.json {
        return print_json(
            &json!({ "exported": true, "bytes": len, "saved_ms": version.map(|version| version.saved.0) }),
        );
    }
    let which = version.map(|version| format!(": {version}")).unwrap_or_default();
    table::print_line(&format!("wrote {} to {}{which}", format_size(len), path.display()));
    Ok(())
}

enum Change {
    Import(File),
    Delete { keep_backup: bool },
}

fn apply(target: &Target, change: Change, yes: bool) -> Result<(), CliError> {
    let admin = AdminClient::new(&target.admin)?;
    let (method, command, effect, done) = match change {
        Change::Import(_) => (Method::PUT, "state import", "replaces its state", "imported"),
        Change::Delete { keep_backup } => {
            let effect = if keep_backup {
                "erases its state and its history, but not its snapshots in the backup"
            } else {
                "erases its state, its history and its snapshots in a [backup] (--keep-backup keeps those)"
            };
            (Method::DELETE, "state delete", effect, "deleted")
        }
    };
    if !yes {
        confirm(command, &format!("This stops the server of {} and {effect}. Continue?", target.state))?;
    }

    let response: Value = build_runtime()?.block_on(async {
        let (body, query) = match change {
            Change::Import(file) => (file_body(file.into()), ""),
            Change::Delete { keep_backup: false } => (full(""), ""),
            Change::Delete { keep_backup: true } => (full(""), "?keep_backup=1"),
        };
        let response = admin.transfer(method, &(target.path("state") + query), body).await?.collect().await?;
        anyhow::Ok(serde_json::from_slice(&response.to_bytes())?)
    })?;
    if target.admin.json {
        return print_json(&response);
    }
    table::print_line(&format!("{done} {}", format_cell(&response["id"])));
    let snapshots = match response["backup"].as_str() {
        Some("erased") => Some("its snapshots in the backup are being erased"),
        Some("erased_later") => Some(
            "its snapshots are being erased; those of the previous cluster stay for a week after the recovery, or until `ringway backup take-over`",
        ),
        Some("kept") => Some("its snapshots stay; `ringway backup restore` brings the state back"),
        Some("untouched") => Some("this cluster only reads the backup, so its snapshots stay"),
        _ => None,
    };
    snapshots.map(table::print_line);
    if !response["archive_of"].is_null() {
        table::print_line(&format!(
            "note: the archive was exported from {}",
            format_cell(&response["archive_of"])
        ));
    }
    history::print_undo(&response);
    Ok(())
}
