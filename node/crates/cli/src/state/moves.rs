//! `ringway state move`: moves several states at a time, and continues after a failure.

use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::confirm::confirm;
use crate::moment::Moment;
use crate::query::print_json;
use crate::runtime::{CliError, build_runtime};
use crate::table::{format_cell, print_line};
use clap::Args;
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde_json::{Value, json};
use std::collections::HashMap;
use tokio::sync::Mutex;

/// A move mostly waits: for other nodes' disks, and about 1.5 s for a backup.
const CONCURRENT_MOVES_MAX: usize = 16;

#[derive(Debug, Args)]
pub(super) struct MoveArgs {
    /// A ROUTE for all its states, ROUTE:CALLER, or an id from the list
    from: String,
    /// A configured ROUTE, or ROUTE:CALLER
    to: String,
    /// Give each state to the caller of the same name under the target's issuer or auth method
    #[arg(long)]
    by_name: bool,
    /// Overwrite targets that have data; their history keeps that data for 7 days
    #[arg(long)]
    replace: bool,
    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl MoveArgs {
    fn path(&self, from: &str) -> String {
        let names = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("from", from), ("to", &self.to)])
            .finish();
        format!(
            "/v1/state-move?{names}&by_name={}&replace={}",
            u8::from(self.by_name),
            u8::from(self.replace)
        )
    }
}

pub(super) fn run(args: &MoveArgs) -> Result<(), CliError> {
    let admin = AdminClient::new(&args.admin)?;
    let runtime = build_runtime()?;
    let plan =
        runtime.block_on(admin.fetch_without_timeout(Method::GET, &args.path(&args.from), String::new()))?;
    let moves = plan["moves"].as_array().cloned().unwrap_or_default();
    let count = moves.iter().filter(|row| row["problem"].is_null()).count();
    if count > 0 && !args.yes {
        let states = crate::table::count(count, "state");
        let question = format!(
            "This moves {states} from {} to {}, and stops the servers of both.\nThe history and the snapshots in a [backup] move too. Continue?",
            args.from, args.to
        );
        confirm("state move", &question)?;
    }

    let moves = runtime.block_on(move_all(&admin, args, moves));
    if args.admin.json {
        print_json(&json!({ "moves": moves }))?;
    } else if moves.is_empty() {
        print_line(&format!("no state to move from {}", args.from));
    }
    match moves.iter().filter(|row| !row["problem"].is_null()).count() {
        0 => Ok(()),
        _ if args.admin.json => Err(CliError::Reported),
        failed => {
            Err(anyhow::anyhow!("{failed} of {} moves failed; the command is safe to repeat", moves.len())
                .into())
        }
    }
}

/// Carries out the planned moves, and prints and returns their outcomes in the plan's order.
async fn move_all(admin: &AdminClient, args: &MoveArgs, plan: Vec<Value>) -> Vec<Value> {
    // Moves to one target take turns, so that the plan's order decides which data the target ends with.
    let turns: HashMap<_, _> = plan.iter().map(|row| (format_cell(&row["to"]), Mutex::new(()))).collect();
    let move_in_turn = async |row: Value| {
        let _turn = turns[&format_cell(&row["to"])].lock().await;
        move_one(admin, args, row).await
    };
    let outcomes = stream::iter(plan).map(&move_in_turn).buffered(CONCURRENT_MOVES_MAX);
    outcomes.inspect(|row| print_outcome(args, row)).collect().await
}

/// Adds the outcome to a row of the plan.
async fn move_one(admin: &AdminClient, args: &MoveArgs, mut row: Value) -> Value {
    if !row["problem"].is_null() {
        return row;
    }
    let path = args.path(&format_cell(&row["id"]));
    match admin.fetch_without_timeout(Method::POST, &path, String::new()).await {
        Ok(response) => {
            row["kept_ms"] = response["kept_ms"].clone();
            row["history_cut"] = response["history_cut"].clone();
        }
        Err(error) => row["problem"] = format!("{error:#}").into(),
    }
    row
}

fn print_outcome(args: &MoveArgs, row: &Value) {
    if !args.admin.json {
        print_line(&describe(row));
    }
    if row["history_cut"] == true {
        eprintln!("warning: state_dir had no room for all earlier versions of {}", format_cell(&row["to"]));
    }
}

fn describe(row: &Value) -> String {
    let [id, from, to, problem] = ["id", "from", "to", "problem"].map(|key| format_cell(&row[key]));
    match row["kept_ms"].as_u64().map(Moment) {
        _ if !row["problem"].is_null() => format!("can't move {from} ({id}): {problem}"),
        Some(kept) => format!("moved {from} to {to}; its history has the replaced version of {kept}"),
        None => format!("moved {from} to {to}"),
    }
}
