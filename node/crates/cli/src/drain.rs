//! `ringway drain`: drains a node and shows the progress until it has left.

use super::admin::AdminClient;
use super::args::{AdminArgs, TimeError, parse_time};
use super::runtime::{CliError, build_runtime};
use super::table;
use crate::timers::{DRAIN_GRACE, DRAIN_POLL_EVERY, DRAIN_WARNING_TIME};
use anyhow::{Context, bail};
use hyper::Method;
use ringway_admin_api::ListedNode;
use serde_json::{Value, json};
use std::io::{self, IsTerminal, Write};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// What a drain waits for: the keys in the node's status, and their nouns.
const AWAITED: [(&str, &str); 5] = [
    ("busy_sessions", "busy session"),
    ("client_requests", "client request"),
    ("forwarded_requests", "forwarded request"),
    ("tasks", "task"),
    ("questions", "unanswered question"),
];

/// Parses `--deadline` into whole seconds, rounding up.
pub(super) fn parse_deadline(text: &str) -> Result<u64, TimeError> {
    Ok(parse_time(text)?.as_secs_f64().ceil() as u64)
}

pub(super) fn run(args: &AdminArgs, deadline_s: Option<u64>) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    let style = if args.json {
        ProgressStyle::Json
    } else if io::stdout().is_terminal() {
        ProgressStyle::InPlace
    } else {
        ProgressStyle::Lines
    };
    Ok(build_runtime()?.block_on(drain(&admin, deadline_s, style))?)
}

/// How progress is displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProgressStyle {
    Json,
    Lines,
    /// A single line that is updated in place, on a terminal.
    InPlace,
}

async fn drain(admin: &AdminClient, deadline_s: Option<u64>, style: ProgressStyle) -> anyhow::Result<()> {
    let node = wait_own_entry(admin).await?;
    let name = &node.name;
    warn_of_harm(admin, name).await;
    let deadline_s = match deadline_s {
        Some(deadline_s) => deadline_s,
        None => {
            let status = fetch_status(admin).await?;
            status["default_deadline_s"]
                .as_u64()
                .with_context(|| format!("{name} has no default deadline"))?
        }
    };
    let began = Instant::now();
    let draining = async {
        let body = json!({ "deadline_s": deadline_s }).to_string();
        let mut request = pin!(admin.fetch_without_timeout(Method::POST, "/v1/drain?wait=1", body));
        let mut following = pin!(follow(admin, &node, style));
        tokio::select! {
            response = &mut request => {
                if response.is_ok() {
                    following.await;
                }
                response
            }
            () = &mut following => request.await,
        }
    };
    let Ok(response) = timeout(Duration::from_secs(deadline_s) + DRAIN_GRACE, draining).await else {
        bail!("{name} is still running {} s after its deadline", DRAIN_GRACE.as_secs());
    };
    let response = response.with_context(|| format!("{name} has not confirmed the end of its drain"))?;

    let kept =
        response["kept"].as_u64().with_context(|| format!("{name} has not reported its drain's outcome"))?;
    let seconds = began.elapsed().as_secs_f64();
    print_progress(
        style,
        &json!({ "name": name, "phase": "left", "seconds": seconds, "kept": kept }),
        seconds,
    );
    if response["cut_off"] == true {
        eprintln!(
            "ringway: the deadline has cut off work in progress at {name}; to let work finish, raise --deadline"
        );
    }
    if kept > 0 && response["standalone"] == true {
        eprintln!("ringway: keep its state_dir: {name} has no cluster, so its states are only there");
        return Ok(());
    }
    if kept > 0 {
        bail!("keep its state_dir: no remaining node has confirmed {kept} of its states");
    }
    Ok(())
}

async fn warn_of_harm(admin: &AdminClient, name: &str) {
    let risk = match admin.status().await {
        Ok(mut status) => status.survival.drain_risks.remove(name),
        Err(error) => Some(format!("the cluster's status is unknown: {error:#}")),
    };
    if let Some(risk) = risk {
        eprintln!("ringway: warning: draining {name} may make users fail: {}", table::format_cell(&risk));
        if io::stdin().is_terminal() && io::stderr().is_terminal() {
            eprintln!("ringway: the drain begins in {DRAIN_WARNING_TIME:?}, unless you press Ctrl-C");
            tokio::time::sleep(DRAIN_WARNING_TIME).await;
        }
    }
}

/// Prints the progress until the node has left.
async fn follow(admin: &AdminClient, node: &ListedNode, style: ProgressStyle) {
    let began = Instant::now();
    let mut printed = Value::Null;
    let mut kept = 0;
    // A node that stops responding has left. An active node with another incarnation is its replacement.
    while let Ok(found) = fetch_own_entry(admin).await {
        let is_listed = found.is_some();
        let entry = found.unwrap_or_default();
        if entry.incarnation != node.incarnation && matches!(&*entry.phase, "joining" | "active") {
            return;
        }
        kept = entry.kept.unwrap_or(kept);
        let mut progress =
            json!({ "name": node.name, "phase": "draining", "sessions": entry.sessions, "kept": kept });
        let status = fetch_status(admin).await.unwrap_or_default(); // the node may just have left
        for (key, _) in AWAITED {
            if let Some(count) = status["waits_for"].get(key) {
                progress[key] = count.clone();
            }
        }
        if is_listed && (progress != printed || style == ProgressStyle::InPlace) {
            print_progress(style, &progress, began.elapsed().as_secs_f64());
            printed = progress;
        }
        tokio::time::sleep(DRAIN_POLL_EVERY).await;
    }
}

async fn fetch_status(admin: &AdminClient) -> anyhow::Result<Value> {
    admin.fetch(Method::GET, "/v1/drain", String::new()).await
}

/// Waits for the node's own entry, which is missing for a few hundred milliseconds while it becomes a new
/// incarnation.
async fn wait_own_entry(admin: &AdminClient) -> anyhow::Result<ListedNode> {
    let began = Instant::now();
    loop {
        match fetch_own_entry(admin).await? {
            Some(node) => return Ok(node),
            None if began.elapsed() < DRAIN_GRACE => tokio::time::sleep(DRAIN_POLL_EVERY).await,
            None => bail!("{} does not list itself as a node of the cluster", admin.redacted_url()),
        }
    }
}

/// Fetches the node's own entry, if it currently has one.
async fn fetch_own_entry(admin: &AdminClient) -> anyhow::Result<Option<ListedNode>> {
    Ok(admin.node_list().await?.nodes.into_iter().find(|node| node.is_self))
}

/// Prints one line of progress.
fn print_progress(style: ProgressStyle, progress: &Value, elapsed: f64) {
    if style == ProgressStyle::Json {
        table::print_line(&progress.to_string());
        return;
    }
    let name = table::format_cell(&progress["name"]);
    let count = |key: &str, noun: &str| table::count(progress[key].as_u64().unwrap_or_default(), noun);
    let is_last = progress["phase"] == "left";
    let mut text = if is_last {
        format!("{name} left after {elapsed:.1} s")
    } else if progress["kept"] == 0 {
        format!("{name} is draining: {} left", count("sessions", "session"))
    } else {
        format!("{name} is draining: {} and {} left", count("sessions", "session"), count("kept", "state"))
    };
    let awaited = AWAITED.iter().filter(|(key, _)| progress[key].as_u64() > Some(0));
    let awaited: Vec<_> = awaited.map(|(key, noun)| count(key, noun)).collect();
    if !awaited.is_empty() {
        text = format!("{text}; waiting for {}", awaited.join(", "));
    }
    if style == ProgressStyle::Lines {
        table::print_line(&text);
        return;
    }

    let (time, end) = if is_last { (String::new(), "\n") } else { (format!(", {elapsed:.0} s"), "") };
    let mut stdout = io::stdout();
    // Carriage return, then "erase to the end of the line".
    let _ = write!(stdout, "\r\u{1b}[K{text}{time}{end}").and_then(|()| stdout.flush());
}

#[cfg(test)]
mod tests {
    #[test]
    fn deadline_is_seconds_or_a_duration() {
        let parsed = ["0", "90", "5min", "1h30m", "1d", "500ms"].map(super::parse_deadline);
        assert_eq!(parsed, [0, 90, 300, 5_400, 86_400, 1].map(Ok));
        assert!(["86401", "2d", "soon"].map(super::parse_deadline).iter().all(Result::is_err));
    }
}
