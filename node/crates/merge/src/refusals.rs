//! Decides when an HTTP status replaces a request's JSON-RPC error.

use crate::calls::Call;
use crate::member::Mount;
use hyper::StatusCode;
use ringway_http::response::Response;
use ringway_mcp::{Message, Method, NOT_SERVED, edit, empty_response, error_code};
use ringway_runtime::MutexExt;

impl Call {
    /// Returns the HTTP response that replaces the JSON-RPC `response`, if any does.
    pub(crate) fn refusal(&self, response: &Message) -> Option<Response> {
        if error_code(response) != Some(NOT_SERVED) {
            return None;
        }
        let method = self.request.json.method();
        if method == Method::Resume {
            // This response tells the entry node that the stream is lost, so that the entry node retries the call if
            // that is safe.
            return Some(empty_response(StatusCode::METHOD_NOT_ALLOWED));
        }

        let blamed = edit::string_at(response, &["error", "data", "member"]);
        let status = response.get(&["error", "data", "status"]);
        // If the request reached no member, the cause may be an authentication challenge that kept a member from
        // opening or listing. Otherwise only an explicit status counts.
        if status.is_none() && self.member.locked().is_some() {
            return None;
        }

        for Mount { member, .. } in self.mounts.iter() {
            if method != Method::Initialize && blamed.as_ref() != Some(&member.path) {
                continue;
            }
            // For an open member, pass on only a 401, since its last 403 may concern another tool.
            let status = status.or(member.session().map(|_| StatusCode::UNAUTHORIZED.as_u16()));
            if let Some(refusal) = member.challenge.response(&self.request.headers, status, response) {
                return Some(refusal);
            }
        }
        None
    }
}
