//! Fetches keys, metadata and tokens from an issuer over HTTPS, with time and size limits. Redirects are not followed.

use bytes::Bytes;
use hyper::{Method, Request, StatusCode, Uri, header};
use ringway_http::body::full;
use ringway_http::client;
pub(crate) use ringway_http::tls::client::Authorities;
use ringway_http::tls::client::Connector;
use std::time::Duration;

/// Timeout of the whole exchange.
pub(super) const FETCH_TIME_MAX: Duration = Duration::from_secs(5);
/// Response size limit. 100 RSA keys with their certificates take 250 KiB.
const KEYS_LEN_MAX: usize = 512 * 1024;

pub(super) async fn fetch(uri: &Uri, authorities: &Authorities) -> Result<Bytes, String> {
    match exchange(uri, authorities, None).await? {
        (StatusCode::OK, body) => Ok(body),
        (status, _) => Err(format!("answered {status}")),
    }
}

/// POSTs `form` if given, and sends a GET otherwise. Returns the response, whatever the status.
pub(super) async fn exchange(
    uri: &Uri,
    authorities: &Authorities,
    form: Option<Bytes>,
) -> Result<(StatusCode, Bytes), String> {
    let mut request = Request::get(uri).header(header::ACCEPT, "application/jwk-set+json, application/json");
    if form.is_some() {
        request =
            request.method(Method::POST).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    let request = request.body(full(form.unwrap_or_default())).map_err(|error| error.to_string())?;
    client::fetch(request, Some(&Connector::new(authorities, None)?), KEYS_LEN_MAX, FETCH_TIME_MAX).await
}
