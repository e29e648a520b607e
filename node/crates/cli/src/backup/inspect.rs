//! `ringway backup list` and `verify`, through a node or without one.

use super::progress::ProgressBar;
use super::{STATES_MAX, describe, fetch_listing, owner_cell, report_problems, state_path};
use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::moment::Moment;
use crate::query::print_json;
use crate::runtime::CliError;
use crate::sessions::format_size;
use crate::table::{self, count};
use anyhow::Context;
use clap::Args;
use futures_util::{StreamExt, stream};
use hyper::Method;
use ringway_admin_api::ProblemKind;
use ringway_backup::{BackupError, ListedGeneration, ListedSnapshot, Listing, Repository, Role, Verified};
use ringway_config::{Flags, Variables};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

/// A new cluster lacks all states. `--json` has the whole list.
const NOTES_MAX: usize = 20;

#[derive(Debug, Args)]
pub(super) struct InspectArgs {
    /// Only this state: an id from the list, or ROUTE:CALLER such as /memory:ann
    pub(super) state: Option<String>,
    /// Read the backup that this configuration file names, without a running node
    #[arg(long, value_name = "FILE", conflicts_with_all = ["state", "admin"])]
    pub(super) config: Option<PathBuf>,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

enum Access {
    Node(AdminClient),
    Direct(Box<Repository>),
}

impl Access {
    fn new(args: &InspectArgs) -> Result<Self, CliError> {
        let Some(file) = &args.config else { return AdminClient::new(&args.admin).map(Self::Node) };
        let open = || {
            let flags = Flags { variables: Variables::from_env().without_admin_url(), ..Flags::default() };
            let config = ringway_config::load(Some((file, &ringway_text::read_text(file)?)), flags)?;
            ringway_http::proxy::install(config.outgoing_proxy);
            anyhow::Ok(Self::Direct(
                Repository::new(&config.backup.context("the file has no [backup]")?)?.into(),
            ))
        };
        open().map_err(|error| CliError::Usage(format!("ringway: {}: {error}", file.display())))
    }

    async fn list(&self, state: Option<&str>) -> anyhow::Result<Listing> {
        match self {
            Self::Node(admin) => fetch_listing(admin, state).await,
            Self::Direct(repository) => Ok(repository.list(UNIX_EPOCH.elapsed()?.as_secs()).await?),
        }
    }

    /// Returns why the cluster's changes don't reach the backup. A store may be readable and still refuse one node's uploads.
    async fn upload_failures(&self) -> anyhow::Result<Vec<String>> {
        let Self::Node(admin) = self else { return Ok(Vec::new()) };
        let mut failures = Vec::new();
        for problem in admin.status().await?.problems {
            if ProblemKind::BackupFailing.is(&problem) || ProblemKind::BackupUnreadable.is(&problem) {
                failures.push(format!("at {}, {}", problem.nodes.join(", "), problem.cause));
            }
        }
        Ok(failures)
    }

    /// Like [`Self::list`], but a node also reports the cluster's states that the backup lacks.
    async fn list_with_gaps(&self, state: Option<&str>) -> anyhow::Result<Listing> {
        let (Self::Node(admin), None) = (self, state) else { return self.list(state).await };
        let listing = admin.fetch_without_timeout(Method::GET, "/v1/backup?verify=1", String::new()).await?;
        Ok(serde_json::from_value(listing)?)
    }

    async fn verify(&self, id: &str) -> anyhow::Result<Verified> {
        match self {
            Self::Node(admin) => {
                let path = state_path(id) + "?verify=1";
                ringway_admin_api::decode(
                    admin.fetch_without_timeout(Method::GET, &path, String::new()).await?,
                )
            }
            Self::Direct(repository) => Ok(repository.verify(id.parse().expect("a listed id")).await?),
        }
    }
}

pub(super) async fn list(args: &InspectArgs) -> Result<(), CliError> {
    let access = Access::new(args)?;
    let mut listing = access.list(args.state.as_deref()).await?;
    // A cluster that is locked out gets the warning about its role instead.
    if listing.role != Some(Role::LockedOut) {
        listing.problems.extend(access.upload_failures().await?);
    }
    if args.admin.json {
        print_json(&json!(listing))?;
        return report_problems(&listing.problems);
    }

    let time = |snapshot: &ListedSnapshot| Moment(snapshot.time_s * 1_000).to_string();
    let heading: &[_] = match args.state {
        Some(_) => &["GENERATION", "UPLOADED", "SIZE"],
        None => &["ID", "ROUTE", "OF", "GENERATION", "SIZE", "SNAPSHOTS", "LATEST"],
    };
    let mut rows = vec![heading.iter().map(ToString::to_string).collect()];
    for row in &listing.states {
        let generation =
            row.generation.to_string() + &mark(row).map(|(mark, _)| format!(" ({mark})")).unwrap_or_default();
        for snapshot in &row.snapshots {
            rows.push(vec![generation.clone(), time(snapshot), format_size(snapshot.bytes)]);
        }
        if args.state.is_none() {
            let (size, snapshots) = (format_size(row.latest.bytes), row.snapshot_count.to_string());
            rows.push(vec![
                row.id.clone(),
                row.route.clone(),
                owner_cell(row),
                generation,
                size,
                snapshots,
                time(&row.latest),
            ]);
        }
    }
    table::print(&rows);
    for (mark, meaning) in listing.states.iter().filter_map(mark).collect::<BTreeMap<_, _>>() {
        table::print_line(&format!("{mark}: {meaning}"));
    }
    if let Some(note) = listing.role.and_then(explain_role) {
        table::print_line(&note);
    }
    report_problems(&listing.problems)
}

fn explain_role(role: Role) -> Option<String> {
    match role {
        Role::Writer => None,
        Role::LockedOut => Some(format!("warning: {}", BackupError::NotWriter)),
        Role::Claiming => Some("note: this cluster does not write yet; a claim takes 10 s".to_owned()),
        Role::ReadOnly => Some("note: this cluster only reads the backup (read_only)".to_owned()),
    }
}

/// Returns why a restore of all states leaves a generation out, as a word and its meaning.
fn mark(row: &ListedGeneration) -> Option<(&'static str, &'static str)> {
    if row.superseded {
        Some((
            "superseded",
            "stays for a week in case its cluster is alive, or until `ringway backup take-over`",
        ))
    } else if !row.main {
        Some((
            "aside",
            "began independently, as in another cluster or on an old disk; a restore uses it only with --generation",
        ))
    } else {
        row.deleted.then_some(("deleted", "kept by --keep-backup; only a restore by name brings it back"))
    }
}

pub(super) async fn verify(args: &InspectArgs) -> Result<(), CliError> {
    let access = Access::new(args)?;
    let Listing { states, mut problems, only_in_backup, unerased, .. } =
        access.list_with_gaps(args.state.as_deref()).await?;
    let still_stored = |id| {
        format!("{id} is deleted, but its objects are still in the store; may the nodes delete objects?")
    };
    problems.extend(unerased.iter().map(still_stored));
    let states: BTreeMap<_, _> = states.iter().map(|row| (&row.id, row)).collect();
    for row in only_in_backup.iter().filter_map(|id| states.get(id)).take(NOTES_MAX) {
        eprintln!("note: only the backup has {}", describe(row));
    }
    if !only_in_backup.is_empty() {
        eprintln!(
            "note: `ringway backup restore --all` would create {}; use `ringway backup delete` for any that were deleted while no backup ran",
            count(only_in_backup.len(), "state")
        );
    }

    let bar = ProgressBar::new(states.values().map(|row| row.latest.bytes));
    let verify_one = async |row: &ListedGeneration| {
        let verified = access.verify(&row.id).await;
        bar.advance(1, row.latest.bytes);
        verified.map_err(|error| format!("{}: {error:#}", describe(row)))
    };
    let results: Vec<_> =
        stream::iter(states.into_values()).map(verify_one).buffer_unordered(STATES_MAX).collect().await;
    drop(bar);

    let (mut intact, mut snapshots, mut bytes) = (0, 0, 0);
    for result in results {
        match result {
            Ok(verified) => {
                intact += 1;
                snapshots += verified.snapshots;
                bytes += verified.bytes;
            }
            Err(problem) => problems.push(problem),
        }
    }
    if args.admin.json {
        print_json(
            &json!({ "states": intact, "snapshots": snapshots, "bytes": bytes, "only_in_backup": only_in_backup, "problems": problems }),
        )?;
    } else {
        let (snapshots, intact) = (count(snapshots, "snapshot"), count(intact, "state"));
        let problems = count(problems.len(), "problem");
        table::print_line(&format!("verified {snapshots} of {intact}, {}; {problems}", format_size(bytes)));
    }
    report_problems(&problems)
}
