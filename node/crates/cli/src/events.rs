//! `ringway events`: prints recent events and follows new ones until Ctrl-C, or prints the history of one session.

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::query::encode_segment;
use super::runtime::{CliError, build_runtime};
use super::table::{self, colourize, format_cell};
use crate::timers::EVENTS_SILENCE_MAX;
use anyhow::bail;
use bytes::BytesMut;
use http_body_util::BodyExt;
use ringway_mcp as mcp;
use serde_json::Value;

/// Size limit of an event. A typical one has about 300 bytes.
const EVENT_LEN_MAX: usize = 64 * 1024;

pub(super) fn run(args: &AdminArgs) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    Ok(build_runtime()?.block_on(async {
        tokio::select! {
            result = follow(&admin, args.json) => result,
            interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
        }
    })?)
}

/// Prints the nodes' log lines about a session, and its current state.
pub(super) fn print_history(args: &AdminArgs, id: &str) -> Result<(), CliError> {
    let response = AdminClient::new(args)?.get(&format!("/v1/sessions/{}", encode_segment(id)))?;
    let colours = table::is_coloured();
    for event in response["events"].as_array().into_iter().flatten() {
        let text = if args.json { event.to_string() } else { format_log_line(event, colours) };
        if !table::print_line(&text) {
            return Ok(()); // stdout was closed
        }
    }
    let silent = table::cells(&response["unreachable"]);
    if !silent.is_empty() {
        ringway_log::print_stderr(&format!("no answer from {}", silent.join(", ")));
    }
    if !args.json {
        table::print_line(&format_cell(&response["why"]));
    }
    Ok(())
}

async fn follow(admin: &AdminClient, json: bool) -> anyhow::Result<()> {
    let mut body = admin.stream("/v1/events").await?;
    let colours = table::is_coloured();
    let mut buffer = BytesMut::new();
    loop {
        let frame = match tokio::time::timeout(EVENTS_SILENCE_MAX, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(_)) | None) => {
                bail!("{} stopped sending events: the node has ended", admin.redacted_url())
            }
            Err(_) => {
                bail!("{} stopped sending events: silent for {EVENTS_SILENCE_MAX:?}", admin.redacted_url())
            }
        };
        buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        while let Some(end) = buffer.windows(2).position(|pair| pair == b"\n\n") {
            let event = buffer.split_to(end + 2);
            for event in mcp::split_events(&event) {
                let Ok(value) = serde_json::from_slice::<Value>(&event.data) else { continue };
                let text = if json { value.to_string() } else { format_event(&value, colours) };
                if !table::print_line(&text) {
                    return Ok(()); // stdout was closed
                }
            }
        }
        if buffer.len() > EVENT_LEN_MAX {
            bail!("{} sent an event longer than {EVENT_LEN_MAX} bytes", admin.redacted_url());
        }
    }
}

/// Formats an event as one line: time, node, kind and the other fields.
fn format_event(event: &Value, colours: bool) -> String {
    let (kind, node) = (format_cell(&event["kind"]), format_cell(&event["node"]));
    let gap = 14_usize.saturating_sub(kind.chars().count());
    let kind = if colours { colourize(&kind) } else { kind };
    let time = event["at"].as_u64().map_or_else(|| "-".to_owned(), format_time);
    let fields = other_fields(event, &["id", "at", "node", "kind"]);
    format!("{time}  {node:<12}  {kind}{:gap$}  {fields}", "").trim_end().to_owned()
}

/// Formats a node's log line like an event.
fn format_log_line(event: &Value, colours: bool) -> String {
    let [node, level, message] = ["node", "level", "msg"].map(|key| format_cell(&event[key]));
    let gap = 5_usize.saturating_sub(level.len());
    let level = if colours { colourize(&level) } else { level };
    let time = event["at"].as_u64().map_or_else(|| "-".to_owned(), format_time);
    let fields = other_fields(event, &["at", "node", "level", "msg"]);
    format!("{time}  {node:<12}  {level}{:gap$}  {message}  {fields}", "").trim_end().to_owned()
}

fn other_fields(event: &Value, except: &[&str]) -> String {
    let other_fields = event.as_object().into_iter().flatten();
    let other_fields = other_fields.filter(|(key, _)| !except.contains(&key.as_str()));
    let other_fields = other_fields.map(|(key, value)| match value {
        Value::Array(listed) => format!("{key}={}", table::cells(listed).join(",")),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => {
            format!("{key}={}", format_cell(value))
        }
    });
    other_fields.collect::<Vec<_>>().join(" ")
}

/// Formats milliseconds since the Unix epoch as RFC 3339 in UTC.
pub(super) fn format_time(ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(ms as i64).unwrap_or_default();
    format!("{time:.3}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn formats_event_as_one_complete_line() {
        let event = json!({
            "id": 7, "at": 784_111_777_042_u64, "node": "a", "kind": "verdict", "name": "b", "heirs": ["a", "c"],
        });
        let line = format_event(&event, false);
        assert_eq!(line, "1994-11-06T08:49:37.042Z  a             verdict         heirs=a,c name=b");
        let coloured = format_event(&event, true).replace("\u{1b}[33m", "").replace("\u{1b}[0m", "");
        assert_eq!(coloured, line);
        let event =
            json!({"at": 784_111_777_042_u64, "node": "a", "level": "info", "msg": "refused", "tool": "x"});
        let expected = "1994-11-06T08:49:37.042Z  a             info   refused  tool=x";
        assert_eq!(format_log_line(&event, false), expected);
        assert!(format_event(&json!({"kind": "missed", "missed": 3}), false).ends_with("missed=3"));
    }
}
