//! The commands that need one request to a node's admin endpoint: `ready`, `members`, `ring`, `locate`, `end`.

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::runtime::{CliError, build_runtime};
use super::table::{self, format_cell};
use hyper::Method;
use serde_json::{Value, json};

/// Runs `ringway ready`, a health check for containers without `curl`.
pub(super) fn check_ready(args: &AdminArgs) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    let (status, text) = build_runtime()?.block_on(admin.request(Method::GET, "/readyz", String::new()))?;
    let text = String::from_utf8_lossy(&text);
    let text = text.trim();
    let is_ready = status.is_success();
    if args.json {
        print_json(&json!({ "ready": is_ready, "said": text }))?;
    } else if is_ready {
        table::print_line(text);
    }
    if is_ready { Ok(()) } else { Err(anyhow::anyhow!("{text}").into()) }
}

pub(super) fn print_members(args: &AdminArgs) -> Result<(), CliError> {
    let response = AdminClient::new(args)?.get("/v1/members")?;
    if args.json {
        return print_json(&response);
    }
    let titles = ["NAME", "PHASE", "SESSIONS", "LISTEN", "PEER", "ADMIN", "VERSION", "TRANSPORT"];
    let mut rows = vec![titles.map(str::to_owned).to_vec()];
    for member in response["members"].as_array().into_iter().flatten() {
        let cells = ["name", "phase", "sessions", "listen", "peer", "admin", "version", "transport"];
        let cell = |key| match key {
            "phase" if member["left"] == true => "left".to_owned(),
            _ => format_cell(&member[key]),
        };
        rows.push(cells.map(cell).to_vec());
    }
    table::print(&rows);
    table::print_line(&format!(
        "view {}, wire version {}",
        format_cell(&response["view"]),
        format_cell(&response["wire"])
    ));
    for problem in response["seeds"].as_array().into_iter().flatten().map(|seed| &seed["problem"]) {
        if !problem.is_null() && !table::print_line(&format!("seed: {}", format_cell(problem))) {
            break;
        }
    }
    let waits_for: Vec<_> = response["waits_for"].as_array().into_iter().flatten().map(format_cell).collect();
    if !waits_for.is_empty() {
        let names = waits_for.join(", ");
        table::print_line(&format!("this node serves no session until enough of these answer: {names}"));
        table::print_line("if one of them is gone for good, run: ringway forget NAME");
    }
    Ok(())
}

pub(super) fn print_ring(args: &AdminArgs) -> Result<(), CliError> {
    let response = AdminClient::new(args)?.get("/v1/ring")?;
    if args.json {
        return print_json(&response);
    }
    let mut rows = vec![["NAME", "PHASE", "SHARE"].map(str::to_owned).to_vec()];
    for node in response["nodes"].as_array().into_iter().flatten() {
        let share = format!("{:5.2} %", node["share"].as_f64().unwrap_or_default() * 100.0);
        rows.push(vec![format_cell(&node["name"]), format_cell(&node["phase"]), share]);
    }
    table::print(&rows);
    let (points, view) = (format_cell(&response["points_per_node"]), format_cell(&response["view"]));
    table::print_line(&format!("{points} points per node, view {view}"));
    Ok(())
}

pub(super) fn locate(args: &AdminArgs, id: &str) -> Result<(), CliError> {
    let query: String = form_urlencoded::Serializer::new(String::new()).append_pair("session", id).finish();
    let response = AdminClient::new(args)?.get(&format!("/v1/ring/lookup?{query}"))?;
    if args.json {
        return print_json(&response);
    }
    table::print_line(&format_cell(&response["why"]));
    let successors: Vec<_> =
        response["successors"].as_array().into_iter().flatten().map(format_cell).collect();
    let mut rows: Vec<Vec<String>> = ["owner", "home", "state", "epoch", "route"]
        .iter()
        .map(|key| vec![(*key).to_owned(), format_cell(&response[key])])
        .collect();
    rows.push(vec!["successors".to_owned(), successors.join(", ")]);
    table::print(&rows);
    if let Some(members) = response["members"].as_array() {
        let mut rows = vec![["MEMBER", "STATE", "OWNER", "SESSION"].map(str::to_owned).to_vec()];
        rows.extend(
            members.iter().map(|member| {
                ["route", "state", "owner", "id"].map(|key| format_cell(&member[key])).to_vec()
            }),
        );
        table::print_line("");
        table::print(&rows);
    }
    Ok(())
}

pub(super) fn end_session(args: &AdminArgs, id: &str) -> Result<(), CliError> {
    // Percent-encoded, so that it can't change the path. The node rejects invalid ids.
    let id: String = form_urlencoded::byte_serialize(id.as_bytes()).collect();
    let admin = AdminClient::new(args)?;
    let path = format!("/v1/sessions/{id}");
    let response = build_runtime()?.block_on(admin.fetch(Method::DELETE, &path, String::new()))?;
    if args.json {
        return print_json(&response);
    }
    table::print_line(&format!("{} has ended", format_cell(&response["id"])));
    Ok(())
}

pub(super) fn print_json(value: &Value) -> Result<(), CliError> {
    table::print_line(&value.to_string());
    Ok(())
}
