//! `ringway backup restore`: has a node restore states, each in one step.

use super::progress::ProgressBar;
use super::{STATES_MAX, describe, fetch_listing, report_problems, state_path};
use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::confirm::confirm;
use crate::moment::Moment;
use crate::query::print_json;
use crate::runtime::CliError;
use crate::sessions::format_size;
use crate::state::history::print_undo;
use crate::table::{count, print_line};
use clap::Args;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::Method;
use ringway_backup::{BackupError, ListedGeneration, Listing};
use ringway_http::body::full;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The state to replace or create: an id from the list, or ROUTE:CALLER such as /memory:ann
    #[arg(required_unless_present = "all", conflicts_with_all = ["all", "overwrite"])]
    state: Option<String>,
    /// Restore every state that the cluster lacks, or has only damaged, outdated or in another generation
    #[arg(long)]
    all: bool,
    /// With --all, also replace the states that this cluster has backed up or restored
    #[arg(long)]
    overwrite: bool,
    /// Use the backup as it was at this time, such as "2 hours ago" or "2026-12-28 14:05" [default: the latest]
    #[arg(long, value_name = "TIME")]
    at: Option<Moment>,
    /// Use this generation of the list, even if it is marked as aside
    #[arg(long, value_name = "NUMBER")]
    generation: Option<usize>,
    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The last line of a node's response.
#[derive(Deserialize, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
enum Outcome {
    Restored {
        bytes: u64,
        time_s: u64,
        kept_ms: Option<u64>,
        not_kept: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fallback: Option<String>,
    },
    Present,
    NoSnapshot,
    Failed {
        error: String,
    },
}

pub(super) async fn run(args: &RestoreArgs) -> Result<(), CliError> {
    let admin = AdminClient::new(&args.admin)?;
    let Listing { mut states, mut problems, .. } = fetch_listing(&admin, args.state.as_deref()).await?;
    states.retain(|row| !(args.all && row.deleted) && (args.generation.is_some() || !row.superseded));
    let (chosen, others): (Vec<_>, Vec<_>) =
        states.iter().partition(|row| args.generation.map_or(row.main, |number| number == row.generation));
    if args.generation.is_none() && !others.is_empty() {
        eprintln!(
            "note: not using {} that `ringway backup` marks as aside",
            count(others.len(), "generation")
        );
    }
    if !chosen.iter().any(|row| args.at.is_none_or(|at| row.oldest.time_s * 1_000 <= at.0)) {
        report_problems(&problems)?;
        return Err(CliError::failure("the backup has no matching snapshot; see `ringway backup list`"));
    }
    if !args.yes {
        let states = count(chosen.len(), "state");
        let effect = if args.all && !args.overwrite {
            "those that are damaged, outdated or of another generation"
        } else {
            "the present data"
        };
        confirm(
            "backup restore",
            &format!("This restores up to {states}, and replaces {effect}. Continue?"),
        )?;
    }

    let bar = ProgressBar::new(chosen.iter().map(|row| row.latest.bytes));
    let restores = stream::iter(chosen).map(async |row| {
        let mut bytes_left = row.latest.bytes;
        let on_progress = |len: u64| {
            bar.advance(0, len.min(bytes_left));
            bytes_left = bytes_left.saturating_sub(len);
        };
        let outcome = restore_state(&admin, args, row, on_progress).await;
        bar.advance(1, bytes_left);
        (row, outcome.unwrap_or_else(|error| Outcome::Failed { error: format!("{error:#}") }))
    });
    let outcomes: Vec<_> = restores.buffer_unordered(STATES_MAX).collect().await;
    drop(bar);

    for (row, outcome) in &outcomes {
        match outcome {
            Outcome::Failed { error } => problems.push(format!("{}: {error}", describe(row))),
            Outcome::Restored { fallback: Some(damage), time_s, .. } => {
                let time = Moment(time_s * 1_000);
                problems.push(format!(
                    "{}: fell back to the snapshot of {time}, because {damage}",
                    describe(row)
                ));
            }
            Outcome::NoSnapshot if !args.all => problems.push(BackupError::NoSnapshot.to_string()),
            Outcome::Restored { .. } | Outcome::Present | Outcome::NoSnapshot => {}
        }
    }
    if args.admin.json {
        let states: BTreeMap<_, _> = outcomes.iter().map(|(row, outcome)| (&row.id, outcome)).collect();
        print_json(&json!({ "states": states, "problems": problems }))?;
    } else {
        print_summary(outcomes.iter().map(|(_, outcome)| outcome));
        for (row, outcome) in &outcomes {
            if let Outcome::Restored { kept_ms, not_kept, .. } = outcome {
                let kept_ms = kept_ms.filter(|_| outcomes.len() == 1);
                print_undo(&json!({ "id": row.id, "kept_ms": kept_ms, "not_kept": not_kept }));
            }
        }
    }
    report_problems(&problems)
}

async fn restore_state(
    admin: &AdminClient,
    args: &RestoreArgs,
    row: &ListedGeneration,
    mut on_progress: impl FnMut(u64),
) -> anyhow::Result<Outcome> {
    let mut path = format!("{}?overwrite={}", state_path(&row.id), u8::from(args.overwrite || !args.all));
    path.extend(args.generation.map(|number| format!("&generation={number}")));
    path.extend(args.at.map(|at| format!("&at_s={}", at.0 / 1_000)));

    let mut body = admin.transfer(Method::POST, &path, full("")).await?;
    let mut unread = Vec::new();
    while let Some(frame) = body.frame().await {
        unread.extend_from_slice(&frame?.into_data().unwrap_or_default());
        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let line: Value = serde_json::from_slice(unread.drain(..=end).as_slice())?;
            match line["downloaded"].as_u64() {
                Some(len) => on_progress(len),
                None => return Ok(serde_json::from_value(line)?),
            }
        }
    }
    anyhow::bail!("the node's response ended before it reported the result of the restore")
}

fn print_summary<'a>(outcomes: impl Iterator<Item = &'a Outcome>) {
    let (mut restored, mut total_len, mut latest_s) = (0, 0, None);
    let mut others = BTreeMap::<_, usize>::new();
    for outcome in outcomes {
        let text = match outcome {
            Outcome::Restored { bytes, time_s, .. } => {
                restored += 1;
                total_len += bytes;
                latest_s = latest_s.max(Some(time_s));
                continue;
            }
            Outcome::Present => "already in this cluster, and left unchanged",
            Outcome::NoSnapshot => "without a snapshot that is so old",
            Outcome::Failed { .. } => "failed; it is safe to repeat this command",
        };
        *others.entry(text).or_default() += 1;
    }

    let time = latest_s.map(|time_s| format!(", as of {}", Moment(time_s * 1_000))).unwrap_or_default();
    print_line(&format!("restored {}, {}{time}", count(restored, "state"), format_size(total_len)));
    for (text, number) in others {
        print_line(&format!("{} {text}", count(number, "state")));
    }
}
