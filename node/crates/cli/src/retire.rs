//! `ringway retire URL`: takes a server out of service in the whole cluster, or puts it back.

use super::admin::AdminClient;
use super::args::RetireArgs;
use super::confirm::confirm;
use super::runtime::{CliError, build_runtime};
use super::table::{self, format_cell};
use crate::timers::{RETIRE_POLL_EVERY, RETIRE_SILENCE_MAX};
use anyhow::bail;
use hyper::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tokio::time::Instant;

pub(super) fn run(args: &RetireArgs) -> Result<(), CliError> {
    let admin = AdminClient::new(&args.admin)?;
    if !args.yes {
        let impact = RetireImpact::new(args, &admin.get("/v1/upstreams")?);
        // For an unknown upstream, the node reports the error.
        if args.undo || !impact.routes.is_empty() {
            confirm("retire", &impact.prompt(args))?;
        }
    }
    let done = async { if args.undo { restore(args, &admin).await } else { retire(args, &admin).await } };
    Ok(build_runtime()?.block_on(done)?)
}

/// A summary of the upstreams that the command targets.
struct RetireImpact {
    sessions: u64,
    /// The part of `sessions` that belongs to plain HTTP routes.
    web_sessions: u64,
    /// For how many seconds `sessions` may lack the web users of a node that has stopped.
    incomplete_for_s: u64,
    routes: BTreeSet<String>,
    /// Routes that have no other server in service.
    unserved_routes: BTreeSet<String>,
    /// Whether all nodes have retired them, so that none opens another session there.
    are_retired: bool,
    /// See [`describe_uncounted`].
    uncounted: Option<String>,
}

impl RetireImpact {
    fn new(args: &RetireArgs, response: &Value) -> Self {
        let all = response["upstreams"].as_array().map(Vec::as_slice).unwrap_or_default();
        let address = args.address.map(|address| address.to_string());
        let is_target = |row: &Value| {
            row["upstream"] == *args.url && address.as_deref().is_none_or(|address| row["address"] == address)
        };
        let targets = || all.iter().filter(|row| is_target(row));
        let routes: BTreeSet<_> = targets().map(|row| format_cell(&row["route"])).collect();
        let others = all.iter().filter(|row| !is_target(row) && row["state"] != "retired");
        let served: BTreeSet<_> = others.map(|row| format_cell(&row["route"])).collect();
        Self {
            sessions: targets().filter_map(|row| row["sessions"].as_u64()).sum(),
            web_sessions: targets()
                .filter(|row| row["protocol"] == "http")
                .filter_map(|row| row["sessions"].as_u64())
                .sum(),
            incomplete_for_s: targets()
                .filter_map(|row| row["sessions_incomplete_for_s"].as_u64())
                .max()
                .unwrap_or(0),
            unserved_routes: routes.difference(&served).cloned().collect(),
            are_retired: targets().all(|row| row["state"] == "retired"),
            uncounted: describe_uncounted(response),
            routes,
        }
    }

    fn prompt(&self, args: &RetireArgs) -> String {
        let name = target_name(args);
        if args.undo {
            return format!("Put {name} back into service at all nodes?");
        }
        let mut text = String::new();
        if self.web_sessions == 0 || self.sessions > self.web_sessions {
            let sessions = table::count(self.sessions - self.web_sessions, "session");
            text += &format!("{name} has {sessions}, which move to other servers.\n");
        }
        if self.web_sessions > 0 {
            let sessions = table::count(self.web_sessions, "web session");
            text += &format!("{name} has {sessions}, which stay there. New visitors go to other servers.\n");
        }
        if let Some(warning) = &self.uncounted {
            text += &format!("{warning}\n");
        }
        for route in &self.unserved_routes {
            text +=
                &format!("The route {route} has no other server in service: its clients will get errors.\n");
        }
        text + "Take it out of service at all nodes?"
    }
}

async fn retire(args: &RetireArgs, admin: &AdminClient) -> anyhow::Result<()> {
    let body = json!({ "upstream": args.url, "address": args.address }).to_string();
    let response = admin.fetch(Method::POST, "/v1/retired", body).await?;
    if args.admin.json {
        table::print_line(&response.to_string());
    } else {
        let sessions = table::count(response["sessions"].as_u64().unwrap_or_default(), "session");
        table::print_line(&format!("{} is out of service; it has {sessions}", target_name(args)));
        if let Some(warning) = describe_uncounted(&response) {
            table::print_line(&warning);
        }
    }
    if args.wait { wait_until_unused(args, admin).await } else { Ok(()) }
}

/// Waits until all nodes report no sessions at the upstream.
async fn wait_until_unused(args: &RetireArgs, admin: &AdminClient) -> anyhow::Result<()> {
    let mut last = None;
    let mut answered = Instant::now();
    loop {
        let response = admin.fetch(Method::GET, "/v1/upstreams", String::new()).await?;
        let RetireImpact { sessions, incomplete_for_s, are_retired, .. } = RetireImpact::new(args, &response);
        if !is_retired(args, &response) {
            bail!("{} was put back into service meanwhile", target_name(args));
        }
        if last != Some(sessions) {
            let line = json!({ "upstream": args.url, "address": args.address, "sessions": sessions });
            let text = format!("{} has {}", target_name(args), table::count(sessions, "session"));
            table::print_line(&if args.admin.json { line.to_string() } else { text });
            if sessions == 0 && incomplete_for_s > 0 && !args.admin.json {
                let time = table::duration_cell(Some(incomplete_for_s));
                table::print_line(&format!(
                    "nodes have started or stopped, and may have forgotten web users; waiting {time} for those users to return"
                ));
            }
            last = Some(sessions);
        }
        let silent = table::cells(&response["unreachable"]);
        if silent.is_empty() {
            answered = Instant::now();
        }
        match sessions {
            0 if silent.is_empty() && are_retired && incomplete_for_s == 0 => return Ok(()),
            0 if answered.elapsed() > RETIRE_SILENCE_MAX => {
                bail!("these nodes don't answer, and may have sessions there: {}", silent.join(", "))
            }
            _ => tokio::time::sleep(RETIRE_POLL_EVERY).await,
        }
    }
}

/// Names the nodes whose sessions a response does not count.
fn describe_uncounted(response: &Value) -> Option<String> {
    let silent = table::cells(&response["unreachable"]);
    (!silent.is_empty()).then(|| {
        format!("These nodes don't answer, and may have further sessions there: {}", silent.join(", "))
    })
}

/// Returns whether the upstream is retired, as a whole or at the given address.
fn is_retired(args: &RetireArgs, response: &Value) -> bool {
    let address = json!(args.address);
    let mut retired = response["retired"].as_array().into_iter().flatten();
    retired.any(|entry| {
        entry["upstream"] == *args.url && (entry["address"].is_null() || entry["address"] == address)
    })
}

async fn restore(args: &RetireArgs, admin: &AdminClient) -> anyhow::Result<()> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("upstream", &args.url);
    if let Some(address) = args.address {
        query.append_pair("address", &address.to_string());
    }
    let path = format!("/v1/retired?{}", query.finish());
    let response = admin.fetch(Method::DELETE, &path, String::new()).await?;
    let text = format!("{} is in service again", target_name(args));
    table::print_line(&if args.admin.json { response.to_string() } else { text });
    Ok(())
}

fn target_name(args: &RetireArgs) -> String {
    args.address.map_or_else(|| args.url.clone(), |address| format!("{} at {address}", args.url))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: RetireArgs,
    }

    fn prompt(words: &[&str]) -> String {
        let args = CommandLine::parse_from([&["retire"], words].concat()).args;
        let row = |route: &str, upstream: &str, address: Option<&str>, state: &str| json!({ "route": route, "upstream": upstream, "address": address, "state": state, "sessions": 2 });
        let upstreams = json!({ "upstreams": [
            row("/one", "http://u/", Some("10.0.0.1:80"), "up"),
            row("/one", "http://u/", Some("10.0.0.2:80"), "up"),
            row("/two", "http://u/", Some("10.0.0.1:80"), "up"),
            row("/two", "http://v/", None, "retired"),
        ] });
        RetireImpact::new(&args, &upstreams).prompt(&args)
    }

    #[test]
    fn prompt_names_nodes_that_were_not_counted() {
        let args = CommandLine::parse_from(["retire", "http://u/"]).args;
        let prompt = RetireImpact::new(&args, &json!({ "unreachable": ["b", "c"] })).prompt(&args);
        assert!(prompt.contains("don't answer, and may have further sessions there: b, c\n"), "{prompt}");
    }

    #[test]
    fn prompt_names_affected_sessions_and_routes() {
        let whole = prompt(&["http://u/"]);
        assert!(whole.starts_with("http://u/ has 6 sessions, which"), "{whole}");
        assert!(
            whole.contains("route /one has no other") && whole.contains("route /two has no other"),
            "{whole}"
        );
        let entry = prompt(&["http://u/", "--address", "10.0.0.1:80"]);
        assert!(entry.starts_with("http://u/ at 10.0.0.1:80 has 4 sessions"), "{entry}");
        assert!(!entry.contains("/one has") && entry.contains("/two has"), "{entry}");
        assert_eq!(prompt(&["http://u/", "--undo"]), "Put http://u/ back into service at all nodes?");
    }
}
