//! `/v1/drain`: drains this node, and shows what the drain waits for.

use super::Admin;
use super::query::has_flag;
use super::respond::{error_response, json_response, ok_response};
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use ringway_gateway::front::drain_signal::DrainOutcome;
use ringway_http::request::IncomingBody;
use ringway_http::response::Response;
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

/// Deadline if the request specifies none, unless `drain_timeout` is longer.
const DRAIN_S_DEFAULT: u64 = 60;
const DRAIN_S_MAX: u64 = 24 * 3_600;
const DRAIN_BODY_LEN_MAX: usize = 1_024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DrainRequest {
    deadline_s: Option<u64>,
}

fn default_deadline_s(admin: &Admin) -> u64 {
    DRAIN_S_DEFAULT.max(admin.drain_signal.timeout().as_secs_f64().ceil() as u64)
}

pub(super) fn status(admin: &Admin) -> Response {
    let status = json!({
        "draining": admin.drain_signal.has_begun(),
        "default_deadline_s": default_deadline_s(admin),
        "waits_for": admin.drain_signal.backlog(),
    });
    ok_response(&status)
}

/// Starts the drain, after which the process exits. With `wait=1` in the query, responds with the drain's outcome.
pub(super) async fn drain(admin: &Admin, query: &str, body: IncomingBody) -> Response {
    let Ok(body) = Limited::new(body, DRAIN_BODY_LEN_MAX).collect().await else {
        return error_response(StatusCode::BAD_REQUEST, "expected a short JSON object: {\"deadline_s\": 60}");
    };
    let body = body.to_bytes();
    let request = if body.is_empty() {
        Ok(DrainRequest { deadline_s: None })
    } else {
        serde_json::from_slice::<DrainRequest>(&body)
    };
    match request.map(|request| request.deadline_s.unwrap_or_else(|| default_deadline_s(admin))) {
        Ok(deadline_s) if deadline_s <= DRAIN_S_MAX => {
            // A request during a drain has no effect.
            let _ = admin.drain_tx.try_send(Duration::from_secs(deadline_s));
            if has_flag(query, "wait") {
                let DrainOutcome { lost, kept, is_standalone, has_cut_work } =
                    admin.drain_signal.wait_outcome().await;
                return ok_response(
                    &json!({ "draining": false, "lost": lost, "kept": kept, "standalone": is_standalone, "cut_off": has_cut_work }),
                );
            }
            json_response(StatusCode::ACCEPTED, &json!({ "draining": true, "deadline_s": deadline_s }))
        }
        Ok(_) => error_response(StatusCode::BAD_REQUEST, "deadline_s must be at most 86400 (a day)"),
        Err(error) => {
            error_response(StatusCode::BAD_REQUEST, &format!("expected {{\"deadline_s\": SECONDS}}: {error}"))
        }
    }
}
