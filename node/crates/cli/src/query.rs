//! The simple commands for a node's admin endpoint: `ready`, `members`, `ring`, `locate`, `end`.

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::runtime::{CliError, build_runtime};
use super::table::{self, format_cell};
use hyper::Method;
use ringway_admin_api::{self as api, ListedNode, NodeList};
use serde::de::DeserializeOwned;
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
    let Some(response) = fetch_for_display::<NodeList>(args, "/v1/members")? else { return Ok(()) };
    table::print(&node_rows(&response));
    let (view, wire) = (format_cell(&response.view), format_cell(&response.wire));
    table::print_line(&format!("view {view}, wire version {wire}"));
    for note in zone_notes(&response).into_iter().chain(difference_notes(&response)) {
        table::print_line(&note);
    }

    // The list is most needed when the cluster is in trouble, so it neither waits for a silent node nor needs the status.
    let is_absent = |node: &ListedNode| node.silent || node.parked || (node.phase == "dead" && !node.left);
    if response.nodes.iter().any(is_absent) {
        table::print_line("see `ringway status` before you drain a node");
    } else if let Ok(api::Status { survival, .. }) =
        build_runtime()?.block_on(AdminClient::new(args)?.status())
    {
        if !survival.may_drain.is_empty() {
            table::print_line(&format!(
                "may be drained, one at a time: {}",
                table::cells(&survival.may_drain).join(", ")
            ));
        }
        for warning in survival.warnings() {
            table::print_line(&format_cell(&warning));
        }
    }

    for problem in response.seeds.iter().flat_map(|seed| &seed.problem) {
        table::print_line(&format!("seed: {}", format_cell(problem)));
    }

    let waits_for = table::cells(&response.waits_for);
    if !waits_for.is_empty() {
        let names = waits_for.join(", ");
        table::print_line(&format!("this node has no lease until enough of these answer: {names}"));
        for name in &waits_for {
            table::print_line(&format!("if {name} is gone for good, run: ringway forget {name}"));
        }
    }
    Ok(())
}

/// Returns the table of `ringway members`. The zone is the last column, and only if some node has one.
fn node_rows(response: &NodeList) -> Vec<Vec<String>> {
    let headings = ["NAME", "PHASE", "SESSIONS", "LISTEN", "PEER", "ADMIN", "VERSION", "TRANSPORT", "ZONE"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for node in &response.nodes {
        let ListedNode { name, sessions, listen, peer, admin, version, transport, zone, .. } = node;
        let phase = display_phase(node);
        rows.push(table::cells(&(name, phase, sessions, listen, peer, admin, version, transport, zone)));
    }
    if response.nodes.iter().all(|node| node.zone.is_none()) {
        rows.iter_mut().for_each(|row| row.truncate(headings.len() - 1));
    }
    rows
}

/// Returns a node's phase, or the condition that matters more than its phase.
fn display_phase(node: &ListedNode) -> &str {
    let conditions = [(node.left, "left"), (node.silent, "silent"), (node.parked, "parked")];
    conditions.into_iter().find_map(|(holds, word)| holds.then_some(word)).unwrap_or(&node.phase)
}

/// Returns the lines that say whether the loss of a zone is survivable; none in a cluster without zones.
fn zone_notes(response: &NodeList) -> Vec<String> {
    let lines = response.zone_loss.iter().flat_map(|loss| [&loss.why].into_iter().chain(&loss.remedy));
    lines.map(|line| format!("zones: {}", format_cell(line))).collect()
}

/// Returns a line for each part of the configuration in which nodes differ.
fn difference_notes(response: &NodeList) -> Vec<String> {
    let mut notes = Vec::new();
    for difference in &response.differences {
        let [error, remedy] = [&difference.why, &difference.remedy].map(format_cell);
        notes.push(format!("{error} for {}: {remedy}", table::duration_cell(difference.age_s)));
    }
    notes
}

pub(super) fn print_ring(args: &AdminArgs) -> Result<(), CliError> {
    let Some(response) = fetch_for_display::<Value>(args, "/v1/ring")? else { return Ok(()) };
    // The ring is the same at all nodes, so it lacks what only this node observes.
    let listed: NodeList = api::decode(AdminClient::new(args)?.get("/v1/members")?)?;
    let mut rows = vec![["NAME", "PHASE", "SHARE", "SESSIONS"].map(str::to_owned).to_vec()];
    for node in response["nodes"].as_array().into_iter().flatten() {
        let share = format!("{:5.2} %", node["share"].as_f64().unwrap_or_default() * 100.0);
        let [name, phase, sessions] = ["name", "phase", "sessions"].map(|key| format_cell(&node[key]));
        let member = listed.nodes.iter().find(|member| node["name"] == member.name);
        let phase = member.map_or(phase, |member| format_cell(&display_phase(member)));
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
    let path = format!("/v1/ring/lookup?{query}");
    let response = AdminClient::new(args)?.get(&path)?;
    if args.json {
        print_json(&response)?;
    } else {
        print_location(&response);
    }
    if response["state"] == "unknown" { Err(CliError::Reported) } else { Ok(()) }
}

fn print_location(found: &Value) {
    table::print_line(&format_cell(&found["why"]));
    let keys = ["owner", "home", "state", "epoch", "route", "replica"];
    let mut rows = Vec::from(keys.map(|key| vec![key.to_owned(), format_cell(&found[key])]));
    let [name, hash] = ["caller_name", "caller"].map(|key| found[key].as_str().map(str::to_owned));
    rows.push(vec!["caller".to_owned(), table::caller_cell(&name, &hash)]);
    let others = found["successors"].as_array().into_iter().flatten().filter(|node| **node != found["owner"]);
    rows.push(vec!["successors".to_owned(), ringway_text::join_list(others.map(format_cell))]);
    table::print(&rows);

    if let Some(members) = found["members"].as_array() {
        let keys = ["route", "state", "owner", "id", "replica"];
        let row = |member: &Value| table::cells(&keys.map(|key| &member[key]));
        table::print_line("");
        table::print_headed(&["MEMBER", "STATE", "OWNER", "SESSION", "REPLICA"], members.iter().map(row));
    }
}

/// Percent-encodes an operator's text, so that it is one segment of a path.
pub(super) fn encode_segment(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

pub(super) fn end_session(args: &AdminArgs, id: &str) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    let path = format!("/v1/sessions/{}", encode_segment(id));
    let response = build_runtime()?.block_on(admin.fetch(Method::DELETE, &path, String::new()))?;
    print_result(args, &response, &format!("{} has ended", format_cell(&response["id"])))
}

/// Fails if some nodes did not contribute to a list.
pub(super) fn check_complete(unreachable: &impl serde::Serialize) -> Result<(), CliError> {
    let silent = table::cells(unreachable);
    if !silent.is_empty() {
        let silent = silent.join(", ");
        return Err(anyhow::anyhow!("the list is incomplete: these nodes did not answer: {silent}").into());
    }
    Ok(())
}

/// Fetches a resource for display. With `--json`, prints the response unchanged instead, and returns `None`.
pub(super) fn fetch_for_display<T: DeserializeOwned>(
    args: &AdminArgs,
    path: &str,
) -> Result<Option<T>, CliError> {
    let response = AdminClient::new(args)?.get(path)?;
    if args.json { print_json(&response).map(|()| None) } else { Ok(Some(api::decode(response)?)) }
}

/// Prints `text`, or with `--json` the response.
pub(super) fn print_result(args: &AdminArgs, response: &Value, text: &str) -> Result<(), CliError> {
    table::print_line(&if args.json { response.to_string() } else { text.to_owned() });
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
        let response = json!({ "members": [{ "name": "a", "zone": null }, { "name": "b" }] });
        let mut response: NodeList = api::decode(response).expect("valid");
        let released = "NAME PHASE SESSIONS LISTEN PEER ADMIN VERSION TRANSPORT";
        assert_eq!(node_rows(&response)[0].join(" "), released);
        assert!(zone_notes(&response).is_empty());

        response.nodes[1].zone = Some("east".to_owned());
        response.zone_loss = api::decode(json!({ "why": "no", "remedy": "add one" })).expect("valid");
        let last: Vec<_> = node_rows(&response).into_iter().map(|row| row[8].clone()).collect();
        assert_eq!(last, ["ZONE", "-", "east"]);
        assert_eq!(zone_notes(&response), ["zones: no", "zones: add one"]);
    }

    #[test]
    fn silent_node_is_shown_as_silent_in_any_phase() {
        let shown = |parked, silent| {
            display_phase(&ListedNode { phase: "active".to_owned(), parked, silent, ..ListedNode::default() })
                .to_owned()
        };
        assert_eq!(
            [shown(false, false), shown(true, false), shown(true, true)],
            ["active", "parked", "silent"]
        );
    }
}
