//! Serves a forwarded MCP call as a [kept call](crate::kept_calls). The call is cancelled if the entry node drops it. If
//! the connection breaks instead, the call continues, since the entry node or the client will ask for the response.

use super::forwarded::log_stopped;
use super::{PeerRequests, write_failure};
use crate::kept_calls::{CallStart, Head, LogReader, Recorder};
use crate::routed_request::{RoutedRequest, hop_encoding};
use crate::router::RouteError;
use bytes::Bytes;
use proto::wire::{CodecError, Reason, Refusal, StreamCode};
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, BodyStream};
use ringway_http::headers::name;
use ringway_http::join::split_small_body;
use ringway_http::response::{Response, ResponseHead};
use ringway_mcp as mcp;
use ringway_os::clock;
use ringway_peer::{FrameWriter, StreamStopReason};
use ringway_runtime::out_of_line;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;

impl PeerRequests {
    /// `copies` is the number of copies that the entry node has sent before this one.
    pub(super) async fn serve_call(
        &self,
        request: &mut RoutedRequest,
        hop: Hop,
        copies: u8,
        writer: FrameWriter,
    ) {
        let calls = self.router.kept_calls();
        let start = if request.is_unsafe_to_repeat() {
            calls.begin_once(request.uid, request.user(), copies)
        } else {
            CallStart::New(calls.begin(request.uid, request.user()))
        };
        match start {
            CallStart::New(call) => self.run_call(request, hop, call, writer).await,
            CallStart::Duplicate(reader) => out_of_line(|| self.replay(reader, writer)).await,
            CallStart::Late => writer.reset(StreamCode::Malformed),
        }
    }

    async fn run_call(&self, request: &mut RoutedRequest, hop: Hop, mut call: Recorder, writer: FrameWriter) {
        let began = clock::coarse_now();
        // A bridge's streams end with this node's session, so they are read on for an entry node that finds it taken over.
        let has_resumption =
            request.has_server_event_ids() && !self.router.kept_calls().prefers_receipt(request);
        let mut stopped = pin!(writer.stopped());
        let mut running = pin!(self.run(request, hop));
        let outcome = tokio::select! {
            // Checked first: a request cancelled before it was read must not start.
            biased;
            reason = &mut stopped => {
                drop(writer); // the entry node counts the stream as free for its next request
                return out_of_line(|| self.run_detached(running, reason, call, has_resumption)).await;
            }
            outcome = &mut running => outcome,
        };
        let response = match outcome {
            Ok(response) => response,
            Err(failure) => {
                // Comes first, since the entry node may retry at once.
                record_failure(call, &failure);
                return out_of_line(|| write_failure(writer, &failure)).await;
            }
        };
        let Ok((frame, mut body)) = self.record_head(response, &mut call, has_resumption, &writer) else {
            call.refuse(Refusal::maybe_run(Reason::AnswerLost));
            return writer.reset(StreamCode::Malformed);
        };

        let reason = tokio::select! {
            biased;
            reason = &mut stopped => reason,
            sent = send(frame, &mut body, &mut call, writer) => match sent {
                Sent::UntilBodyFailed => return call.refuse(Refusal::maybe_run(Reason::UpstreamBroke)),
                Sent::UntilEnd => stopped.await,
            },
        };

        if reason == StreamStopReason::Acknowledged {
            // The entry node may end before its client has the response.
            if clock::coarse_now().saturating_sub(began) >= mcp::QUICK_CALL_TIME.as_millis() as u64 {
                call.keep_sent();
            }
        } else if outlives_hop(reason, &mut call) {
            out_of_line(|| call.record_rest(body, None)).await;
        }
    }

    /// Continues a call whose hop has ended before the response began.
    async fn run_detached(
        &self,
        running: Pin<&mut impl Future<Output = Result<Response, RouteError>>>,
        reason: StreamStopReason,
        mut call: Recorder,
        has_resumption: bool,
    ) {
        if !outlives_hop(reason, &mut call) {
            return;
        }
        let outcome = tokio::select! {
            biased;
            outcome = running => outcome,
            () = call.abandoned() => return,
        };
        match outcome {
            Ok(response) => {
                let (mut head, body) = response.into_parts();
                hop_encoding::encode_response(&mut head);
                let upstream = self.wire_head(&head, &body).upstream;
                begin_log(&mut call, head, upstream, has_resumption);
                call.record_rest(body, None).await;
            }
            Err(failure) => record_failure(call, &failure),
        }
    }

    /// Begins the call's log. Returns the first frame, which includes a small body, and the rest of the body.
    fn record_head(
        &self,
        response: Response,
        call: &mut Recorder,
        has_resumption: bool,
        writer: &FrameWriter,
    ) -> Result<(Bytes, BodyStream), CodecError> {
        let (mut head, mut body) = response.into_parts();
        let small_body = body.as_full().filter(|body| split_small_body(body).1.is_empty()).cloned();
        if small_body.is_some() {
            head.headers.remove(name::CONTENT_LENGTH); // the entry node needs it only to size a buffer
        }
        hop_encoding::encode_response(&mut head);
        let wire_head = self.wire_head(&head, &body);
        let frame = writer.encode_with_body(&wire_head, &mut body)?;

        let upstream = wire_head.upstream;
        begin_log(call, head, upstream, has_resumption);
        if let Some(small_body) = small_body {
            call.record_sent(&Some(Ok(small_body)));
        }
        Ok((frame, body))
    }

    /// Responds to another copy of a call that this node has run or is running.
    async fn replay(&self, reader: LogReader, writer: FrameWriter) {
        let head = tokio::select! {
            biased;
            _ = writer.stopped() => return,
            head = reader.head() => head.filter(|_| reader.has(0)),
        };
        match head.unwrap_or(Err(Refusal::maybe_run(Reason::AnswerLost))) {
            Ok(head) => self.write_response(head.into_response(reader.into_body(0)), false, writer).await,
            Err(refusal) => write_failure(writer, &RouteError::Refused(refusal)).await,
        }
    }
}

fn begin_log(call: &mut Recorder, head: ResponseHead, upstream: Option<Arc<str>>, has_resumption: bool) {
    let ResponseHead { status, headers, .. } = head;
    let may_have_ids = has_resumption && mcp::is_event_stream(&headers);
    call.begin(Head { status, headers, upstream }, 0, may_have_ids);
}

fn record_failure(call: Recorder, failure: &RouteError) {
    match failure {
        // Passed on, this refusal would make the entry node send the call again.
        RouteError::Refused(refusal) if refusal.is_outcome_unknown() => {
            call.refuse(Refusal::maybe_run(Reason::AnswerLost));
        }
        RouteError::Refused(refusal) if failure.may_have_run() => call.refuse(*refusal),
        RouteError::Refused(_) | RouteError::NotHere(_) => call.forget(),
    }
}

/// Returns whether a call continues after its hop has ended. An entry node may drop a call whose client has resumed
/// at another node.
fn outlives_hop(reason: StreamStopReason, call: &mut Recorder) -> bool {
    log_stopped(reason);
    if matches!(reason, StreamStopReason::ByCode(_)) && !call.has_had_reader() {
        return false;
    }
    call.record_broken_hop();
    true
}

/// How far a response was sent.
enum Sent {
    /// Until the end of the body or of the hop.
    UntilEnd,
    /// The stream has been reset.
    UntilBodyFailed,
}

/// Sends a response to the entry node, and records its body. Cancel-safe for the log, which has all that left `body`.
async fn send(frame: Bytes, body: &mut BodyStream, call: &mut Recorder, mut writer: FrameWriter) -> Sent {
    let mut chunk = frame;
    while writer.write_chunk(chunk).await.is_ok() {
        let next = poll_fn(|cx| body.poll_chunk(cx)).await;
        call.record_sent(&next);
        match next {
            Some(Ok(next)) => chunk = next,
            Some(Err(BodyError::Withdrawn)) => {
                writer.reset(StreamCode::Withdrawn);
                return Sent::UntilBodyFailed;
            }
            Some(Err(_)) => return Sent::UntilBodyFailed,
            None => {
                writer.finish();
                break;
            }
        }
    }
    Sent::UntilEnd
}
