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
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;

/// Limit on the users that one update names. Each user that leaves causes an update.
const NAMED_MAX: usize = 10;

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

/// Who uses a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Users {
    sessions: u64,
    /// Callers without a session, and their running calls.
    callers: u64,
    calls: u64,
}

impl fmt::Display for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&table::count(self.sessions, "session"))?;
        if self.callers > 0 {
            write!(f, " and {}", table::count(self.callers, "caller"))?;
        } else if self.calls > 0 {
            write!(f, " and {}", table::count(self.calls, "running call"))?;
        }
        Ok(())
    }
}

/// A summary of the upstreams that the command targets.
struct RetireImpact {
    /// Leaves out the sessions that the nodes know to be unused.
    users: Users,
    /// The most recently active users.
    named: Vec<Value>,
    /// For how many seconds `users` may lack those that a stopped node has forgotten.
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
        let sum = |key: &str| targets().filter_map(|row| row[key].as_u64()).sum();
        let in_use = |row: &Value| row["sessions_in_use"].as_u64().or(row["sessions"].as_u64());
        let mut named: Vec<_> =
            targets().filter_map(|row| row["users"].as_array()).flatten().cloned().collect();
        named.sort_by_key(|user| user["idle_s"].as_u64());
        Self {
            users: Users {
                sessions: targets().filter_map(in_use).sum(),
                callers: sum("callers"),
                calls: sum("calls"),
            },
            named,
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
        let mut text =
            format!("{name} has {}. {}\n", self.users, describe_deadline(args.deadline.map(seconds)));
        if let Some(warning) = &self.uncounted {
            text += &format!("{warning}\n");
        }
        for route in &self.unserved_routes {
            text +=
                &format!("The route {route} has no other server in service: new clients will get errors.\n");
        }
        text + "Take it out of service at all nodes?"
    }
}

async fn retire(args: &RetireArgs, admin: &AdminClient) -> anyhow::Result<()> {
    let mut body = json!({ "upstream": args.url, "address": args.address });
    if let Some(deadline) = args.deadline {
        body["deadline_s"] = seconds(deadline).into();
    }
    let response = admin.fetch(Method::POST, "/v1/retired", body.to_string()).await?;
    if args.admin.json {
        table::print_line(&response.to_string());
    } else {
        let count = |key: &str| response[key].as_u64().unwrap_or_default();
        let users = Users { sessions: count("sessions"), callers: count("callers"), calls: 0 };
        table::print_line(&format!("{} is out of service; it has {users}", target_name(args)));
        if let Some(deadline) = args.deadline {
            table::print_line(&describe_deadline(Some(seconds(deadline))));
        }
        if let Some(warning) = describe_uncounted(&response) {
            table::print_line(&warning);
        }
    }
    if args.wait { wait_until_unused(args, admin).await } else { Ok(()) }
}

/// Waits until all nodes report that nobody uses the upstream.
async fn wait_until_unused(args: &RetireArgs, admin: &AdminClient) -> anyhow::Result<()> {
    let mut printed = None;
    let mut has_explained = false;
    let mut answered = Instant::now();
    loop {
        let response = admin.fetch(Method::GET, "/v1/upstreams", String::new()).await?;
        let impact = RetireImpact::new(args, &response);
        if retirements(args, &response).next().is_none() {
            bail!("{} was put back into service meanwhile", target_name(args));
        }
        let silent = table::cells(&response["unreachable"]);
        if silent.is_empty() {
            answered = Instant::now();
        }

        // Users that the nodes have forgotten don't return after the deadline.
        let is_past_deadline = retirements(args, &response).any(|entry| entry["deadline_in_s"] == 0);
        let forgotten_for_s = if is_past_deadline { 0 } else { impact.incomplete_for_s };
        let is_settled = impact.are_retired && silent.is_empty() && response["sessions_moving"] != true;
        let is_empty = impact.users == Users::default();
        let is_done = is_empty && is_settled && forgotten_for_s == 0;

        if (is_done || (impact.are_retired && !is_empty)) && printed != Some(impact.users.to_string()) {
            print_progress(args, &impact);
            printed = Some(impact.users.to_string());
        }
        if is_done {
            return Ok(());
        }
        if is_empty && answered.elapsed() > RETIRE_SILENCE_MAX {
            bail!("these nodes don't answer, and may have sessions there: {}", silent.join(", "));
        }
        if is_empty && forgotten_for_s > 0 && !has_explained && !args.admin.json {
            let time = table::duration_cell(forgotten_for_s);
            table::print_line(&format!(
                "nodes have started or stopped, and may have forgotten users; waiting {time} for those users to return"
            ));
            has_explained = true;
        }
        tokio::time::sleep(RETIRE_POLL_EVERY).await;
    }
}

fn print_progress(args: &RetireArgs, impact: &RetireImpact) {
    let RetireImpact { users, named, .. } = impact;
    if args.admin.json {
        let Users { sessions, callers, calls } = users;
        let line = json!({
            "upstream": args.url, "address": args.address,
            "sessions": sessions, "callers": callers, "calls": calls, "users": named,
        });
        table::print_line(&line.to_string());
        return;
    }

    table::print_line(&format!("{} has {users}", target_name(args)));
    for user in named.iter().take(NAMED_MAX) {
        table::print_line(&format!("  {}", describe_user(user)));
    }
}

fn describe_user(user: &Value) -> String {
    let hash = |key: &str| user[key].as_str().map(|hash| format!("{hash:.8}"));
    let name = user["caller_name"].as_str().map(|_| format_cell(&user["caller_name"])).or(hash("caller"));
    let address = user["address"].as_str().map(str::to_owned);
    let subject = match (user["session"].as_str(), name) {
        (Some(session), Some(name)) => format!("session {session} of {name}"),
        (Some(session), None) => format!("session {session}"),
        (None, name) => format!("caller {}", name.or(address).or(hash("key")).unwrap_or_default()),
    };
    format!("{subject}, idle {}", table::duration_cell(user["idle_s"].as_u64()))
}

fn describe_deadline(deadline_s: Option<u64>) -> String {
    const LOSS: &str = "to other servers, and lose what this one keeps in memory.";
    match deadline_s {
        None => "They stay there, and new users go to other servers.".to_owned(),
        Some(0) => format!("They move {LOSS}"),
        Some(seconds) => format!("Those that are left in {} move {LOSS}", table::duration_cell(seconds)),
    }
}

/// Rounds up, so that no user moves early.
fn seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

/// Names the nodes whose sessions a response does not count.
fn describe_uncounted(response: &Value) -> Option<String> {
    let silent = table::cells(&response["unreachable"]);
    (!silent.is_empty()).then(|| {
        format!("These nodes don't answer, and may have further sessions there: {}", silent.join(", "))
    })
}

/// Returns the retirements of the upstream, as a whole or at the given address.
fn retirements<'a>(args: &'a RetireArgs, response: &'a Value) -> impl Iterator<Item = &'a Value> {
    let address = json!(args.address);
    response["retired"].as_array().into_iter().flatten().filter(move |entry| {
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
    fn prompt_warns_of_the_deadline() {
        assert!(prompt(&["http://u/", "--deadline", "0"]).contains("They move to other servers, and lose"));
        assert!(prompt(&["http://u/", "--deadline", "90s"]).contains("left in 1m30s move"));
    }

    #[test]
    fn user_is_named_by_what_is_known() {
        for (user, expected) in [
            (
                json!({ "session": "rw.a", "caller": "0123456789", "caller_name": "ann" }),
                "session rw.a of ann",
            ),
            (json!({ "session": "rw.a" }), "session rw.a"),
            (json!({ "key": "abcdefabcdef", "caller": "0123456789" }), "caller 01234567"),
            (json!({ "key": "abcdefabcdef", "address": "10.0.0.9" }), "caller 10.0.0.9"),
            (json!({ "key": "abcdefabcdef" }), "caller abcdefab"),
        ] {
            assert_eq!(describe_user(&user), format!("{expected}, idle -"));
        }
    }

    #[test]
    fn prompt_names_affected_sessions_and_routes() {
        let whole = prompt(&["http://u/"]);
        assert!(whole.starts_with("http://u/ has 6 sessions. They stay"), "{whole}");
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
