//! Sends a request to a member, and reads the response from a stream that may have to be resumed.

use crate::challenge::is_denial;
use crate::context::Outgoing;
use crate::member::{Member, is_lost};
use crate::reply::{Failure, Messages};
use crate::tickets;
use crate::timers::{RESUME_PAUSE_MAX, RESUME_PAUSE_MIN, SILENT_AFTER};
use hyper::header::HeaderValue;
use proto::wire::{MemberSession, Reason};
use ringway_http::response::Response;
use ringway_mcp::channel::Checkpoint;
use ringway_mcp::edit::REQUEST_TOKEN;
use ringway_mcp::{Id, Message, Method, NOT_SERVED, ResumableStream, StreamStep, error_code};
use ringway_runtime::MutexExt;
use serde_json::json;
use std::pin::pin;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// A call is given up after this many resumed streams in a row without a new event.
const EMPTY_RESUMES_MAX: usize = 60;

impl Member {
    /// Sends a request, and returns its response. If the member has lost its session, the request is resent in the
    /// member's next session.
    pub(crate) async fn request(&self, request: &Outgoing) -> Result<Message, Failure> {
        for _ in 0..2 {
            let session = self.wait_until_open().await?;
            if self.must_refuse(&request.json) {
                return Ok(Box::pin(self.refuse(&request.json)).await);
            }
            let response = self.post(Some(&session), request).await;
            if !is_lost(&session, &response) {
                if request.json.method() == Method::CallTool && response.status().is_success() {
                    self.has_tool_result.store(true, Ordering::Relaxed);
                }
                return self.read_response(Some(&session), request, response).await;
            }
            self.mark_lost(&session);
        }
        Err(Failure::not_run(Reason::UpstreamStatus(404), "the server loses its sessions"))
    }

    /// Sends the client's log level, if the member lacks it.
    pub(crate) async fn send_log_level(&self, wait: Duration) {
        if !self.lacks_log_level.swap(false, Ordering::SeqCst) {
            return;
        }
        let Some(level) = *self.context.log_level.locked() else { return };
        let headers = self.context.latest_headers();
        let request = self.context.request(Method::SetLevel, json!({ "level": level }), headers);
        if let Ok(response) = timeout(wait, self.request(&request)).await
            && !response.is_ok_and(|response| error_code(&response) != Some(NOT_SERVED))
        {
            self.lacks_log_level.store(true, Ordering::SeqCst);
        }
    }

    /// Returns the response to `request`, and passes on the messages before it. Resumes a stream that ends early.
    pub(crate) async fn read_response(
        &self,
        session: Option<&MemberSession>,
        request: &Outgoing,
        response: Response,
    ) -> Result<Message, Failure> {
        let status = response.status();
        if status.is_success() {
            let mut stream = ResumableStream::new(RESUME_PAUSE_MIN, RESUME_PAUSE_MAX);
            stream.attach(Messages::new(response));
            return self.follow(session, request, stream).await;
        }

        let body = Messages::new(response).next().await.unwrap_or_default();
        let response = Message::parse(body.clone())
            .ok()
            .filter(|response| !is_denial(status) && response.responds_to(&request.json));
        response.ok_or_else(|| Failure::from_status(status, &body))
    }

    /// Returns the response to a request that an earlier merger has sent.
    pub(crate) async fn resume(
        &self,
        session: &MemberSession,
        request: &Outgoing,
        after: HeaderValue,
    ) -> Result<Message, Failure> {
        let mut stream = ResumableStream::new(RESUME_PAUSE_MIN, RESUME_PAUSE_MAX);
        stream.last_event_id = Some(after);
        self.follow(Some(session), request, stream).await
    }

    /// Reads `stream` up to the response to `request`.
    async fn follow(
        &self,
        session: Option<&MemberSession>,
        request: &Outgoing,
        mut stream: ResumableStream<Messages>,
    ) -> Result<Message, Failure> {
        let id = Id::from_raw(request.json.id());
        let ticket_session = session.filter(|_| tickets::METHODS.contains(&request.json.method()));
        // Parsed at most once, since a request may be large and have many notifications.
        let token = LazyLock::new(|| request.json.raw(REQUEST_TOKEN).unwrap_or("null"));
        let checkpoint = |position: &Option<HeaderValue>, is_silent| {
            tickets::checkpoint(request.json.id(), &token, ticket_session?, position.as_ref()?, is_silent)
        };

        let mut resumed_after = stream.last_event_id.clone();
        let mut empty_resumes = 0;
        loop {
            let position = stream.last_event_id.clone();
            let event = if ticket_session.is_some() && position.is_some() && stream.is_attached() {
                self.next_or_checkpoint(&mut stream, || checkpoint(&position, true)).await
            } else {
                stream.next().await
            };

            match event {
                StreamStep::Message(json) => {
                    let Ok(json) = Message::parse(json) else { continue };
                    if json.responds_to(&request.json) {
                        if let Some(rest) = stream.into_source() {
                            rest.discard(&self.context);
                        }
                        return Ok(json);
                    }
                    self.send_checkpoint(checkpoint(&stream.last_event_id, false)).await;
                    self.receive(session, json).await;
                }
                // A cancelled request gets no response, and its task is about to be dropped.
                StreamStep::Ended(_) if self.cancelled.locked().contains(&id) => {
                    return std::future::pending().await;
                }
                StreamStep::Ended(error) => {
                    if let Some(failure) = error.and_then(Failure::if_final) {
                        return Err(failure);
                    }
                    empty_resumes = if position == resumed_after { empty_resumes + 1 } else { 0 };
                    if position.is_none() || empty_resumes > EMPTY_RESUMES_MAX {
                        return Err(Failure::unanswered());
                    }
                    self.send_checkpoint(checkpoint(&position, true)).await;
                    resumed_after = position;
                }
                StreamStep::Connect => {
                    let response =
                        Box::pin(self.get(session, &request.headers, position.as_ref(), true)).await;
                    if !response.status().is_success() {
                        return Err(Failure::unanswered());
                    }
                    stream.attach(Messages::new(response));
                }
            }
        }
    }

    /// Waits for the next event. Sends a checkpoint if none arrives promptly, so that the call can be resumed.
    async fn next_or_checkpoint(
        &self,
        stream: &mut ResumableStream<Messages>,
        checkpoint: impl FnOnce() -> Option<Checkpoint>,
    ) -> StreamStep {
        let mut next = pin!(stream.next());
        if let Ok(event) = timeout(SILENT_AFTER, &mut next).await {
            return event;
        }
        self.send_checkpoint(checkpoint()).await;
        next.await
    }

    async fn send_checkpoint(&self, checkpoint: Option<Checkpoint>) {
        if let Some(checkpoint) = checkpoint {
            self.context.send(checkpoint.into()).await;
        }
    }
}
