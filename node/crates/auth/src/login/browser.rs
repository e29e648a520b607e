//! Ties a step of a login to one browser.

use super::forms::OAuthError;
use data_encoding::BASE64URL_NOPAD;
use hyper::header::{COOKIE, HeaderValue, SET_COOKIE};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};

/// Browsers accept a cookie with this prefix only over HTTPS, and not from other hosts of the domain.
const HOST_PREFIX: &str = "__Host-";

/// A random `NAME=VALUE`, of which the sealed state has a copy. Each has its own name, because a client may start
/// several logins at once.
#[derive(Deserialize, Serialize)]
pub(super) struct LoginCookie(String);

impl LoginCookie {
    pub(super) fn new(route_url: &str) -> Result<Self, OAuthError> {
        let random =
            ringway_os::random::<24>().map_err(|error| OAuthError("server_error", error.to_string()))?;
        let [name, value] = [&random[..6], &random[6..]].map(|part| BASE64URL_NOPAD.encode(part));
        let prefix = if route_url.starts_with("https:") { HOST_PREFIX } else { "" };
        Ok(Self(format!("{prefix}ringway-{name}={value}")))
    }

    pub(super) fn is_in(&self, request: &Headers) -> bool {
        let mut cookies =
            request.get_all(COOKIE).flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        cookies.any(|cookie| cookie.trim_ascii() == self.0.as_bytes())
    }

    pub(super) fn set(&self, response: Response, lifetime_s: u64) -> Response {
        with_cookie(response, &self.0, lifetime_s)
    }

    pub(super) fn clear(&self, response: Response) -> Response {
        with_cookie(response, self.0.trim_end_matches(|c| c != '='), 0)
    }
}

fn with_cookie(mut response: Response, cookie: &str, lifetime_s: u64) -> Response {
    let secure = if cookie.starts_with(HOST_PREFIX) { "; Secure" } else { "" };
    let line = format!("{cookie}; Path=/; Max-Age={lifetime_s}; HttpOnly; SameSite=Lax{secure}");
    if let Ok(line) = HeaderValue::try_from(line) {
        response.headers_mut().append(SET_COOKIE, line);
    }
    response
}
