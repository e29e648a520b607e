//! Classifies the HTTP response to a call.

use std::io;

use serde_json::Value;

use super::ledger::{CallKind, Outcome};
use crate::real::Refusal;
use crate::real::http::HttpResponse;

/// Ringway's error code for requests that were not served (docs/clients.md#error--31001).
const NOT_SERVED: i64 = -31001;

/// The outcome of the call with the JSON-RPC id `id`.
pub(super) fn outcome(kind: CallKind, id: u64, response: &HttpResponse) -> Outcome {
    match response.status {
        200 => {}
        404 => return Outcome::NotFound,
        502 => return Outcome::BadGateway,
        status => return Outcome::Unexpected(format!("HTTP {status}")),
    }
    let Ok(reply) = response.reply() else {
        return Outcome::Unexpected("200 without a reply".to_owned());
    };
    if reply["id"] != id {
        return Outcome::Unexpected("the reply to another request".to_owned());
    }
    if Refusal::of(&reply).is_some() {
        return Outcome::Refused;
    }
    let error = &reply["error"];
    if error.is_null() {
        return classify_result(kind, &reply["result"]);
    }
    if error["code"] != NOT_SERVED {
        return Outcome::Unexpected(format!("JSON-RPC error {}", error["code"]));
    }
    match (error["data"]["reason"].as_str(), error["data"]["mayHaveRun"].as_bool()) {
        (Some(reason), Some(may_have_run)) => Outcome::NotServed { reason: reason.to_owned(), may_have_run },
        _ => Outcome::Unexpected("-31001 without reason and mayHaveRun".to_owned()),
    }
}

fn classify_result(kind: CallKind, result: &Value) -> Outcome {
    let text = result["content"][0]["text"].as_str();
    let outcome = match kind {
        CallKind::Count => text.and_then(|text| text.parse().ok()).map(Outcome::Counted),
        CallKind::WhoAmI => text.map(|text| Outcome::Named(text.to_owned())),
        CallKind::Read => result.is_object().then_some(Outcome::Read),
    };
    outcome.unwrap_or_else(|| Outcome::Unexpected("a result of another kind".to_owned()))
}

/// Whether the connection was refused, so that nothing of the request was sent.
pub(super) fn is_refused(error: &anyhow::Error) -> bool {
    let mut io_errors = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    io_errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderMap;
    use serde_json::json;

    use super::*;

    fn answer(status: u16, body: &Value) -> HttpResponse {
        HttpResponse { status, headers: HeaderMap::new(), body: body.to_string().into() }
    }

    fn text_response(text: &str) -> HttpResponse {
        answer(200, &json!({"id": 7, "result": {"content": [{"type": "text", "text": text}]}}))
    }

    fn counted(answer: &HttpResponse) -> Outcome {
        outcome(CallKind::Count, 7, answer)
    }

    fn unexpected(what: &str) -> Outcome {
        Outcome::Unexpected(what.to_owned())
    }

    #[test]
    fn parses_result_according_to_call_kind() {
        assert_eq!(counted(&text_response("12")), Outcome::Counted(12));
        assert_eq!(outcome(CallKind::WhoAmI, 7, &text_response("9:1")), Outcome::Named("9:1".to_owned()));
        assert_eq!(outcome(CallKind::Read, 7, &answer(200, &json!({"id": 7, "result": {}}))), Outcome::Read);
        assert_eq!(counted(&text_response("twelve")), unexpected("a result of another kind"));
        let mismatched = outcome(CallKind::Count, 8, &text_response("12"));
        assert_eq!(mismatched, unexpected("the reply to another request"));
    }

    #[test]
    fn error_31001_without_required_fields_is_unexpected() {
        let error = |error: Value| answer(200, &json!({"id": 7, "error": error}));
        let documented = error(json!({"code": -31001, "data": {"reason": "owner_lost", "mayHaveRun": true}}));
        let read = Outcome::NotServed { reason: "owner_lost".to_owned(), may_have_run: true };
        assert_eq!(counted(&documented), read);
        let incomplete = error(json!({"code": -31001, "data": {"reason": "owner_lost"}}));
        assert_eq!(counted(&incomplete), unexpected("-31001 without reason and mayHaveRun"));
        assert_eq!(counted(&error(json!({"code": -32603}))), unexpected("JSON-RPC error -32603"));
        assert_eq!(counted(&answer(404, &Value::Null)), Outcome::NotFound);
        assert_eq!(counted(&answer(502, &Value::Null)), Outcome::BadGateway);
        assert_eq!(counted(&answer(500, &Value::Null)), unexpected("HTTP 500"));
    }
}
