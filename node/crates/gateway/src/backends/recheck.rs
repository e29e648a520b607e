//! Asks the HTTP servers that have failed whether they work again, so that a report need not wait for a user.

use super::{Backends, faults};
use crate::timers::DETACHED_REQUEST_TIMEOUT;
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Limited};
use hyper::Method;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use proto::wire::ReplicaState;
use ringway_config::{Route, Upstream};
use ringway_http::body::full;
use ringway_http::headers::{Headers, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Message, ResponseOutcome};
use ringway_os::clock;
use ringway_upstream::Replica;
use serde_json::json;
use tokio::time::timeout;

const RESPONSE_LEN_MAX: usize = 1 << 20;

impl Backends {
    /// Opens and ends a session at each failing replica that needs nothing of a caller.
    pub async fn recheck_replicas(&self) {
        let routes = self.served_routes();
        let len_max = self.session_len_max();
        let mut checks = Vec::new();
        for route in routes.configured() {
            if !route.speaks_mcp() || route.account().is_some() || !route.caller_values.is_empty() {
                continue;
            }
            for replica in self.backend(route).replicas.all() {
                if matches!(replica.state(clock::now()), ReplicaState::Failing | ReplicaState::Unreachable) {
                    checks.push(async move {
                        timeout(DETACHED_REQUEST_TIMEOUT, recheck(route, &replica, len_max)).await
                    });
                }
            }
        }
        join_all(checks).await;
    }
}

async fn recheck(route: &Route, replica: &Replica, len_max: usize) -> Option<()> {
    let Upstream::Http(server) = &replica.upstream else { return None };
    let http = replica.http()?;
    let target = server.url.target(&route.path, &route.path);
    let mut headers = Headers::default();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(ACCEPT, HeaderValue::from_static("application/json, text/event-stream"));
    let params = json!({ "protocolVersion": mcp::accepted_revision(b""), "capabilities": {}, "clientInfo": mcp::own_info() });
    let request = Message::request(1, mcp::Method::Initialize.name(), params.to_string()).into_bytes();

    let payload = RequestBody::Buffered(request.clone());
    let response = http.send_mcp(&target, Method::POST, headers.clone(), &payload).await.ok()?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await.ok()?.to_bytes();
    let response = Response::from_parts(head, full(body.clone()));
    replica.record_response();
    // A session that no client could get shows nothing.
    if response.headers().get(SESSION_ID).is_none_or(|id| id.as_bytes().len() <= len_max) {
        faults::record_initialize(route, replica, &request, &response, &body);
        if faults::outcome(&response, &body) == Some(ResponseOutcome::Success) {
            replica.record_open();
        }
    }

    headers.insert(SESSION_ID, response.headers().get(SESSION_ID)?.to_value());
    http.send_mcp(&target, Method::DELETE, headers, &RequestBody::Buffered(Bytes::new())).await.ok().map(drop)
}
