//! A span of a sampled request. It lasts until the response ends, and describes an MCP message according to the
//! OpenTelemetry semantic conventions for MCP.
//!
//! Arguments, results, resource URIs and error messages are never recorded, since they may contain secrets.

use super::otlp::SpanQueue;
use super::traceparent::{TRACEPARENT, TraceContext};
use bytes::Bytes;
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use opentelemetry::trace::{Link, SpanKind, Status};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect};
use ringway_http::headers::FieldValue;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, BodyFormat, IdHash, ResponseOutcome, Summarizer};
use std::borrow::Cow;
use std::mem;
use std::time::{Instant, SystemTime};

/// Text that a client chooses is truncated to this many characters.
const TEXT_LEN_MAX: usize = 128;
/// JSON-RPC errors that are the caller's fault, and so don't fail a server span.
const CALLER_ERROR_CODES: [i64; 5] = [-32_700, -32_600, -32_601, -32_602, -32_002];

/// A span that ends when it is dropped. Boxed, since few requests have one.
#[derive(Debug)]
pub struct Span(pub(super) Box<OpenSpan>);

#[derive(Debug)]
pub(super) struct OpenSpan {
    /// `None` if the span is discarded.
    pub(super) queue: Option<SpanQueue>,
    pub(super) context: TraceContext,
    pub(super) parent: Option<TraceContext>,
    pub(super) link: Option<TraceContext>,
    name: Cow<'static, str>,
    kind: SpanKind,
    began: Instant,
    attributes: Vec<KeyValue>,
    status: Option<StatusCode>,
    /// A failure of the transport.
    failure: Option<&'static str>,
    progress: Progress,
}

/// What is known about the request's MCP message.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Progress {
    /// The request is not a single MCP request or notification.
    NoMessage,
    /// No response is expected here, or it can't be read.
    Untracked,
    Awaiting(IdHash),
    Answered(ResponseOutcome),
}

impl Span {
    pub(super) fn new(
        queue: SpanQueue,
        context: TraceContext,
        parent: Option<TraceContext>,
        kind: SpanKind,
        name: Cow<'static, str>,
        began: Instant,
    ) -> Self {
        Self(Box::new(OpenSpan {
            queue: Some(queue),
            context,
            parent,
            link: None,
            name,
            kind,
            began,
            attributes: Vec::new(),
            status: None,
            failure: None,
            progress: Progress::NoMessage,
        }))
    }

    /// Writes this span's trace context into the headers, so that the receiver's span becomes its child.
    pub fn inject(&self, headers: &mut Headers) {
        headers.insert(TRACEPARENT, self.to_header());
    }

    /// Returns the `traceparent` value that names this span as the parent.
    pub fn to_header(&self) -> HeaderValue {
        self.0.context.to_header()
    }

    pub fn set_attribute(&mut self, key: &'static str, value: impl Into<Value>) {
        self.0.attributes.push(KeyValue::new(key, value));
    }

    /// Records a client's HTTP request, which names the span unless an MCP message does.
    pub fn set_request(&mut self, method: &Method, route: &str) {
        if self.0.progress == Progress::NoMessage {
            self.0.name = format!("{method} {route}").trim_end().to_owned().into();
        }
        self.set_attribute("http.request.method", method.to_string());
        self.set_attribute("http.route", route.to_owned());
    }

    /// Records the MCP request or notification in `body`, if there is exactly one.
    pub fn set_message(&mut self, body: &[u8], protocol_version: Option<&FieldValue>) {
        let Some(method) = string_at(body, &["method"]) else { return };
        let target_key = match method.as_str() {
            "tools/call" => {
                self.set_attribute("gen_ai.operation.name", "execute_tool");
                Some("gen_ai.tool.name")
            }
            "prompts/get" => Some("gen_ai.prompt.name"),
            _ => None,
        };
        self.0.name = method.clone().into();
        if let Some(key) = target_key
            && let Some(target) = string_at(body, &["params", "name"])
        {
            self.0.name = format!("{method} {target}").into();
            self.set_attribute(key, target);
        }

        self.set_attribute("mcp.method.name", method);
        if let Some(Ok(version)) = protocol_version.map(FieldValue::to_str) {
            self.set_attribute("mcp.protocol.version", truncated(version));
        }
        self.0.progress = Progress::Untracked;
        if let Some(id) = mcp::value_at(body, &["id"]).filter(|id| *id != "null") {
            self.0.progress = Progress::Awaiting(IdHash::from_json(id.as_bytes()));
            self.set_attribute("jsonrpc.request.id", truncated(id.trim_matches('"')));
        }
    }

    pub fn fail(&mut self, error_type: &'static str) {
        self.0.failure = Some(error_type);
    }

    /// Keeps the span open until the response's body ends or is dropped, and records the outcome.
    pub fn end_with(mut self, response: &mut Response) {
        let status = response.status();
        self.0.status = Some(status);
        self.set_attribute("http.response.status_code", i64::from(status.as_u16()));
        // After a 202, an HTTP+SSE client gets the response on its stream.
        if self.is_awaiting_response()
            && (status == StatusCode::ACCEPTED || mcp::is_compressed(response.headers()))
        {
            self.0.progress = Progress::Untracked;
        }
        let summarizer = Summarizer::new(BodyFormat::from_headers(response.headers()));
        let mut reader = ResponseReader { span: self, summarizer };
        if let BodyStream::Full(bytes) = response.body() {
            reader.read(bytes);
            return reader.finish();
        }
        let body = mem::replace(response.body_mut(), BodyStream::Full(Bytes::new()));
        *response.body_mut() = body.through(SpanStage(Some(reader)));
    }

    fn is_awaiting_response(&self) -> bool {
        matches!(self.0.progress, Progress::Awaiting(_))
    }
}

impl OpenSpan {
    /// Returns the attribute `error.type`, or `None` if the request did not fail.
    fn error_type(&self) -> Option<String> {
        let is_server = self.kind == SpanKind::Server;
        let status = self.status.unwrap_or_default();
        let status_text = || Some(status.as_str().to_owned());
        match self.progress {
            Progress::Answered(ResponseOutcome::Error(Some(code))) => {
                (!is_server || !CALLER_ERROR_CODES.contains(&code)).then(|| code.to_string())
            }
            Progress::Answered(ResponseOutcome::Error(None)) => Some("_OTHER".into()),
            Progress::Answered(ResponseOutcome::ToolError) => Some("tool_error".into()),
            Progress::Answered(_) => None,
            Progress::Awaiting(_) | Progress::Untracked if status.is_client_error() => status_text(),
            Progress::NoMessage | Progress::Untracked | Progress::Awaiting(_) if status.is_server_error() => {
                status_text()
            }
            // The client has disconnected. That is no error for a client span, since the node drops responses that it
            // doesn't need.
            Progress::Awaiting(_) if is_server => Some(self.failure.unwrap_or("cancelled").into()),
            Progress::NoMessage | Progress::Untracked | Progress::Awaiting(_) => self.failure.map(Into::into),
        }
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        let Some(queue) = self.queue.take() else { return };
        let mut attributes = mem::take(&mut self.attributes);
        if let Progress::Answered(ResponseOutcome::Error(Some(code))) = self.progress {
            attributes.push(KeyValue::new("rpc.response.status_code", code.to_string()));
        }

        let error_type = self.error_type();
        let status = if error_type.is_some() { Status::error("") } else { Status::Unset };
        attributes.extend(error_type.map(|error_type| KeyValue::new("error.type", error_type)));
        let mut links = SpanLinks::default();
        links.links.extend(self.link.map(|link| Link::with_context(link.into())));
        let end_time = SystemTime::now();
        queue.put(SpanData {
            span_context: self.context.into(),
            parent_span_id: self.parent.map_or(0, |parent| parent.span).into(),
            parent_span_is_remote: self.parent.is_some() && self.kind == SpanKind::Server,
            span_kind: self.kind.clone(),
            name: mem::take(&mut self.name),
            start_time: end_time - self.began.elapsed(),
            end_time,
            attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links,
            status,
            instrumentation_scope: InstrumentationScope::builder("ringway")
                .with_version(env!("CARGO_PKG_VERSION"))
                .build(),
        });
    }
}

/// Searches a response body for the outcome of a span's request.
struct ResponseReader {
    span: Span,
    summarizer: Summarizer,
}

impl ResponseReader {
    fn read(&mut self, chunk: &[u8]) {
        let progress = &mut self.span.0.progress;
        let Progress::Awaiting(id) = *progress else { return };
        self.summarizer.feed(chunk, |summary| {
            let Some(outcome) = summary.outcome() else { return };
            // An error without an id is about the whole request.
            let is_error = matches!(outcome, ResponseOutcome::Error(_));
            if summary.response_id().map_or(is_error, |answered| answered == id) {
                *progress = Progress::Answered(outcome);
            }
        });
    }

    fn finish(&mut self) {
        if self.span.is_awaiting_response() {
            self.span.fail("unanswered");
        }
    }
}

/// Ends the span with the body, which may be long before the body is dropped.
struct SpanStage(Option<ResponseReader>);

impl Stage for SpanStage {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, rest: &mut BodyStream) -> Result<Bytes, BodyError> {
        if let Some(reader) = &mut self.0 {
            reader.read(&chunk);
        }
        if rest.is_end_stream() {
            self.on_end();
        }
        Ok(chunk)
    }

    fn on_end(&mut self) -> Option<Bytes> {
        self.0.take()?.finish();
        None
    }

    fn on_error(&mut self) {
        if let Some(mut reader) = self.0.take() {
            reader.span.fail("response_aborted");
        }
    }
}

fn string_at(json: &[u8], path: &[&str]) -> Option<String> {
    serde_json::from_str::<String>(mcp::value_at(json, path)?).ok().as_deref().map(truncated)
}

fn truncated(text: &str) -> String {
    text.chars().take(TEXT_LEN_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use hyper::header::CONTENT_TYPE;
    use ringway_http::body::{channel_body, full};
    use ringway_http::headers::EVENT_STREAM;

    const CALL: &[u8] =
        br#"{"id":7,"method":"tools/call","params":{"name":"add","arguments":{"a":"hidden"}}}"#;

    fn call_span(queue: &SpanQueue, kind: SpanKind) -> Span {
        let mut span =
            Span::new(queue.clone(), TraceContext::begin(1, 1), None, kind, "".into(), Instant::now());
        span.set_message(CALL, None);
        span
    }

    fn attribute(span: &SpanData, key: &str) -> String {
        let found = span.attributes.iter().find(|attribute| attribute.key.as_str() == key);
        found.map(|attribute| attribute.value.to_string()).unwrap_or_default()
    }

    #[tokio::test]
    async fn streamed_call_ends_with_its_response() {
        let (queue, mut ended) = SpanQueue::new(1);
        let (events, receiver) = tokio::sync::mpsc::channel(1);
        let mut response = Response::new(channel_body(receiver));
        response.headers_mut().insert(CONTENT_TYPE, EVENT_STREAM);
        call_span(&queue, SpanKind::Server).end_with(&mut response);
        for event in [r#"{"id":8,"result":{}}"#, r#"{"id":7,"error":{"code":-32603,"message":"hidden"}}"#] {
            events.send(format!("data: {event}\n\n").into()).await.expect("it is read");
            response.body_mut().frame().await;
            assert!(ended.try_recv().is_err());
        }
        drop(events);
        assert!(response.body_mut().frame().await.is_none());
        let span = ended.try_recv().expect("it has ended");
        assert_eq!((&*span.name, &span.status), ("tools/call add", &Status::error("")));
        let keys = ["mcp.method.name", "gen_ai.tool.name", "jsonrpc.request.id", "rpc.response.status_code"];
        assert_eq!(keys.map(|key| attribute(&span, key)), ["tools/call", "add", "7", "-32603"]);
        assert!(!format!("{span:?}").contains("hidden"), "{span:?}");
    }

    #[test]
    fn error_type_follows_the_outcome() {
        let (queue, mut ended) = SpanQueue::new(2);
        for (status, body, expected) in [
            (200, r#"{"id":7,"result":{}}"#, ["", ""]),
            (200, r#"{"id":7,"result":{"isError":true}}"#, ["tool_error"; 2]),
            (200, r#"{"id":7,"error":{"code":-32602}}"#, ["", "-32602"]),
            (404, r#"{"id":null,"error":{"code":-32001}}"#, ["-32001"; 2]),
            (200, "<html>", ["unanswered"; 2]),
            (202, "", ["", ""]),
            (403, "", ["403"; 2]),
            (502, "", ["502"; 2]),
        ] {
            let error_types = [SpanKind::Server, SpanKind::Client].map(|kind| {
                let mut response = Response::new(full(body));
                *response.status_mut() = StatusCode::from_u16(status).expect("a status");
                call_span(&queue, kind).end_with(&mut response);
                attribute(&ended.try_recv().expect("a span"), "error.type")
            });
            assert_eq!(error_types, expected, "{status} {body}");
        }
        drop(call_span(&queue, SpanKind::Server));
        assert_eq!(attribute(&ended.try_recv().expect("a span"), "error.type"), "cancelled");
    }
}
