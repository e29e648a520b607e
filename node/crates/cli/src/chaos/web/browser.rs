//! Gets one page again and again, and keeps its cookies.

use crate::survey::Gateway;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Request, StatusCode};
use ringway_client::Error;
use ringway_http::body::full;
use ringway_http::client;
use ringway_http::cookies::Cookies;
use ringway_http::headers::Headers;
use std::collections::BTreeMap;
use std::io;

/// The rest of a longer body is not read, since the path may be a download.
const BODY_LEN_MAX: usize = 1024 * 1024;

/// Values by name.
pub(super) type CookieValues = BTreeMap<String, String>;

#[derive(Clone)]
pub(super) struct Browser {
    path: String,
    headers: HeaderMap,
    jar: Cookies,
}

pub(super) struct Page {
    pub(super) status: StatusCode,
    pub(super) set_cookies: CookieValues,
}

impl Browser {
    /// On a local route with `auth`, the browser belongs to the test user with the index `caller`.
    pub(super) fn new(gateway: &Gateway, path: &str, caller: usize) -> Self {
        let mut headers = gateway.connector.headers_for(gateway.route(path), caller);
        headers.entry(ACCEPT).or_insert(HeaderValue::from_static("text/html, */*"));
        Self { path: path.to_owned(), headers, jar: Cookies::default() }
    }

    pub(super) fn cookies(&self) -> CookieValues {
        values_of(&self.jar)
    }

    pub(super) fn with_cookie(&self, name: &str, value: String) -> Self {
        let mut cookies = self.cookies();
        cookies.insert(name.to_owned(), value);
        let jar = Cookies::from_lines(cookies.iter().map(|(name, value)| format!("{name}={value}")));
        Self { jar, ..self.clone() }
    }

    /// Gets the page from the node at `origin`, and follows no redirect.
    pub(super) async fn get(&mut self, origin: &str) -> Result<Page, Error> {
        let mut headers = Headers::from(self.headers.clone());
        self.jar.add_to_request(&mut headers);
        let request = Request::get(format!("{origin}{}", self.path)).body(full(""));
        let mut request = request.map_err(|error| Error::Invalid(error.to_string()))?;
        request.headers_mut().extend(headers.to_pairs());

        let response = client::send(request, None).await.map_err(|error| Error::Transport(error.into()))?;
        let (head, body) = response.into_parts();
        let is_endless = head
            .headers
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
        let headers = Headers::from(head.headers);
        let mut set_cookies = Cookies::default();
        set_cookies.update(&headers, 0);
        self.jar.update(&headers, 0);

        if !is_endless {
            discard(body).await.map_err(|error| Error::Transport(error.into()))?;
        }
        Ok(Page { status: head.status, set_cookies: values_of(&set_cookies) })
    }
}

/// Returns whether a request has failed before it had a connection.
pub(super) fn is_unsent(error: &Error) -> bool {
    let Error::Transport(error) = error else { return false };
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::NotConnected)
}

fn values_of(jar: &Cookies) -> CookieValues {
    let lines = jar.to_lines();
    let pairs = lines.iter().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

async fn discard(mut body: Incoming) -> hyper::Result<()> {
    let mut len = 0;
    while len < BODY_LEN_MAX
        && let Some(frame) = body.frame().await
    {
        len += frame?.data_ref().map_or(0, |data| data.len());
    }
    Ok(())
}
