//! `ringway drain`: drains a node and shows the progress until it has left.

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::runtime::{CliError, build_runtime};
use super::table;
use anyhow::bail;
use hyper::Method;
use serde_json::{Value, json};
use std::io::{self, IsTerminal, Write};
use std::time::Duration;
use tokio::time::Instant;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// Grace period beyond the deadline, for a busy machine.
const GRACE: Duration = Duration::from_secs(5);

/// Parses `--deadline` into whole seconds, rounding up.
pub(super) fn parse_deadline(text: &str) -> Result<u64, String> {
    let time = text.parse().map(Duration::from_secs).or_else(|_| ringway_config::parse_duration(text))?;
    let seconds = time.as_secs_f64().ceil() as u64;
    if seconds <= 86_400 { Ok(seconds) } else { Err("the maximum is one day".to_owned()) }
}

pub(super) fn run(args: &AdminArgs, deadline_s: u64) -> Result<(), CliError> {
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

async fn drain(admin: &AdminClient, deadline_s: u64, style: ProgressStyle) -> anyhow::Result<()> {
    let node = wait_own_entry(admin).await?;
    let (name, incarnation) = (&node["name"], &node["incarnation"]);
    admin.fetch(Method::POST, "/v1/drain", json!({ "deadline_s": deadline_s }).to_string()).await?;
    let began = Instant::now();
    let mut last = None;
    let mut kept = 0;
    // A node that stops responding has left. An active node with another incarnation is its replacement.
    while let Ok(found) = fetch_own_entry(admin).await {
        let now = found.unwrap_or_default();
        let sessions = now["sessions"].as_u64();
        if now["incarnation"] != *incarnation && matches!(member_phase(&now), "joining" | "active") {
            break;
        }
        kept = now["kept"].as_u64().unwrap_or(kept);
        if sessions.is_some() && (sessions != last || style == ProgressStyle::InPlace) {
            let elapsed = began.elapsed().as_secs_f64();
            print_progress(
                style,
                &json!({ "name": name, "phase": "draining", "sessions": sessions }),
                elapsed,
            );
            last = sessions;
        }
        if began.elapsed() > Duration::from_secs(deadline_s) + GRACE {
            bail!("{} is still running {} s after its deadline", str_or_dash(name), GRACE.as_secs());
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    let seconds = began.elapsed().as_secs_f64();
    print_progress(
        style,
        &json!({ "name": name, "phase": "left", "seconds": seconds, "kept": kept }),
        seconds,
    );
    if kept > 0 && style != ProgressStyle::Json {
        table::print_line(&format!(
            "keep its state_dir: no remaining node has confirmed {kept} of its states"
        ));
    }
    Ok(())
}

/// Waits for the node's own member entry, which is missing for a few hundred milliseconds while it becomes a new
/// incarnation.
async fn wait_own_entry(admin: &AdminClient) -> anyhow::Result<Value> {
    let began = Instant::now();
    loop {
        match fetch_own_entry(admin).await? {
            Some(node) => return Ok(node),
            None if began.elapsed() < GRACE => tokio::time::sleep(POLL_EVERY).await,
            None => bail!("{} does not list itself as a member of the cluster", admin.parse_admin_url()),
        }
    }
}

/// Fetches the node's own member entry, if it currently has one.
async fn fetch_own_entry(admin: &AdminClient) -> anyhow::Result<Option<Value>> {
    let answer = admin.fetch(Method::GET, "/v1/members", String::new()).await?;
    let mut members = answer["members"].as_array().into_iter().flatten();
    Ok(members.find(|member| member["self"] == true).cloned())
}

/// Prints one line of progress.
fn print_progress(style: ProgressStyle, progress: &Value, elapsed: f64) {
    if style == ProgressStyle::Json {
        table::print_line(&progress.to_string());
        return;
    }
    let name = str_or_dash(&progress["name"]);
    let (is_last, text) = match (member_phase(progress), progress["sessions"].as_u64()) {
        ("left", _) => (true, format!("{name} left after {elapsed:.1} s")),
        (_, Some(1)) => (false, format!("{name} is draining: 1 session left")),
        (_, sessions) => {
            (false, format!("{name} is draining: {} sessions left", sessions.unwrap_or_default()))
        }
    };
    if style == ProgressStyle::Lines {
        table::print_line(&text);
        return;
    }
    let (time, end) = if is_last { (String::new(), "\n") } else { (format!(", {elapsed:.0} s"), "") };
    let mut stdout = io::stdout();
    // Carriage return, then "erase to the end of the line".
    let _ = write!(stdout, "\r\u{1b}[K{text}{time}{end}").and_then(|()| stdout.flush());
}

fn member_phase(member: &Value) -> &str {
    str_or_dash(&member["phase"])
}

fn str_or_dash(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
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
