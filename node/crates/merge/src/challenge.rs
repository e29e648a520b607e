//! A member's refusal of the client's own token. Clients renew a token only if they get the HTTP status.

use crate::gateway::Client;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use proto::id::RouteId;
use ringway_http::body::full;
use ringway_http::headers::{Headers, JSON};
use ringway_http::response::Response;
use ringway_mcp::value_at;
use ringway_runtime::MutexExt;
use std::sync::Mutex;

/// A member's latest challenge.
#[derive(Default)]
pub(crate) struct LastChallenge(Mutex<Option<Challenge>>);

struct Challenge {
    /// The `Authorization` header of the client's request.
    token: Option<HeaderValue>,
    status: StatusCode,
    headers: Headers,
}

impl LastChallenge {
    /// Stores the challenge in a member's response, if other credentials of the client could satisfy it.
    pub(crate) fn observe(&self, client: &Client, member: &str, request: &Headers, response: &Response) {
        let status = response.status();
        if !is_denial(status) || !checks_client_token(client, member, status) {
            return;
        }

        let token = request.get_owned(AUTHORIZATION);
        let is_token_refused = status == StatusCode::UNAUTHORIZED && token.is_some();
        if is_token_refused || response.headers().contains_key(WWW_AUTHENTICATE) {
            let mut headers = response.headers().clone();
            headers.retain(|name| name.as_str() == WWW_AUTHENTICATE.as_str());
            headers.insert(CONTENT_TYPE, JSON);
            if status == StatusCode::FORBIDDEN
                && client.has_scope_rules(member)
                && let Some(challenge) = with_merged_metadata(&headers, member, &client.route.path)
            {
                headers.insert(WWW_AUTHENTICATE, challenge);
            }
            *self.0.locked() = Some(Challenge { token, status, headers });
        }
    }

    /// Returns the HTTP response for Ringway's `error`, if the member has challenged this request's token with
    /// `status`. `None` matches any status.
    pub(crate) fn response(&self, request: &Headers, status: Option<u16>, error: &Bytes) -> Option<Response> {
        let challenge = self.0.locked();
        let challenge = challenge.as_ref()?;
        let is_same = status.is_none_or(|status| challenge.status == status)
            && request.get_owned(AUTHORIZATION) == challenge.token;
        // A client retries after a challenge, so return one only if the request has certainly not run.
        if !is_same || value_at(error, &["error", "data", "mayHaveRun"]) != Some("false") {
            return None;
        }

        let mut response = Response::new(full(error.clone()));
        *response.status_mut() = challenge.status;
        response.headers_mut().clone_from(&challenge.headers);
        Some(response)
    }

    pub(crate) fn clear(&self) {
        *self.0.locked() = None;
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.locked().is_some()
    }
}

/// Points the challenge of a member's route to the merged route's metadata, since the client knows only that resource.
fn with_merged_metadata(headers: &Headers, member: &str, merged: &str) -> Option<HeaderValue> {
    let url_end = |path: &str| format!("/oauth-protected-resource{}\"", if path == "/" { "" } else { path });
    let challenge = headers.get(WWW_AUTHENTICATE)?.to_str().ok()?;
    challenge.replace(&url_end(member), &url_end(merged)).parse().ok()
}

pub(crate) fn is_denial(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// Returns whether the member's server gets the client's token, or its route's rules may ask for more scopes.
pub(crate) fn checks_client_token(client: &Client, member: &str, status: StatusCode) -> bool {
    let merged = client.current_route();
    let settings = merged.members.iter().find(|settings| settings.route == member);
    if settings.is_some_and(|settings| settings.passed_headers.contains(&AUTHORIZATION)) {
        return true;
    }

    let route = client.gateway.route(RouteId::from_path(member));
    status == StatusCode::FORBIDDEN
        && route.is_some_and(|route| route.auth.is_some() && route.tools.is_some())
}
