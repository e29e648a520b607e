//! An MCP server that counts each session's calls, behind any number of gateways that can fail.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

/// A version for whose header the server responds with 400.
pub(super) const UNSUPPORTED_VERSION: &str = "2020-01-01";

#[derive(Clone, Debug, Default)]
pub(super) struct Server {
    pub(super) sessions: Arc<Mutex<HashMap<String, u64>>>,
    /// How many of the next handshakes end with a closed connection.
    pub(super) broken_handshakes: Arc<Mutex<u32>>,
    /// The protocol version of new sessions, if it is not the client's.
    pub(super) version: Arc<Mutex<Option<&'static str>>>,
    /// Whether a 404 has an empty body.
    pub(super) is_terse: bool,
    /// Whether the server speaks only 2026-07-28, so that the node translates its sessions.
    pub(super) is_sessionless: bool,
}

/// A status that a gateway returns in place of the server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Always(u16),
    /// Only for sessions that the server does not have, as when a cookie names a dead replica.
    UnknownSessions(u16),
    /// Only for sessions that have made a call, as with a limit for each session.
    UsedSessions(u16),
    Initialize(u16),
    /// Replaces the response to a call that has run.
    AfterCall(u16),
    /// A JSON-RPC error for every message but `initialize`.
    ErrorReply(u16),
    /// Status 404 for an unknown session, to all requests with this HTTP method but `initialize`.
    Disowns(&'static str),
    /// Like [`Self::UnknownSessions`], at a server that lacks the method `ping`.
    NoPing(u16),
    /// Status 404 for calls but not for pings, as from a balancer that takes turns between two servers.
    DisownsCalls,
    /// No response to any request.
    Hangs,
}

pub(super) struct Gateway {
    pub(super) url: String,
    pub(super) fault: Arc<Mutex<Option<Fault>>>,
    task: JoinHandle<()>,
}

impl Gateway {
    pub(super) fn set(&self, fault: impl Into<Option<Fault>>) {
        *self.fault.locked() = fault.into();
    }

    pub(super) async fn stop(self) {
        self.task.abort();
        let _ = self.task.await;
    }
}

impl Server {
    pub(super) fn restart(&self) {
        self.sessions.locked().clear();
    }

    pub(super) async fn gateway(&self) -> Gateway {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/mcp", listener.local_addr().expect("it is bound"));
        let fault = Arc::<Mutex<Option<Fault>>>::default();
        let (server, current) = (self.clone(), fault.clone());
        let service = service_fn(move |request| server.clone().handle(request, *current.locked()));
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(
                    http1::Builder::new()
                        .keep_alive(false)
                        .serve_connection(TokioIo::new(stream), service.clone()),
                );
            }
        });
        Gateway { url, fault, task }
    }

    async fn handle(
        self,
        request: Request<Incoming>,
        fault: Option<Fault>,
    ) -> io::Result<Response<Full<Bytes>>> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        if let Some(Fault::Hangs) = fault {
            return std::future::pending().await;
        }
        let (head, body) = request.into_parts();
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let message: Value = serde_json::from_slice(&body).unwrap_or_default();
        if message["method"] == "notifications/initialized" && *self.broken_handshakes.locked() > 0 {
            *self.broken_handshakes.locked() -= 1;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let mut session =
            head.headers.get("mcp-session-id").and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
        let result =
            |result| (200, format!("{:#}", json!({"jsonrpc": "2.0", "id": message["id"], "result": result})));
        let mut sessions = self.sessions.locked();
        let (status, text) = match (fault, message["method"].as_str(), sessions.get_mut(&session)) {
            (Some(Fault::Always(status)), ..) | (Some(Fault::Initialize(status)), Some("initialize"), _) => {
                (status, String::new())
            }
            _ if head.method == Method::POST && head.uri.query() != Some("key=1") => (401, String::new()),
            _ if head.headers.get("mcp-protocol-version").is_some_and(|it| it == UNSUPPORTED_VERSION) => {
                (400, String::new())
            }
            (_, Some("initialize"), _) if self.is_sessionless => {
                let error = json!({"code": ringway_mcp::INVALID_PARAMS, "message": "_meta is missing"});
                (400, json!({"jsonrpc": "2.0", "id": message["id"], "error": error}).to_string())
            }
            (_, Some("server/discover"), _) if self.is_sessionless => {
                result(json!({"supportedVersions": ["2026-07-28"], "capabilities": {}}))
            }
            (_, Some("initialize"), _) => {
                session = format!("{:032}", NEXT.fetch_add(1, Ordering::Relaxed));
                sessions.insert(session.clone(), 0);
                let version = self.version.locked().unwrap_or("2025-11-25");
                result(json!({"protocolVersion": version, "capabilities": {}}))
            }
            (Some(Fault::ErrorReply(status)), ..) => {
                let error = json!({"code": -32603, "message": "not supported"});
                (status, json!({"jsonrpc": "2.0", "id": message["id"], "error": error}).to_string())
            }
            (Some(Fault::Disowns(method)), ..) if head.method == method => {
                (404, "no such session".to_owned())
            }
            (Some(Fault::UnknownSessions(status) | Fault::NoPing(status)), _, None)
            | (Some(Fault::UsedSessions(status)), _, Some(1..)) => (status, String::new()),
            (Some(Fault::NoPing(_)), Some("ping"), _) => {
                let error = json!({"code": ringway_mcp::METHOD_NOT_FOUND, "message": "not supported"});
                (422, json!({"jsonrpc": "2.0", "id": message["id"], "error": error}).to_string())
            }
            (Some(Fault::DisownsCalls), Some("tools/call"), _) => (404, "no such session".to_owned()),
            (_, _, None) => (404, if self.is_terse { "" } else { "no such session" }.to_owned()),
            (_, Some("tools/call"), Some(count)) => {
                *count += 1;
                if let Some(Fault::AfterCall(status)) = fault {
                    (status, String::new())
                } else {
                    result(json!({"count": count}))
                }
            }
            _ => {
                sessions.retain(|id, _| head.method != Method::DELETE || *id != session);
                result(json!({}))
            }
        };
        let response = Response::builder().status(status).header("mcp-session-id", session);
        Ok(response.header("content-type", "application/json").body(text.into()).expect("a valid response"))
    }
}
