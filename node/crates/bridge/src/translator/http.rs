//! POSTs a translated session's requests. The session keeps to one replica, which may hold the client's work. If that
//! replica is lost, the translator ends, and the session's owner continues at another one and tells the client. Only on
//! a stateless route does the translator fail over by itself.

use super::link::{BROKEN, CallContext, INVALID, Output, UNREACHABLE};
use crate::timers::STREAM_END_TIMEOUT;
use bytes::Bytes;
use hyper::{Method, StatusCode, header};
use proto::protocol::OnLoss;
use proto::wire::{Reason, Refusal};
use ringway_config::{Route, Upstream};
use ringway_http::cookies::Cookies;
use ringway_http::headers::{Headers, JSON_OR_EVENTS, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::modern::MirroredParams;
use ringway_mcp::{
    self as mcp, EventReader, INVALID_PARAMS, INVALID_REQUEST, Json, Message, ReadEventError,
    UNSUPPORTED_VERSION,
};
use ringway_os::clock;
use ringway_runtime::{BoxFuture, MutexExt};
use ringway_upstream::Replica;
use ringway_upstream::request::{StartReason, UpstreamRequest};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// The codes with which the SDKs' servers reject a revision, along with status 400.
const REVISION_ERRORS: [i64; 3] = [UNSUPPORTED_VERSION, INVALID_REQUEST, -32000];

/// Lists the replicas to which a translator can fail over.
pub trait ReplicaSource: Send + Sync {
    /// Returns this node's replicas that are in service.
    fn own(&self) -> Vec<Arc<Replica>>;

    /// Returns other nodes' replicas, for when none of this node's is reachable.
    fn remote(&self) -> BoxFuture<'_, Vec<Arc<Replica>>>;
}

pub(super) struct HttpLink {
    route: Arc<Route>,
    target: String,
    current: Mutex<Arc<Replica>>,
    others: Box<dyn ReplicaSource>,
    cookies: Mutex<Cookies>,
    mirrored: Mutex<MirroredParams>,
    output: Output,
    /// Set once the replica is lost, or rejects 2026-07-28, as after its rollback.
    pub(super) is_outdated: AtomicBool,
}

impl HttpLink {
    pub(super) fn new(
        route: Arc<Route>,
        target: String,
        replica: Arc<Replica>,
        others: Box<dyn ReplicaSource>,
        output: Output,
    ) -> Self {
        Self {
            route,
            target,
            current: Mutex::new(replica),
            others,
            cookies: Mutex::default(),
            mirrored: Mutex::default(),
            output,
            is_outdated: AtomicBool::new(false),
        }
    }

    /// Sends a request with the client's `headers`, and returns its response. Dropping the future closes the request,
    /// which cancels it.
    pub(super) async fn request(
        &self,
        method: mcp::Method,
        mut headers: Headers,
        body: Bytes,
        context: &mut CallContext,
    ) -> Result<Bytes, Refusal> {
        headers.remove(SESSION_ID);
        headers.insert(header::ACCEPT, JSON_OR_EVENTS);
        self.mirrored.locked().write_headers(Json::valid(&body), &mut headers);
        self.cookies.locked().add_to_request(&mut headers);

        let (replica, response) = self.send(method, &headers, body, context).await?;
        let is_stand_in = !Arc::ptr_eq(context.replica.get_or_insert_with(|| replica.clone()), &replica);
        let status = response.status();
        let challenge = context.origin.take().and_then(|origin| origin.auth_failure);
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            if let Some(to) = challenge {
                let _ = to.send(response);
            }
            return Err(Refusal::not_run(Reason::UpstreamStatus(status.as_u16())));
        }
        drop(challenge); // lets the client's response begin

        let message = match self.read(response, context).await {
            Ok(message) if status.is_success() => message,
            Ok(message) if status.is_client_error() && mcp::error_code(&message).is_some() => message,
            Err(refusal) if status.is_success() => return Err(refusal),
            Ok(_) | Err(_) => return Err(Refusal::maybe_run(Reason::UpstreamStatus(status.as_u16()))),
        };
        let has_code = |codes: &[i64]| mcp::error_code(&message).is_some_and(|code| codes.contains(&code));
        if is_stand_in && has_code(&[INVALID_PARAMS]) {
            return Err(UNREACHABLE); // only the unreachable replica knows the task or request state
        }
        // These codes don't prove that the server has downgraded, so they end a session only if it will be
        // reinitialized.
        if status == StatusCode::BAD_REQUEST
            && self.route.on_loss == OnLoss::Reinitialize
            && method != mcp::Method::Listen
            && has_code(&REVISION_ERRORS)
        {
            self.is_outdated.store(true, Ordering::Relaxed);
        }
        if method == mcp::Method::ListTools {
            self.mirrored.locked().update(&message);
        }
        Ok(message)
    }

    async fn send(
        &self,
        method: mcp::Method,
        headers: &Headers,
        body: Bytes,
        context: &mut CallContext,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        // For a new session, the node itself tries the other replicas.
        let is_discovery = method == mcp::Method::Discover;
        // The replicas may share their tasks and request states.
        let fails_over = !is_discovery && (self.route.is_stateless || context.replica.is_some());
        let replicas = self.replicas(context, fails_over);
        match self.send_to_first(replicas, headers, body.clone()).await {
            Err(UNREACHABLE) if fails_over => {
                self.send_to_first(self.others.remote().await, headers, body).await
            }
            Err(UNREACHABLE) if !is_discovery && self.has_other_replica().await => {
                self.is_outdated.store(true, Ordering::Relaxed);
                // The owner repairs a session that its bridge does not know, and then sends the request again.
                if let Some(to) = context.origin.take().and_then(|origin| origin.auth_failure) {
                    let _ = to.send(mcp::empty_response(StatusCode::NOT_FOUND));
                }
                Err(UNREACHABLE)
            }
            sent => sent,
        }
    }

    async fn has_other_replica(&self) -> bool {
        let current = self.current.locked().clone();
        self.others.own().iter().any(|other| !Arc::ptr_eq(other, &current))
            || !self.others.remote().await.is_empty()
    }

    /// Returns the replicas to try, in order.
    fn replicas(&self, context: &CallContext, fails_over: bool) -> Vec<Arc<Replica>> {
        let first = context.replica.clone().unwrap_or_else(|| self.current.locked().clone());
        let mut replicas = if fails_over { self.others.own() } else { Vec::new() };
        replicas.retain(|other| !Arc::ptr_eq(other, &first) && matches!(other.upstream, Upstream::Http(_)));
        replicas.sort_by_key(|other| !other.is_healthy());
        if !first.is_abandoned() {
            let is_last = !first.keeps_users() && context.replica.is_none();
            replicas.insert(if is_last { replicas.len() } else { 0 }, first);
        }
        replicas
    }

    /// Sends a request to the first reachable replica.
    async fn send_to_first(
        &self,
        replicas: Vec<Arc<Replica>>,
        headers: &Headers,
        body: Bytes,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        let body = &RequestBody::Buffered(body);
        for replica in replicas {
            let request = UpstreamRequest {
                route: &self.route,
                method: Method::POST,
                target: &self.target,
                headers: headers.clone_to_extend(),
                body,
                is_valid_json: false,
                caller: None,
                key_derivation: None,
                state: None,
                merger: None,
                start: StartReason::Request,
                client_link: None,
                client: None,
            };
            match replica.http().ok_or(UNREACHABLE)?.send(request).await {
                Ok(response) => {
                    self.record_response(&replica, &response);
                    return Ok((replica, response));
                }
                Err(UNREACHABLE) => replica.record_unreachable(clock::now()),
                Err(refusal) => return Err(refusal),
            }
        }
        Err(UNREACHABLE)
    }

    fn record_response(&self, replica: &Arc<Replica>, response: &Response) {
        let status = response.status();
        replica.record_response();
        if status.is_success() {
            replica.set_faulty(false);
            replica.update_cookies(&mut self.cookies.locked(), response.headers());
            if self.route.is_stateless {
                self.current.locked().clone_from(replica);
            }
        } else if status.is_server_error() {
            replica.set_faulty(true);
            replica.record_error(format!("it answered a request with {status}"));
        }
    }

    /// Returns the JSON-RPC response in a body, after forwarding the notifications before it.
    async fn read(&self, response: Response, context: &mut CallContext) -> Result<Bytes, Refusal> {
        let is_event_stream = mcp::is_event_stream(response.headers());
        let body = response.into_body();
        if !is_event_stream {
            return mcp::collect_response(body).await.map(mcp::to_utf8_lossy).map_err(|_| BROKEN);
        }

        let mut events = EventReader::new(body);
        loop {
            let message = match events.next().await {
                Ok(Some(event)) => mcp::to_utf8_lossy(event.data),
                Err(ReadEventError::TooLarge) => return Err(INVALID),
                Ok(None) | Err(ReadEventError::Body(_)) => return Err(BROKEN),
            };
            let Ok(message) = Message::validate(&message) else { continue };
            if message.is_response() {
                let rest = async move { while let Ok(Some(_)) = events.next().await {} };
                ringway_runtime::spawn(tokio::time::timeout(STREAM_END_TIMEOUT, rest));
                return Ok(message.into_bytes());
            }
            self.output.forward(message, || context.acknowledged.cancel()).await;
        }
    }
}
