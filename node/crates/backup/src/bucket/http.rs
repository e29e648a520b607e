//! Sends `object_store`'s requests with the node's HTTP client, and so through its `outgoing_proxy`.
//!
//! The library's own retries are off, because they treat a throttling store like an absent one. An error response
//! reaches the library as an error with a [`Refusal`] as its source, because the library would keep only text.

use super::pool::Pool;
use super::refusal::Refusal;
use super::retry::{Cause, Retries};
use crate::timers::HTTP_TIMEOUT;
use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Request, Response, StatusCode};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use ringway_http::body::full;
use ringway_http::client::Connection;
use ringway_http::tls::client::{Authorities, Connector};
use std::io;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The slowest upload rate that the timeout allows for, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 64 * 1024;
/// Size limit of a response. It is far above the size of a bundle, or of one page of a list.
const RESPONSE_LEN_MAX: usize = 64 * 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Transport {
    pool: Pool,
    /// Shared by all connections, so that they resume TLS sessions.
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
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        if matches!(head.method, Method::PUT | Method::POST) {
            head.headers.insert(CONTENT_LENGTH, body.len().into());
        }
        let request = Request::from_parts(head, body);

        let (mut retries, start) = (Retries::new(), Instant::now());
        loop {
            let (cause, error) = match self.send(&request).await {
                Ok(response) => match Refusal::read(&request, &response) {
                    None => return Ok(response.map(Into::into)),
                    Some(_) if refuses_imds_v2(&request, &response) => {
                        return Ok(response.map(|_| Bytes::new().into()));
                    }
                    Some(refusal) if refusal.is_transient() => (Cause::Busy, wrap(refusal)),
                    Some(refusal) => return Err(wrap(refusal)),
                },
                Err(error) => (Cause::Unreachable, wrap(error)),
            };
            sleep(retries.next_delay(cause, start.elapsed()).ok_or(error)?).await;
        }
    }
}

impl Transport {
    /// Makes one attempt. A closed idle connection says nothing about the store, and so does not count.
    async fn send(&self, request: &Request<Bytes>) -> io::Result<Response<Bytes>> {
        if let Some(connection) = self.pool.take(request.uri()) {
            match self.exchange(connection, request).await {
                Err(error) if error.kind() != io::ErrorKind::TimedOut => {}
                outcome => return outcome,
            }
        }

        let new_connector = || Connector::new(&Authorities::system_roots(), None).ok();
        let is_tls = request.uri().scheme_str() == Some("https");
        let tls = if is_tls { self.tls.get_or_init(new_connector).as_ref() } else { None };
        let connection = within(HTTP_TIMEOUT, Connection::open(request.uri(), tls)).await??;
        self.exchange(connection, request).await
    }

    async fn exchange(
        &self,
        mut connection: Connection,
        request: &Request<Bytes>,
    ) -> io::Result<Response<Bytes>> {
        let limit = HTTP_TIMEOUT + Duration::from_secs(request.body().len() as u64 / UPLOAD_RATE_MIN);
        let (head, body) = within(limit, connection.send(request.clone().map(full))).await??.into_parts();

        let mut body = Limited::new(body, RESPONSE_LEN_MAX);
        let mut bytes = Vec::new();
        while let Some(frame) = within(HTTP_TIMEOUT, body.frame()).await? {
            bytes.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
        }
        self.pool.put(request.uri(), connection);
        Ok(Response::from_parts(head, bytes.into()))
    }
}

/// The library needs to see this status, for its option `imdsv1_fallback`.
fn refuses_imds_v2(request: &Request<Bytes>, response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::FORBIDDEN
        && request.headers().contains_key("x-aws-ec2-metadata-token-ttl-seconds")
}

async fn within<F: Future>(limit: Duration, future: F) -> io::Result<F::Output> {
    timeout(limit, future).await.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no response in time"))
}

fn wrap(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}
