//! Lets the stages of a response share one scan, if the body is in memory and has exactly one message.

use crate::is_compressed;
use crate::summary::{BodyFormat, MessageSummary, summarize_sole_message};
use bytes::Bytes;
use ringway_http::response::Response;

/// A response's extension with the result of an earlier scan.
#[derive(Clone)]
struct Scanned {
    /// Keeps the memory allocated, so that its address shows whether a stage has replaced the body.
    body: Bytes,
    summary: MessageSummary,
}

/// Returns the summary of the response's only message, and keeps it for [`take`].
pub fn peek(response: &mut Response) -> Option<MessageSummary> {
    let summary = take(response)?;
    let body = response.body().as_full()?.clone();
    response.extensions_mut().insert(Scanned { body, summary: summary.clone() });
    Some(summary)
}

/// Returns the summary of the response's only message. Scans the body unless [`peek`] has done so.
pub fn take(response: &mut Response) -> Option<MessageSummary> {
    let scanned = response.extensions_mut().remove::<Scanned>();
    let body = response.body().as_full().filter(|_| !is_compressed(response.headers()))?;
    match scanned {
        Some(scanned) if scanned.body.as_ptr_range() == body.as_ptr_range() => Some(scanned.summary),
        Some(_) | None => summarize_sole_message(BodyFormat::from_headers(response.headers()), body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ResponseOutcome;
    use crate::modern::{ExpectedIds, with_rewritten_ids};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use ringway_http::body::full;

    #[test]
    fn replaced_body_is_scanned_again() {
        let mut response = Response::new(full(r#"{"id":1,"result":{"isError":null}}"#));
        let outcome = |summary: Option<MessageSummary>| summary.and_then(|summary| summary.outcome());
        assert_eq!(outcome(peek(&mut response)), Some(ResponseOutcome::Success));
        *response.body_mut() = full(r#"{"id":1,"result":{"isError":true}}"#);
        assert_eq!(outcome(take(&mut response)), Some(ResponseOutcome::ToolError));
    }

    fn message() -> impl Strategy<Value = String> {
        let keys = select(&["resultType", "taskId", r"t\u0061skId", "requestState", "content"][..]);
        let values = select(&["task", r"t\u0061sk", "input_required", "complete", "LONG"][..]);
        let field = (keys, values).prop_map(|(key, value)| format!(r#""{key}":"{value}""#));
        let starts =
            [r#""result""#, r#""method":null,"result""#, r#""method":"notifications/tasks","params""#];
        (select(starts.to_vec()), vec(field, 0..4)).prop_map(|(start, fields)| {
            format!("{{{start}:{{{}}}}}", fields.join(",")).replace("LONG", &"x".repeat(10_000))
        })
    }

    proptest! {
        #[test]
        fn message_with_an_id_to_rewrite_may_name_work(json in message()) {
            let summary = take(&mut Response::new(full(json.clone()))).expect("one message");
            let new_id = |_, _: &str| Some("new".to_owned());
            let rewritten = with_rewritten_ids(json.as_bytes(), ExpectedIds::RequestedTask, new_id);
            prop_assert!(rewritten.is_none() || summary.may_name_work());
        }
    }
}
