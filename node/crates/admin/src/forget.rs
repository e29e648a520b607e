//! `POST /v1/forget`: declares a node permanently gone, so that the others take over its sessions.

use super::Admin;
use super::respond::{error_response, ok_response};
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use proto::id::{NodeName, Tag};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_http::request::IncomingBody;
use ringway_http::response::Response;
use serde::Deserialize;
use serde_json::json;

const BODY_LEN_MAX: usize = 1_024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ForgetRequest {
    name: String,
}

/// Rejects the request if the node still responds: it must be drained instead.
pub(super) async fn forget(admin: &Admin, body: IncomingBody) -> Response {
    let body = Limited::new(body, BODY_LEN_MAX).collect().await.map(|body| body.to_bytes());
    let request = body.ok().and_then(|body| serde_json::from_slice::<ForgetRequest>(&body).ok());
    let Some(name) = request.and_then(|request| request.name.parse::<NodeName>().ok()) else {
        return error_response(StatusCode::BAD_REQUEST, "expected the name of a node: {\"name\": \"c\"}");
    };

    let cluster = &admin.cluster;
    if name == *cluster.name() {
        return error_response(StatusCode::CONFLICT, &format!("{name} is this node, so it is not gone"));
    }

    let topology = cluster.topology();
    let info = topology.view.nodes().iter().find(|info| info.name == name);
    // A heartbeat counts even if the lifeline has just closed.
    if let Some(info) = info
        && (admin.links.peer(info.node).confirm_alive().await || cluster.is_responsive(info.node))
    {
        let message = format!("{name} still answers at {}: drain it instead", info.peer);
        return error_response(StatusCode::CONFLICT, &message);
    }
    let seat = cluster.seat_named(&name);
    let was_known = info.is_some() || seat.is_some() || admin.states.missed_nodes().contains(&name);
    let tag = seat.unwrap_or_else(|| Tag::from_name(admin.links.cluster_name().as_str(), &name));
    let last = cluster.forgotten().declare_gone(tag);
    // The operator may restart this node next. A disk that hangs must not fail the command, which has taken effect.
    let written =
        tokio::time::timeout(NODE_QUERY_TIMEOUT, cluster.forgotten().wait_until_written(last)).await;
    ok_response(&json!({ "forgotten": name, "was_known": was_known, "is_stored": written == Ok(true) }))
}
