//! A test client of a stream, with a scripted cluster behind it.

use crate::front::drain_signal::DrainSignal;
use crate::front::response::call_ids::{CallIds, IdMarking};
use crate::front::response::events::StreamRole;
use crate::front::response::keep_alive::StreamKind;
use crate::front::response::reattach::*;
use crate::sessions::event_ids::position_of;
use hyper::header::{self, HeaderValue};
use ringway_http::body::full;
use ringway_mcp::Calls;
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Mutex;

#[derive(Clone, Copy)]
pub(in crate::front) enum StreamEnd {
    Clean,
    BodyError(BodyError),
    /// The stream stays open.
    Open,
}

/// Returns a body that yields fixed chunks and then ends as specified.
pub(in crate::front) fn scripted_body(chunks: &[&str], end: StreamEnd) -> BodyStream {
    let mut chunks: VecDeque<_> = chunks.iter().map(|chunk| Bytes::from(chunk.to_string())).collect();
    poll_body(move |_| match (chunks.pop_front(), end) {
        (Some(chunk), _) => Poll::Ready(Some(Ok(chunk))),
        (None, StreamEnd::Clean) => Poll::Ready(None),
        (None, StreamEnd::BodyError(error)) => Poll::Ready(Some(Err(error))),
        (None, StreamEnd::Open) => Poll::Pending,
    })
}

/// Scripted results of resume attempts, in order; the last one repeats.
pub(in crate::front) struct Script {
    results: VecDeque<ScriptedResult>,
    /// The event id and time of each attempt.
    attempts: Arc<Mutex<Vec<(String, Instant)>>>,
    is_stranded: bool,
}

#[derive(Clone)]
pub(in crate::front) enum ScriptedResult {
    Stream(&'static [&'static str], StreamEnd),
    Status(u16),
    Rejection(Refusal),
    Hang,
}

impl Resumer for Script {
    async fn attempt(mut self, from: ResumePoint) -> (Self, Result<Response, RouteError>) {
        let after = match from {
            ResumePoint::After(id) => id.to_str().expect("text").to_owned(),
            ResumePoint::Resend | ResumePoint::NewStream => String::new(),
        };
        self.attempts.locked().push((after, Instant::now()));

        let results =
            if self.results.len() > 1 { self.results.pop_front() } else { self.results.front().cloned() };
        let result = match results.expect("an attempt is expected") {
            ScriptedResult::Stream(chunks, end) => {
                let mut response = Response::new(scripted_body(chunks, end));
                let kind = HeaderValue::from_static("text/event-stream");
                response.headers_mut().insert(header::CONTENT_TYPE, kind);
                Ok(response)
            }
            ScriptedResult::Status(status) => {
                let mut response = Response::new(full("no"));
                *response.status_mut() = StatusCode::from_u16(status).expect("a status");
                Ok(response)
            }
            ScriptedResult::Rejection(refusal) => Err(RouteError::Refused(refusal)),
            ScriptedResult::Hang => std::future::pending().await,
        };
        (self, result)
    }

    fn is_stranded(&self) -> bool {
        self.is_stranded
    }
}

/// A client's stream, its node's drain signal, and the log of resume attempts.
pub(in crate::front) struct Client {
    pub(in crate::front) stream: ReattachingStream<Script>,
    pub(in crate::front) drain_signal: Arc<DrainSignal>,
    pub(in crate::front) attempts: Arc<Mutex<Vec<(String, Instant)>>>,
    metrics: Arc<Metrics>,
}

impl Client {
    /// Creates a client of a standalone stream, or of the response to `calls`.
    pub(in crate::front) fn new(calls: Calls, first: BodyStream, results: &[ScriptedResult]) -> Self {
        let drain_signal = Arc::new(DrainSignal::default());
        let attempts = Arc::default();
        let metrics = Arc::new(Metrics::new());
        let (stream_kind, kind) = match &calls {
            Calls::None => {
                (StreamKind::Standalone { turn: drain_signal.next_turn() }, StreamRole::Standalone)
            }
            Calls::One(_) | Calls::Many(_) => (StreamKind::Call, StreamRole::Response),
        };

        let watch = StreamTimer::new(&drain_signal, stream_kind);
        let script = Script {
            results: results.iter().cloned().collect(),
            attempts: Arc::clone(&attempts),
            is_stranded: false,
        };
        let script = (!results.is_empty()).then_some(script);
        let stream = ReattachingStream::new(first, EventTracker::new(kind, calls), script, watch, &metrics);
        Self { stream, drain_signal, attempts, metrics }
    }

    /// Makes the stream a session's notification stream, for a client that has sent the id `presented`.
    pub(in crate::front) fn listening(mut self, presented: &'static str, accepts_priming: bool) -> Self {
        let position = HeaderValue::from_bytes(position_of(presented.as_bytes())).expect("an id");
        self.stream.events.resume_after(Some(&position));
        let notifications = NotificationStream::new(presented.as_bytes(), 7, accepts_priming);
        Self { stream: self.stream.lasting(notifications), ..self }
    }

    /// Enables event ids that name the client's call.
    pub(in crate::front) fn with_call_ids(mut self, calls: &Calls, primes: bool) -> Self {
        self.stream.events.set_call_ids(CallIds::new(calls, IdMarking { primes, wraps: true }));
        self
    }

    /// Simulates a client that resumes after the source's id `1`, using the script's first result.
    pub(in crate::front) async fn resuming(mut self) -> Self {
        let id = HeaderValue::from_static("1");
        self.stream.events.resume_after(Some(&id));
        let (script, result) =
            self.stream.resumer.take().expect("a script").attempt(ResumePoint::After(id)).await;
        self.stream.resumer = Some(script);
        Self { stream: self.stream.resumed_by_client(result), ..self }
    }

    pub(in crate::front) fn strand(&mut self) {
        self.stream.resumer.as_mut().expect("a script").is_stranded = true;
    }

    /// Starts the drain, which ends standalone streams at once.
    pub(in crate::front) fn start_drain(&self) {
        self.drain_signal.end_streams(Duration::ZERO);
    }

    /// Collects the stream until it ends or `timeout` passes. Also returns whether it was reset.
    pub(in crate::front) async fn read_for(&mut self, timeout: Duration) -> (String, bool) {
        let mut text = String::new();
        let end = Instant::now() + timeout;
        while let Ok(Some(chunk)) =
            tokio::time::timeout_at(end, poll_fn(|cx| self.stream.poll_next(cx))).await
        {
            match chunk {
                Ok(chunk) => text.push_str(&String::from_utf8_lossy(&chunk)),
                Err(_) => return (text, true),
            }
        }
        (text, false)
    }

    pub(in crate::front) fn has_ended(&self) -> bool {
        matches!(self.stream.source, StreamSource::Ended)
    }

    /// Returns the event id from which each attempt resumed.
    pub(in crate::front) fn attempts(&self) -> Vec<String> {
        let attempts = self.attempts.locked();
        attempts.iter().map(|(after, _)| after.clone()).collect()
    }

    pub(in crate::front) fn outcome_count(&self, outcome: &'static str) -> u64 {
        self.metrics.reattached.get_or_create(&OutcomeLabels { outcome }).get()
    }
}
