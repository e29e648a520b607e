//! Builds the admin endpoint's responses.

use super::guard::AccessDenied;
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use ringway_http::body::full;
use ringway_http::response::Response;
use serde::Serialize;
use serde_json::json;
use std::path::Path;

pub(super) fn denied_response(refused: AccessDenied, token_file: Option<&Path>) -> Response {
    match refused {
        AccessDenied::NoToken => {
            let message =
                "this node requires an admin token: Authorization: Bearer TOKEN (see admin_token_file)";
            let mut body = json!({ "error": message });
            if let Some(file) = token_file {
                body["token_file"] = file.to_string_lossy().into();
            }
            let mut response = json_response(StatusCode::UNAUTHORIZED, &body);
            let scheme = HeaderValue::from_static("Bearer realm=\"ringway admin\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
            response
        }
        AccessDenied::Forbidden(message) => error_response(StatusCode::FORBIDDEN, message),
    }
}

pub(super) fn ok_response(value: &impl Serialize) -> Response {
    json_response(StatusCode::OK, value)
}

pub(super) fn json_response(status: StatusCode, value: &impl Serialize) -> Response {
    let mut json = serde_json::to_vec(value).expect("the keys of a response are strings");
    json.push(b'\n');
    text_response(status, "application/json", json)
}

pub(super) fn error_response(status: StatusCode, message: &str) -> Response {
    json_response(status, &json!({ "error": message }))
}

pub(super) fn text_response(
    status: StatusCode,
    media_type: &'static str,
    text: impl Into<bytes::Bytes>,
) -> Response {
    let mut response = Response::new(full(text));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    // Responses go stale quickly, and are for operators only.
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
