//! Compares each value on the dashboard with the admin API's JSON.

use anyhow::{Context as _, bail, ensure};
use cluster_tests::real::Cluster;
use serde_json::{Map, Value, json};

/// Maps each value's name on the page to its JSON pointer in a `/v1/traffic` node.
const TRAFFIC_FIELDS: [(&str, &str); 6] = [
    ("sessions", "/sessions/live"),
    ("idle", "/sessions/idle"),
    ("streams", "/streams"),
    ("children", "/children"),
    ("requests", "/requests"),
    ("leased", "/leased"),
];
const MEMBER_FIELDS: [&str; 5] = ["phase", "zone", "listen", "admin", "version"];
const SESSION_FIELDS: [&str; 12] = [
    "id", "caller", "owner", "state", "epoch", "age_s", "idle_s", "streams", "route", "replica", "client",
    "protocol",
];
/// Ages keep growing, so they can only be compared with the response that the page rendered.
const AGES: [&str; 2] = ["age_s", "idle_s"];
const FORWARD_FIELDS: [&str; 4] = ["answered", "refused", "not_here", "unsent"];
/// Values shown as plain numbers with thousands separators.
const PLAIN: [&str; 8] =
    ["sessions", "idle", "streams", "children", "requests", "epoch", "answered", "active"];

/// Fetches the admin API responses that the dashboard renders.
pub(super) async fn api_data(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    Ok(json!({
        "members": cluster.admin_json(name, "/v1/members").await?,
        "ring": cluster.admin_json(name, "/v1/ring?arcs=1").await?,
        "traffic": cluster.admin_json(name, "/v1/traffic").await?,
        "upstreams": cluster.admin_json(name, "/v1/upstreams").await?,
        "sessions": cluster.admin_json(name, "/v1/sessions?scope=cluster&group=1&limit=25").await?,
        "lookup": null,
    }))
}

/// Checks the page against the responses that it last received. Returns the number of values compared.
pub(super) fn check_rendered(page: &Value) -> anyhow::Result<usize> {
    check_all(page, &page["last"], true)
}

/// Checks the page against separately fetched responses, ignoring ages.
pub(super) fn check_current(page: &Value, api_data: &Value) -> anyhow::Result<usize> {
    check_all(page, api_data, false)
}

fn check_all(page: &Value, api_data: &Value, with_ages: bool) -> anyhow::Result<usize> {
    let mut compared = check_nodes(page, api_data)?;
    compared += check_totals(page, api_data)?;
    compared += check_forwards(page, api_data)?;
    compared += check_upstreams(page, api_data)?;
    compared += check_sessions(page, api_data, with_ages)?;
    compared += check_service(page)?;
    compared += check_lookup(page, api_data)?;
    ensure!(page["others"] == 0, "{} figures are on the page that nobody compares", page["others"]);
    let mut drawn: Vec<&str> = list(&page["arcs"]).iter().filter_map(Value::as_str).collect();
    drawn.sort_unstable();
    let ring = index_by(&api_data["ring"]["nodes"], "name")?;
    ensure!(drawn == ring.keys().collect::<Vec<_>>(), "the ring shows {drawn:?}, the JSON {:?}", ring.keys());
    Ok(compared)
}

fn check_nodes(page: &Value, api_data: &Value) -> anyhow::Result<usize> {
    let expected = index_by(&api_data["members"]["members"], "name")?;
    let traffic = index_by(&api_data["traffic"]["nodes"], "name")?;
    let ring = index_by(&api_data["ring"]["nodes"], "name")?;
    let shown = page["members"].as_object().context("no members on the page")?;
    ensure!(shown.len() == expected.len(), "nodes {:?}, the JSON has {:?}", shown.keys(), expected.keys());
    let mut compared = 0;
    for (name, listed_node) in &expected {
        let row = shown.get(name).with_context(|| format!("{name} is not on the page"))?;
        let condition = ["left", "silent", "parked"].into_iter().find(|key| listed_node[key] == true);
        let phase = condition.or(listed_node["phase"].as_str()).context("no phase")?;
        let text = row["phase"]["text"].as_str().unwrap_or_default();
        ensure!(text.contains(phase), "{name} reads {text:?}, but is {phase}");
        // A dead node's counts may be stale.
        let counted = traffic.get(name).filter(|_| listed_node["phase"] != "dead").unwrap_or(&Value::Null);
        let node_fields = MEMBER_FIELDS.map(|key| (key, &listed_node[key]));
        let traffic_fields =
            TRAFFIC_FIELDS.map(|(key, path)| (key, counted.pointer(path).unwrap_or(&Value::Null)));
        let share = ("share", ring.get(name).map_or(&Value::Null, |node| &node["share"]));
        let all: Vec<_> = node_fields.into_iter().chain(traffic_fields).chain([share]).collect();
        compared += check_row(name, row, &all)?;
    }
    Ok(compared)
}

fn check_totals(page: &Value, api_data: &Value) -> anyhow::Result<usize> {
    let shown = page["totals"].as_object().context("no totals on the page")?;
    let is_active = |member: &&Value| {
        member["phase"] == "active" && member["parked"] == false && member["silent"] == false
    };
    let active = list(&api_data["members"]["members"]).iter().filter(is_active).count();
    // A page that just opened has no totals yet, so return an error and let the caller retry.
    let total = |name: &str| shown.get(name).with_context(|| format!("no total of {name} on the page"));
    check_value("nodes", "active", total("active")?, &json!(active))?;
    for (name, path) in &TRAFFIC_FIELDS[..5] {
        let sum: u64 = list(&api_data["traffic"]["nodes"])
            .iter()
            .filter_map(|node| node.pointer(path).and_then(Value::as_u64))
            .sum();
        let known = if api_data["traffic"].is_null() { Value::Null } else { json!(sum) };
        check_value("all nodes", name, total(name)?, &known)?;
    }
    ensure!(shown.len() == 6, "totals that nobody compares: {:?}", shown.keys());
    Ok(shown.len())
}

fn check_forwards(page: &Value, api_data: &Value) -> anyhow::Result<usize> {
    let mut shown = list(&page["forwards"]).to_vec();
    let mut compared = 0;
    for node in list(&api_data["traffic"]["nodes"]) {
        for forward in list(&node["forwards"]) {
            let at =
                shown.iter().position(|cell| cell["from"] == node["name"] && cell["to"] == forward["to"]);
            let cell =
                shown.swap_remove(at.with_context(|| format!("no cell for {} to {forward}", node["name"]))?);
            let what = format!("{} to {}", node["name"], forward["to"]);
            for key in FORWARD_FIELDS {
                check_value(&what, key, &cell[key], &forward[key])?;
                compared += 1;
            }
        }
    }
    // The remaining cells are node pairs without data, such as a node and itself.
    for cell in shown {
        let has_no_forwards = FORWARD_FIELDS.iter().all(|key| cell[*key]["value"].is_null());
        ensure!(has_no_forwards, "the JSON says nothing of {cell}");
    }
    Ok(compared)
}

fn check_upstreams(page: &Value, api_data: &Value) -> anyhow::Result<usize> {
    let shown = list(&page["upstreams"]);
    let expected = list(&api_data["upstreams"]["upstreams"]);
    ensure!(shown.len() == expected.len(), "{} upstreams, the JSON has {}", shown.len(), expected.len());
    let mut compared = 0;
    for (row, upstream) in shown.iter().zip(expected) {
        let what = upstream["upstream"].as_str().context("an upstream without a name")?;
        let error = ("error", &upstream["last_error"]["what"]);
        let others =
            ["route", "upstream", "address", "state", "sessions", "callers"].map(|key| (key, &upstream[key]));
        compared += check_row(what, row, &[&others[..], &[error]].concat())?;
    }
    Ok(compared)
}

fn check_sessions(page: &Value, api_data: &Value, with_ages: bool) -> anyhow::Result<usize> {
    let shown = list(&page["sessions"]);
    let expected = list(&api_data["sessions"]["sessions"]);
    ensure!(shown.len() == expected.len(), "{} sessions, the JSON has {}", shown.len(), expected.len());
    let mut compared = 0;
    for (row, session) in shown.iter().zip(expected) {
        let what = session["id"].as_str().context("a session without an id")?;
        let saved = (
            "saved",
            if session["caller_state"].is_null() {
                &session["saved"]["bytes"]
            } else {
                &session["caller_state"]
            },
        );
        if with_ages {
            let all = SESSION_FIELDS.iter().map(|key| (*key, &session[*key])).chain([saved]);
            compared += check_row(what, row, &all.collect::<Vec<_>>())?;
        } else {
            for key in SESSION_FIELDS.iter().filter(|key| !AGES.contains(key)) {
                check_value(what, key, &row[*key], &session[*key])?;
                compared += 1;
            }
        }
    }
    Ok(compared)
}

/// Rates and ages change with time, so these tables are only compared with the responses that the page rendered.
fn check_service(page: &Value) -> anyhow::Result<usize> {
    let mut compared = 0;
    let last = &page["last"];
    let node_keys = [
        "name",
        "memory_used_bytes",
        "memory_limit_bytes",
        "servers",
        "servers_memory_bytes",
        "servers_cpu_cores",
    ];
    let server_keys = ["pid", "route", "node", "memory_bytes", "cpu_cores", "disk_bytes"];
    for (table, items, keys) in [
        ("routes", &last["routes"]["routes"], ["path", "calls", "errors", "refused", "p50_ms", "p99_ms"]),
        ("states", &last["states"]["states"], ["id", "route", "session", "bytes", "saved_s_ago", "owner"]),
        ("memory", &last["servers"]["nodes"], node_keys),
        ("servers", &last["servers"]["servers"], server_keys),
    ] {
        let (shown, expected) = (list(&page[table]), list(items));
        ensure!(shown.len() == expected.len(), "{} {table}, the JSON has {}", shown.len(), expected.len());
        for item in expected {
            let row =
                shown.iter().find(|row| check_value(table, keys[0], &row[keys[0]], &item[keys[0]]).is_ok());
            let row = row.with_context(|| format!("no row for {item}"))?;
            for key in keys {
                check_value(table, key, &row[key], item.get(key).unwrap_or(&item["last_minute"][key]))?;
                compared += 1;
            }
        }
    }
    let (shown, groups) = (list(&page["calls"]), list(&last["calls"]["groups"]));
    ensure!(shown.len() == groups.len(), "{} groups of calls, the JSON has {}", shown.len(), groups.len());
    for (row, group) in shown.iter().zip(groups) {
        compared +=
            check_row("calls", row, &["calls", "errors", "p50_ms", "p99_ms"].map(|key| (key, &group[key])))?;
    }
    Ok(compared)
}

fn check_lookup(page: &Value, api_data: &Value) -> anyhow::Result<usize> {
    let Some(found) = api_data["lookup"].as_object() else { return Ok(0) };
    let successors: Vec<&str> = list(&found["successors"])
        .iter()
        .filter(|node| **node != found["owner"])
        .filter_map(Value::as_str)
        .collect();
    let successors = if successors.is_empty() { Value::Null } else { successors.join(" ").into() };
    let keys = ["state", "route", "replica", "owner", "home", "epoch", "position"];
    let mut expected: Vec<_> =
        keys.iter().map(|key| (*key, found.get(*key).unwrap_or(&Value::Null))).collect();
    expected.push(("successors", &successors));
    check_row("what was looked up", &page["found"], &expected)
}

/// Checks that `row` has exactly the `expected` values.
fn check_row(what: &str, row: &Value, expected: &[(&str, &Value)]) -> anyhow::Result<usize> {
    let shown = row.as_object().with_context(|| format!("{what}: no row"))?;
    for (key, value) in expected {
        let figure = shown.get(*key).with_context(|| format!("{what}: {key} is not on the page"))?;
        check_value(what, key, figure, value)?;
    }
    ensure!(shown.len() == expected.len(), "{what}: figures that nobody compares among {:?}", shown.keys());
    Ok(expected.len())
}

/// Checks both the machine-readable value and the displayed text of a figure.
fn check_value(what: &str, key: &str, figure: &Value, expected: &Value) -> anyhow::Result<()> {
    let shown = figure["value"].as_str();
    let text = figure["text"].as_str().unwrap_or_default();
    let is_same = match expected {
        Value::Null => shown.is_none(),
        Value::Bool(is) => shown == Some(if *is { "true" } else { "false" }),
        Value::Number(number) => {
            let shown: Option<f64> = shown.and_then(|shown| shown.parse().ok());
            // serde_json may parse a float one ULP off, whereas the browser parses it exactly.
            let is_near = |(shown, number): (f64, f64)| (shown - number).abs() <= f64::EPSILON * number.abs();
            shown.zip(number.as_f64()).is_some_and(is_near)
        }
        Value::String(string) => shown == Some(string),
        Value::Array(_) | Value::Object(_) => bail!("{what}: {key} is no figure: {expected}"),
    };
    ensure!(is_same, "{what}: {key} is {figure} on the page, {expected} in the JSON");
    let read = text.replace(',', "");
    let is_read = match expected {
        Value::Number(number) if PLAIN.contains(&key) => read == number.to_string(),
        Value::String(string) => {
            text.contains(string.as_str()) || matches!(key, "successors" | "phase" | "caller" | "saved")
        }
        Value::Number(number) if key == "share" => {
            let percent = number.as_f64().unwrap_or_default() * 100.0;
            let read: f64 = read.trim_end_matches(" %").parse().unwrap_or(f64::NAN);
            (read - percent).abs() < 0.051
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => true,
    };
    ensure!(is_read, "{what}: {key} reads {text:?}, but is {expected}");
    Ok(())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Indexes an array of objects by the field `key`.
fn index_by(value: &Value, key: &str) -> anyhow::Result<Map<String, Value>> {
    let named = |row: &Value| Some((row[key].as_str()?.to_owned(), row.clone()));
    list(value).iter().map(|row| named(row).with_context(|| format!("no {key}: {row}"))).collect()
}
