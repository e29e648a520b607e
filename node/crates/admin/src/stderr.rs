//! `GET /v1/stderr?route=PATH`: the recent stderr of a stdio route's servers on all nodes.

use super::respond::{error_response, ok_response};
use super::{Admin, callers};
use hyper::StatusCode;
use ringway_http::response::Response;
use ringway_text::{escape_unprintable, join_list};
use serde_json::{Value, json};

pub(super) async fn recent_stderr(admin: &Admin, query: &str) -> Response {
    let Some((_, path)) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "route") else {
        return error_response(StatusCode::BAD_REQUEST, "expected route=PATH");
    };
    let served = admin.backends.served_routes();
    let routes: Vec<_> = served.iter().filter(|route| route.command().is_some()).collect();
    let exact = routes.iter().find(|route| route.path == path);
    let similar = routes.iter().find(|route| route.path.trim_matches('/') == path.trim().trim_matches('/'));
    let Some(route) = exact.or(similar) else {
        let known = if routes.is_empty() {
            "none".to_owned()
        } else {
            join_list(routes.iter().map(|route| &route.path))
        };
        let message = format!("{path:?} is not a route with a command; this node has {known}");
        return error_response(StatusCode::NOT_FOUND, &message);
    };

    let (lines, unreachable) = admin.queries.query_stderr(route.id).await;
    let lines = lines.iter().map(|(node, line)| {
        let caller = line.caller.filter(|_| route.auth.is_some() && !route.has_shared_state()).map(|caller| caller.to_string());
        json!({ "at": line.at_ms, "node": node, "child": line.child, "caller": caller, "text": plain_text(&line.text) })
    });
    let mut body =
        json!({ "route": route.path, "lines": lines.collect::<Value>(), "unreachable": unreachable });
    callers::add_names(admin, &mut body["lines"]).await;
    ok_response(&body)
}

/// Removes colour codes, which many loggers write even to a pipe, and escapes other control characters.
pub(super) fn plain_text(line: &str) -> String {
    const ESCAPE: &str = "\u{1b}[";
    let mut parts = line.split(ESCAPE);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';').strip_prefix('m') {
            Some(rest) => text.push_str(rest),
            None => text.extend([ESCAPE, part]),
        }
    }
    escape_unprintable(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_removed_and_other_codes_escaped() {
        assert_eq!(plain_text("\u{1b}[1;32mINFO\u{1b}[0m 5m \u{1b}[2J"), r"INFO 5m \u{1b}[2J");
    }
}
