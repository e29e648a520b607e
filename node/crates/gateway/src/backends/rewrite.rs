//! Rewrites the messages of an upstream's response, whether that is JSON or an event stream.

use crate::body_errors::error_reason;
use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::header;
use proto::wire::Refusal;
use ringway_http::body::{full, with_prefix};
use ringway_http::budget::{BUDGET, BudgetPriority, yield_if_large};
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, EventAdapter};

/// Replaces each message for which `rewrite` returns another. A JSON response that is too large to buffer passes
/// unchanged, as does one that fails the quick test `may_change`.
pub(super) async fn rewrite_messages(
    mut response: Response,
    len_max: usize,
    may_change: impl Fn(&[u8]) -> bool,
    mut rewrite: impl FnMut(&[u8]) -> Option<Vec<u8>> + Send + Unpin + 'static,
) -> Result<Response, Refusal> {
    if mcp::is_event_stream(response.headers()) {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        return Ok(response.map(|body| body.through(EventAdapter::new(rewrite))));
    }

    let (mut head, mut body) = response.into_parts();
    let mut buffer = BytesMut::new();
    let mut permit = BUDGET.permit(BudgetPriority::Response);
    while buffer.len() <= len_max && permit.grow_to(buffer.len()).is_ok() {
        match body.frame().await {
            // The first chunk is usually the whole response, whose memory is then reused.
            Some(Ok(frame)) if buffer.is_empty() => buffer = frame.into_data().unwrap_or_default().into(),
            Some(Ok(frame)) => buffer.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Some(Err(error)) => return Err(Refusal::maybe_run(error_reason(error))),
            None => {
                let rewritten = if may_change(&buffer) {
                    yield_if_large(buffer.len()).await;
                    rewrite(&buffer)
                } else {
                    None
                };
                let Some(rewritten) = rewritten else {
                    return Ok(Response::from_parts(head, full(permit.attach(buffer.freeze()))));
                };
                if head.headers.contains_key(header::CONTENT_LENGTH) {
                    head.headers.insert(header::CONTENT_LENGTH, header::HeaderValue::from(rewritten.len()));
                }
                return Ok(Response::from_parts(head, full(permit.attach(rewritten.into()))));
            }
        }
    }
    Ok(Response::from_parts(head, with_prefix(permit.attach(buffer.freeze()), body)))
}
