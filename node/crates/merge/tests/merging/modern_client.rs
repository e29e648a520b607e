//! A client without a session.

use crate::world::{Caller, SECOND, World};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::{HeaderName, HeaderValue};
use proto::id::{Principal, RouteId};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::modern::MirroredParams;
use ringway_merge::{Client, Gateway, serve_sessionless};
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::time::timeout;

pub(crate) const CAPABILITIES: &str = "io.modelcontextprotocol/clientCapabilities";

/// An entry node.
#[derive(Default)]
pub(crate) struct Node {
    pub(crate) world: Arc<World>,
}

impl Node {
    pub(crate) fn new(world: Arc<World>) -> Self {
        Self { world }
    }

    /// Sends a request as the world's current caller. `extra` headers replace the usual ones.
    pub(crate) async fn post(
        &self,
        method: &str,
        mut params: Value,
        extra: &[(&'static str, &'static str)],
    ) -> Option<Response> {
        let Caller { key, principal, initialize } = self.world.caller.locked().clone();
        let capabilities = initialize["capabilities"].as_object().cloned().unwrap_or_default();
        params["_meta"] =
            json!({ "io.modelcontextprotocol/protocolVersion": "2026-07-28", CAPABILITIES: capabilities });
        let body =
            Bytes::from(json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params }).to_string());
        let mut headers = Headers::new();
        MirroredParams::default().write_headers(&body, &mut headers);
        for (name, value) in [("x-key", key)].iter().chain(extra) {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let route = self.world.route(RouteId::from_path("/all")).unwrap();
        let client = Client {
            gateway: self.world.clone(),
            route,
            principal: Principal([principal; 16]),
            address: None,
            session: None,
        };
        serve_sessionless(client, Arc::new(headers), &body).await
    }

    /// Returns the response, and the notifications before it.
    pub(crate) async fn request(&self, method: &str, params: Value) -> (Value, Vec<Value>) {
        let mut response = self.post(method, params, &[]).await.unwrap();
        let mut messages = Vec::new();
        while let Some(message) = next_message(&mut response).await {
            messages.push(message);
        }
        (messages.pop().unwrap_or_default(), messages)
    }
}

/// Returns `None` at the end of the response, or after ten minutes.
pub(crate) async fn next_message(response: &mut Response) -> Option<Value> {
    loop {
        let chunk =
            timeout(600 * SECOND, response.body_mut().frame()).await.ok()??.unwrap().into_data().unwrap();
        if let Some(start) = chunk.iter().position(|byte| *byte == b'{') {
            return Some(serde_json::from_slice(&chunk[start..]).unwrap());
        }
    }
}
