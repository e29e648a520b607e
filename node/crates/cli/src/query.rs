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

pub(super) fn print_nodes(args: &AdminArgs) -> Result<(), CliError> {
    let response = AdminClient::new(args)?.get("/v1/members")?;
    if args.json {
        return print_json(&response);
    }
    table::print(&node_rows(&response));
    table::print_line(&format!(
        "view {}, wire version {}",
        format_cell(&response["view"]),
        format_cell(&response["wire"])
    ));
    for note in zone_notes(&response).into_iter().chain(difference_notes(&response)) {
        table::print_line(&note);
    }

    for problem in response["seeds"].as_array().into_iter().flatten().map(|seed| &seed["problem"]) {
        if !problem.is_null() && !table::print_line(&format!("seed: {}", format_cell(problem))) {
            break;
        }
    }

    let waits_for = table::cells(&response["waits_for"]);
    if !waits_for.is_empty() {
        let names = waits_for.join(", ");
        table::print_line(&format!("this node serves no session until enough of these answer: {names}"));
        table::print_line("if one of them is gone for good, run: ringway forget NAME");
    }
    Ok(())
}

/// Returns the table of `ringway members`. The zone is the last column, and only if some node has one.
fn node_rows(response: &Value) -> Vec<Vec<String>> {
    let nodes = || response["members"].as_array().into_iter().flatten();
    let mut keys = vec!["name", "phase", "sessions", "listen", "peer", "admin", "version", "transport"];
    if nodes().any(|node| !node["zone"].is_null()) {
        keys.push("zone");
    }
    let mut rows = vec![keys.iter().map(|key| key.to_uppercase()).collect()];
    for node in nodes() {
        let cell = |key: &&str| if *key == "phase" { display_phase(node) } else { format_cell(&node[key]) };
        rows.push(keys.iter().map(cell).collect());
    }
    rows
}

/// Returns a node's phase, or the condition that matters more than its phase.
fn display_phase(node: &Value) -> String {
    let condition = ["left", "silent", "parked"].into_iter().find(|key| node[key] == true);
    condition.map_or_else(|| format_cell(&node["phase"]), str::to_owned)
}

/// Returns the lines that say whether the loss of a zone is survivable; none in a cluster without zones.
fn zone_notes(response: &Value) -> Vec<String> {
    let lines = ["why", "remedy"].map(|key| &response["zone_loss"][key]);
    lines.iter().filter(|line| !line.is_null()).map(|line| format!("zones: {}", format_cell(line))).collect()
}

/// Returns a line for each part of the configuration in which nodes differ, and one for nodes that can't be compared.
fn difference_notes(response: &Value) -> Vec<String> {
    let Some(differences) = response["differences"].as_array() else { return Vec::new() };
    let mut notes = Vec::new();
    for difference in differences {
        let [error, remedy] = ["why", "remedy"].map(|key| format_cell(&difference[key]));
        notes.push(format!("{error} for {}: {remedy}", table::duration_cell(&difference["age_s"])));
    }
    let nodes = || response["members"].as_array().into_iter().flatten();
    let own_version = nodes().find(|node| node["self"] == true).map(|node| &node["version"]);
    let is_too_old = |node: &&Value| {
        node["differs"].is_null() && node["phase"] != "dead" && Some(&node["version"]) != own_version
    };
    let names: Vec<_> = nodes().filter(is_too_old).map(|node| format_cell(&node["name"])).collect();
    if !names.is_empty() {
        notes.push(format!("routes, rules and keys are not compared with {}", names.join(", ")));
    }
    notes
}

pub(super) fn print_ring(args: &AdminArgs) -> Result<(), CliError> {
    let response = AdminClient::new(args)?.get("/v1/ring")?;
    if args.json {
        return print_json(&response);
    }
    let mut rows = vec![["NAME", "PHASE", "SHARE", "SESSIONS"].map(str::to_owned).to_vec()];
    for node in response["nodes"].as_array().into_iter().flatten() {
        let share = format!("{:5.2} %", node["share"].as_f64().unwrap_or_default() * 100.0);
        let [name, phase, sessions] = ["name", "phase", "sessions"].map(|key| format_cell(&node[key]));
        rows.push(vec![name, phase, share, sessions]);
    }

    table::print(&rows);
    let (points, view) = (format_cell(&response["points_per_node"]), format_cell(&response["view"]));
    table::print_line(&format!("{points} points per node, view {view}"));
    Ok(())
}

pub(super) fn locate(args: &AdminArgs, id: &str, is_key: bool) -> Result<(), CliError> {
    let kind = if is_key { "key" } else { "session" };
    let query: String = form_urlencoded::Serializer::new(String::new()).append_pair(kind, id).finish();
    let response = AdminClient::new(args)?.get(&format!("/v1/ring/lookup?{query}"))?;
    if args.json {
        return print_json(&response);
    }

    table::print_line(&format_cell(&response["why"]));
    let successors = table::cells(&response["successors"]);
    let mut rows: Vec<Vec<String>> = ["owner", "home", "state", "epoch", "route"]
        .iter()
        .map(|key| vec![(*key).to_owned(), format_cell(&response[key])])
        .collect();
    rows.push(vec!["successors".to_owned(), successors.join(", ")]);
    table::print(&rows);
    if let Some(members) = response["members"].as_array() {
        let mut rows = vec![["MEMBER", "STATE", "OWNER", "SESSION"].map(str::to_owned).to_vec()];
        for member in members {
            rows.push(["route", "state", "owner", "id"].map(|key| format_cell(&member[key])).to_vec());
        }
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

/// Fails if some nodes did not contribute to a list.
pub(super) fn check_complete(response: &Value) -> Result<(), CliError> {
    let silent = table::cells(&response["unreachable"]);
    if !silent.is_empty() {
        let silent = silent.join(", ");
        return Err(anyhow::anyhow!("the list is incomplete: these nodes did not answer: {silent}").into());
    }
    Ok(())
}

pub(super) fn print_json(value: &Value) -> Result<(), CliError> {
    table::print_line(&value.to_string());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_appear_only_where_they_are_set() {
        let mut response = json!({ "members": [{ "name": "a", "zone": null }, { "name": "b" }] });
        let released = "NAME PHASE SESSIONS LISTEN PEER ADMIN VERSION TRANSPORT";
        assert_eq!(node_rows(&response)[0].join(" "), released);
        assert!(zone_notes(&response).is_empty());

        response["members"][1]["zone"] = json!("east");
        response["zone_loss"] = json!({ "why": "no", "remedy": "add one" });
        let last: Vec<_> = node_rows(&response).into_iter().map(|row| row[8].clone()).collect();
        assert_eq!(last, ["ZONE", "-", "east"]);
        assert_eq!(zone_notes(&response), ["zones: no", "zones: add one"]);
    }

    #[test]
    fn drift_note_names_nodes_too_old_to_compare() {
        let nodes = json!([
            { "name": "a", "version": "0.4.0", "differs": [], "self": true },
            { "name": "b", "version": "0.3.0" },
            { "name": "c", "version": "0.3.0", "phase": "dead" },
        ]);
        let notes = difference_notes(&json!({ "members": nodes, "differences": [] }));
        assert_eq!(notes, ["routes, rules and keys are not compared with b"]);
    }

    #[test]
    fn silent_node_is_shown_as_silent_in_any_phase() {
        let shown =
            |parked, silent| display_phase(&json!({ "phase": "active", "parked": parked, "silent": silent }));
        assert_eq!(
            [shown(false, false), shown(true, false), shown(true, true)],
            ["active", "parked", "silent"]
        );
    }
}
