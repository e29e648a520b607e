//! Sends `object_store`'s requests with the node's HTTP client, and so through its `outgoing_proxy`.

use async_trait::async_trait;
use http_body_util::{BodyExt, Limited};
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Request, Response};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use ringway_http::body::full;
use ringway_http::client;
use ringway_http::tls::client::{Authorities, Connector};
use std::io::ErrorKind;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for a response's head, and for each part of its body.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The slowest upload rate that the timeout allows for, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 64 * 1024;
/// Size limit of a response. It is far above the size of a bundle, or of one page of a list.
const RESPONSE_LEN_MAX: usize = 64 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Transport {
    /// Shared by all requests, so that they resume TLS sessions.
    tls: OnceLock<Option<Connector>>,
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Self::default()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let timed_out = |_| HttpError::new_boxed(HttpErrorKind::Timeout, "no response in time".into());
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        if matches!(head.method, Method::PUT | Method::POST) {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let new_connector = || Connector::new(&Authorities::system_roots(), None).ok();
        let is_tls = head.uri.scheme_str() == Some("https");
        let tls = if is_tls { self.tls.get_or_init(new_connector).as_ref() } else { None };

        let limit = TIMEOUT + Duration::from_secs(body.len() as u64 / UPLOAD_RATE_MIN);
        let sending = client::send(Request::from_parts(head, full(body)), tls);
        let response = timeout(limit, sending).await.map_err(timed_out)?.map_err(|error| {
            let is_unsent = error.kind() == ErrorKind::NotConnected;
            HttpError::new(if is_unsent { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted }, error)
        })?;

        let (head, body) = response.into_parts();
        let mut body = Limited::new(body, RESPONSE_LEN_MAX);
        let mut bytes = Vec::new();
        while let Some(frame) = timeout(TIMEOUT, body.frame()).await.map_err(timed_out)? {
            let frame = frame.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(Response::from_parts(head, bytes.into()))
    }
}
