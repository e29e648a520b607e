//! POSTs messages to an HTTP+SSE server. Some servers respond to a POST only when the tool is done, so POSTs run
//! concurrently and without a timeout.

use super::replies::PendingPosts;
use super::{is_auth_failure, session_headers};
use crate::pipe::{ClientRequestInfo, ServerBoundMessage, undelivered_error};
use crate::timers::INITIALIZED_TIMEOUT;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Method, StatusCode};
use proto::wire::{Reason, Refusal};
use ringway_http::cookies::Cookies;
use ringway_http::headers::{ACCOUNT, Headers};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Kind, Message};
use ringway_runtime::MutexExt;
use ringway_upstream::Replica;
use serde_json::value::RawValue;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Limit on pending POSTs, as for an HTTP+SSE client, beyond which calls are rejected. Queueing them could block a
/// later message that a running tool waits for.
const CALLS_MAX: usize = 128;
/// Limit on pending POSTs, beyond which all messages wait.
const POSTS_MAX: usize = 2 * CALLS_MAX;
/// A POST's response body ("Accepted") is drained up to this size, so that the connection can be reused.
const ACCEPTED_LEN_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(super) struct SseSender {
    replica: Arc<Replica>,
    endpoint: String,
    /// The headers of the client's last request, for messages that this node originates.
    headers: Mutex<Arc<Headers>>,
    cookies: Mutex<Cookies>,
    pub(super) pending_posts: PendingPosts,
}

/// The server no longer knows the session.
struct UpstreamSessionGone;

impl SseSender {
    pub(super) fn new(replica: Arc<Replica>, endpoint: String, headers: Headers, cookies: Cookies) -> Self {
        let headers = Mutex::new(Arc::new(headers));
        Self { replica, endpoint, headers, cookies: cookies.into(), pending_posts: PendingPosts::default() }
    }

    /// Sends messages until the channel closes or the session is gone.
    pub(super) async fn post_all(
        self: Arc<Self>,
        mut messages: mpsc::Receiver<ServerBoundMessage>,
        output: &mpsc::Sender<Message>,
    ) {
        let mut posts = JoinSet::new();
        loop {
            let message = tokio::select! {
                message = messages.recv(), if posts.len() < POSTS_MAX => message,
                Some(result) = posts.join_next() => match result {
                    Ok(Err(UpstreamSessionGone)) => return,
                    Ok(Ok(())) | Err(_) => continue,
                },
            };

            let Some(message) = message else { return };
            let is_initialized = message.message.method() == mcp::Method::Initialized;
            if posts.len() >= CALLS_MAX
                && let Kind::Request { id, .. } = message.message.kind()
            {
                self.report_failure(Some(id), Refusal::not_run(Reason::Overloaded), output).await;
                continue;
            }

            let mut post = Box::pin(self.clone().post(message, output.clone()));
            if is_initialized {
                match timeout(INITIALIZED_TIMEOUT, &mut post).await {
                    Ok(Err(UpstreamSessionGone)) => return,
                    Ok(Ok(())) => continue,
                    Err(_) => {}
                }
            }
            posts.spawn(post);
        }
    }

    /// Sends one message. Calls that the server does not accept get an error response.
    async fn post(
        self: Arc<Self>,
        message: ServerBoundMessage,
        output: mpsc::Sender<Message>,
    ) -> Result<(), UpstreamSessionGone> {
        let ServerBoundMessage { message, origin } = message;
        let post = self.pending_posts.begin(&message);
        let result = self.send(message.into_bytes(), origin.as_ref()).await;
        // The answer for a refused account comes in the POST's response, since the stream is the server's.
        let stand_in = result.as_ref().ok().filter(|response| response.headers().contains_key(ACCOUNT));
        if let Some(answer) = stand_in.and_then(|response| Message::validate(response.body().as_full()?).ok())
        {
            let _ = output.send(answer).await;
        }
        self.record_health(&result);
        let (refusal, response) = match result {
            Ok(response) if response.status().is_success() => {
                self.pending_posts.end(post);
                drop(origin); // signals acceptance to the client's request
                let _ = Limited::new(response.into_body(), ACCEPTED_LEN_MAX).collect().await;
                return Ok(());
            }
            Ok(response) if response.status() == StatusCode::NOT_FOUND => return Err(UpstreamSessionGone),
            Ok(response) => {
                let status = Reason::UpstreamStatus(response.status().as_u16());
                (Refusal::maybe_run(status), Some(response))
            }
            Err(refusal) => (refusal, None),
        };

        self.report_failure(self.pending_posts.end(post).as_deref(), refusal, &output).await;
        let challenge = response.filter(|response| is_auth_failure(response.status()));
        if let Some((to, response)) = origin.and_then(|origin| origin.auth_failure).zip(challenge) {
            let _ = to.send(response); // the client may have gone
        }
        Ok(())
    }

    /// Marks the replica as faulty if it opens its event stream but does not accept messages.
    fn record_health(&self, result: &Result<Response, Refusal>) {
        match result.as_ref().map(Response::status) {
            Ok(status) if status.is_success() => self.replica.set_faulty(false),
            Ok(status) => {
                self.replica.record_error(format!("it answered a message with {status}"));
                if !status.is_client_error() {
                    self.replica.set_faulty(true);
                }
            }
            Err(Refusal::Undelivered { reason: Reason::Overloaded, .. }) => {}
            Err(_) => self.replica.set_faulty(true),
        }
    }

    async fn send(&self, json: Bytes, client: Option<&ClientRequestInfo>) -> Result<Response, Refusal> {
        let http = self.replica.http().ok_or(Refusal::not_run(Reason::UpstreamUnreachable))?;
        let base_headers = self.headers(client);
        let mut headers = base_headers.clone_to_extend();
        self.cookies.locked().add_to_request(&mut headers);
        let response =
            http.send_mcp(&self.endpoint, Method::POST, headers, &RequestBody::Buffered(json)).await?;
        // On an error, a load balancer may set the cookie of a replica that lacks the session.
        if response.status().is_success() {
            self.replica.update_cookies(&mut self.cookies.locked(), response.headers());
        }
        Ok(response)
    }

    fn headers(&self, client: Option<&ClientRequestInfo>) -> Arc<Headers> {
        let mut last = self.headers.locked();
        if let Some(client) = client {
            let mut headers = session_headers(&client.headers);
            headers.shrink_to_fit(); // a POST may last as long as its tool call
            *last = Arc::new(headers);
        }
        last.clone()
    }

    /// Emits an error response for a call, in place of the server's.
    async fn report_failure(
        &self,
        call: Option<&RawValue>,
        refusal: Refusal,
        output: &mpsc::Sender<Message>,
    ) {
        tracing::warn!(upstream = %self.replica, %refusal, "the upstream did not accept a message");
        if let Some(id) = call {
            let _ = output.send(undelivered_error(id, "did not accept the request", refusal)).await;
        }
    }
}
