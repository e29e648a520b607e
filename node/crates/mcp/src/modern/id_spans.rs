//! Finds and replaces task ids and request states in messages of 2026-07-28 (SEP-2663, SEP-2322).

use crate::limits::LIST_LEN_MAX;
use crate::object::{BoundedVec, Object, parse_object, range_of};
use crate::work::may_have_task_id_or_request_state;
use proto::id::WrapKind;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::ops::Range;

/// A task id or request state within a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdSpan {
    pub kind: WrapKind,
    /// The byte range, including the quotes.
    pub range: Range<usize>,
    pub text: String,
}

/// The kinds of ids that the response to a request may contain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpectedIds {
    /// Neither a task nor a state.
    #[default]
    Nothing,
    /// A new task, or the state of a request that needs more input.
    NewTaskOrState,
    /// The id of the requested task, whatever the result's type.
    RequestedTask,
}

/// The ids in a request that only one replica knows.
#[derive(Debug, Default)]
pub struct RequestIds {
    pub expected: ExpectedIds,
    /// Sorted by position in the body.
    pub spans: Vec<IdSpan>,
}

impl RequestIds {
    /// Finds the ids in `body`. The result is empty if the body is not a request.
    pub fn read(body: &[u8]) -> Self {
        let Ok(TaskRequest { method, params }) = parse_object(body) else { return Self::default() };
        let Object(params) = params.unwrap_or_default();
        let (expected, found) = match &*method {
            "tasks/get" | "tasks/update" | "tasks/cancel" => {
                (ExpectedIds::RequestedTask, vec![(WrapKind::Task, params.task_id)])
            }
            "subscriptions/listen" => (ExpectedIds::RequestedTask, filter_task_ids(params.notifications)),
            "tools/call" | "prompts/get" | "resources/read" => {
                (ExpectedIds::NewTaskOrState, vec![(WrapKind::State, params.request_state)])
            }
            _ => (ExpectedIds::Nothing, Vec::new()),
        };
        Self { expected, spans: value_spans(found, body) }
    }
}

#[derive(Deserialize)]
struct TaskRequest<'a> {
    #[serde(borrow)]
    method: Cow<'a, str>,
    #[serde(borrow)]
    params: Option<Object<TaskParams<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TaskParams<'a> {
    #[serde(borrow)]
    task_id: Option<&'a RawValue>,
    #[serde(borrow)]
    request_state: Option<&'a RawValue>,
    #[serde(borrow)]
    notifications: Option<Object<TaskFilter<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TaskFilter<'a> {
    #[serde(borrow)]
    task_ids: Option<BoundedVec<&'a RawValue, LIST_LEN_MAX>>,
}

fn filter_task_ids(filter: Option<Object<TaskFilter<'_>>>) -> Vec<(WrapKind, Option<&RawValue>)> {
    let ids = filter.and_then(|Object(filter)| filter.task_ids?.0).unwrap_or_default();
    ids.into_iter().map(|id| (WrapKind::Task, Some(id))).collect()
}

#[derive(Deserialize)]
struct TaskMessage<'a> {
    #[serde(borrow)]
    method: Option<Cow<'a, str>>,
    #[serde(borrow)]
    params: Option<Object<TaskParams<'a>>>,
    #[serde(borrow)]
    result: Option<Object<TaskResultFields<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TaskResultFields<'a> {
    #[serde(borrow)]
    result_type: Option<Cow<'a, str>>,
    #[serde(borrow)]
    task_id: Option<&'a RawValue>,
    #[serde(borrow)]
    request_state: Option<&'a RawValue>,
}

/// Replaces every task id and state in a server's message with the result of `new_id`. Returns `None` if nothing
/// changes.
pub fn with_rewritten_ids(
    json: &[u8],
    expected_ids: ExpectedIds,
    new_id: impl Fn(WrapKind, &str) -> Option<String>,
) -> Option<Vec<u8>> {
    if !may_have_task_id_or_request_state(json) {
        return None;
    }
    let message: TaskMessage<'_> = parse_object(json).ok()?;
    let Object(params) = message.params.unwrap_or_default();
    let found = match (message.method.as_deref(), message.result) {
        (Some("notifications/tasks"), _) => vec![(WrapKind::Task, params.task_id)],
        (Some("notifications/subscriptions/acknowledged"), _) => filter_task_ids(params.notifications),
        (None, Some(Object(TaskResultFields { result_type, task_id, request_state }))) => {
            match result_type.as_deref() {
                Some("task") => vec![(WrapKind::Task, task_id)],
                Some("input_required") => vec![(WrapKind::State, request_state)],
                _ if expected_ids == ExpectedIds::RequestedTask => vec![(WrapKind::Task, task_id)],
                _ => return None,
            }
        }
        _ => return None,
    };

    let replacements = value_spans(found, json).into_iter();
    let replacements = replacements.filter_map(|span| Some((span.range, new_id(span.kind, &span.text)?)));
    splice(json, replacements)
}

/// Replaces each range with a JSON string. The ranges must be sorted. Returns `None` if there are none.
pub fn splice(text: &[u8], replacements: impl Iterator<Item = (Range<usize>, String)>) -> Option<Vec<u8>> {
    let mut spliced = Vec::new();
    let mut copied_len = 0;
    for (range, string) in replacements {
        spliced.extend_from_slice(&text[copied_len..range.start]);
        serde_json::to_writer(&mut spliced, &string).expect("serializing a string to memory can't fail");
        copied_len = range.end;
    }

    if copied_len == 0 {
        return None;
    }
    spliced.extend_from_slice(&text[copied_len..]);
    Some(spliced)
}

/// Returns the spans of those values that are strings. The values must borrow from `text`.
fn value_spans(found: Vec<(WrapKind, Option<&RawValue>)>, text: &[u8]) -> Vec<IdSpan> {
    let to_span = |kind, value: &RawValue| {
        let range = range_of(value.get(), text);
        Some(IdSpan { kind, range, text: serde_json::from_str(value.get()).ok()? })
    };
    found.into_iter().filter_map(|(kind, value)| to_span(kind, value?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans_in(body: &str) -> Vec<(WrapKind, &str, String)> {
        let spans = RequestIds::read(body.as_bytes()).spans.into_iter();
        spans.map(|span| (span.kind, &body[span.range], span.text)).collect()
    }

    #[test]
    fn finds_task_ids_and_states_in_requests() {
        for method in ["tasks/get", "tasks/update", "tasks/cancel"] {
            let body = format!(
                r#"{{"id":1,"method":"{method}","params":{{"_meta":{{"taskId":"no"}},"taskId":"t\u0031"}}}}"#
            );
            assert_eq!(spans_in(&body), [(WrapKind::Task, r#""t\u0031""#, "t1".into())]);
            assert_eq!(RequestIds::read(body.as_bytes()).expected, ExpectedIds::RequestedTask);
        }

        let body = r#"{"method":"subscriptions/listen","params":{"notifications":{"taskIds":["a", "b"]}}}"#;
        let expected = [(WrapKind::Task, r#""a""#, "a".into()), (WrapKind::Task, r#""b""#, "b".into())];
        assert_eq!(spans_in(body), expected);
        for method in ["tools/call", "prompts/get", "resources/read"] {
            let body = format!(
                r#"{{"method":"{method}","params":{{"requestState":"s","arguments":{{"requestState":"no","taskId":"no"}},"taskId":"no"}}}}"#
            );
            assert_eq!(spans_in(&body), [(WrapKind::State, r#""s""#, "s".into())]);
            assert_eq!(RequestIds::read(body.as_bytes()).expected, ExpectedIds::NewTaskOrState);
        }

        for body in [
            r#"{"method":"tools/list","params":{"requestState":"s"}}"#,
            r#"{"method":"tasks/get","params":{"taskId":7}}"#,
            r#"{"method":"tasks/get","params":["t"]}"#,
            r#"{"method":"tasks/get","params":["t",null,null]}"#,
            r#"{"method":"tasks/get","params":{"taskId":"a","taskId":"b"}}"#,
            r#"{"method":"tasks/get"}"#,
            "[]",
            "",
        ] {
            assert_eq!(spans_in(body), [], "{body}");
        }
    }

    #[test]
    fn rewrites_only_task_ids_and_states_in_responses() {
        let new_id = |kind: WrapKind, text: &str| Some(format!("<{}{text}\">", kind.prefix()));
        for (json, expected_ids, expected) in [
            (
                r#"{ "result" : {"resultType":"task", "taskId" : "7","note":"taskId"},  "id":1}"#,
                ExpectedIds::NewTaskOrState,
                Some(
                    r#"{ "result" : {"resultType":"task", "taskId" : "<rwt1.7\">","note":"taskId"},  "id":1}"#,
                ),
            ),
            (
                r#"{"id":1,"result":{"requestState":"s","resultType":"input_required","inputRequests":{"requestState":{}}}}"#,
                ExpectedIds::NewTaskOrState,
                Some(
                    r#"{"id":1,"result":{"requestState":"<rws1.s\">","resultType":"input_required","inputRequests":{"requestState":{}}}}"#,
                ),
            ),
            (
                r#"{"id":1,"result":{"resultType":"complete","taskId":"7","result":{"taskId":"no"}}}"#,
                ExpectedIds::RequestedTask,
                Some(
                    r#"{"id":1,"result":{"resultType":"complete","taskId":"<rwt1.7\">","result":{"taskId":"no"}}}"#,
                ),
            ),
            (
                r#"{"method":"notifications/tasks","params":{"taskId":"7"}}"#,
                ExpectedIds::NewTaskOrState,
                Some(r#"{"method":"notifications/tasks","params":{"taskId":"<rwt1.7\">"}}"#),
            ),
            (
                r#"{"method":"notifications/subscriptions/acknowledged","params":{"notifications":{"taskIds":["7","8"]}}}"#,
                ExpectedIds::RequestedTask,
                Some(
                    r#"{"method":"notifications/subscriptions/acknowledged","params":{"notifications":{"taskIds":["<rwt1.7\">","<rwt1.8\">"]}}}"#,
                ),
            ),
            (
                r#"{"id":1,"result":{"resultType":"complete","taskId":"7","requestState":"s"}}"#,
                ExpectedIds::NewTaskOrState,
                None,
            ),
            (
                r#"{"id":1,"result":{"resultType":"input_required","taskId":"7"}}"#,
                ExpectedIds::NewTaskOrState,
                None,
            ),
            (r#"{"id":1,"error":{"code":1,"data":{"taskId":"7"}}}"#, ExpectedIds::RequestedTask, None),
            (
                r#"{"method":"notifications/progress","params":{"taskId":"7"}}"#,
                ExpectedIds::RequestedTask,
                None,
            ),
            ("", ExpectedIds::RequestedTask, None),
        ] {
            let rewritten = with_rewritten_ids(json.as_bytes(), expected_ids, new_id);
            assert_eq!(rewritten.as_deref().map(String::from_utf8_lossy).as_deref(), expected, "{json}");
        }
    }

    #[test]
    fn ids_without_replacement_are_unchanged() {
        let json = br#"{"id":1,"result":{"resultType":"task","taskId":"7"}}"#;
        assert_eq!(with_rewritten_ids(json, ExpectedIds::NewTaskOrState, |_, _| None), None);
    }
}
