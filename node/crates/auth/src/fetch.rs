//! Fetches keys, metadata and tokens from an issuer over HTTPS, with time and size limits. Redirects are not followed.

use crate::key_set::KeySetError;
use crate::timers::FETCH_TIME_MAX;
use bytes::Bytes;
use hyper::http::uri::InvalidUri;
use hyper::{Request, StatusCode, Uri, header};
use ringway_http::body::{BodyStream, full};
use ringway_http::client;
pub(crate) use ringway_http::tls::client::Authorities;
use ringway_http::tls::client::{CaFileError, Connector, TlsError};
use std::io;

/// Response size limit. 100 RSA keys with their certificates take 250 KiB.
const KEYS_LEN_MAX: usize = 512 * 1024;

/// A request to an issuer has failed.
#[derive(Debug, thiserror::Error)]
pub enum IssuerError {
    #[error(transparent)]
    Url(#[from] InvalidUri),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error(transparent)]
    CaFile(#[from] CaFileError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Fetch(#[from] client::FetchError),
    #[error("{0}; for an issuer with a private CA, set ca in auth.jwt")]
    Handshake(io::Error),
    #[error("the metadata names the issuer {0:?}: correct issuer, or set jwks")]
    OtherIssuer(String),
    #[error("the metadata has no jwks_uri with HTTPS: set jwks")]
    NoKeysUrl,
    #[error("answered {0}")]
    Status(StatusCode),
    #[error("answered {0} with neither a token nor an OAuth error")]
    NoToken(StatusCode),
    #[error(transparent)]
    Metadata(#[from] serde_json::Error),
    #[error(transparent)]
    KeySet(#[from] KeySetError),
    #[error("{url}: {cause}")]
    AtUrl { url: String, cause: Box<Self> },
}

impl IssuerError {
    pub(super) fn at_url(url: String, cause: impl Into<Self>) -> Self {
        Self::AtUrl { url, cause: Box::new(cause.into()) }
    }
}

pub(super) async fn fetch(uri: &Uri, authorities: &Authorities) -> Result<Bytes, IssuerError> {
    let request = Request::get(uri).header(header::ACCEPT, "application/jwk-set+json, application/json");
    match exchange(request.body(full(Bytes::new()))?, authorities).await? {
        (StatusCode::OK, body) => Ok(body),
        (status, _) => Err(IssuerError::Status(status)),
    }
}

/// Returns the response, whatever the status.
pub(super) async fn exchange(
    request: Request<BodyStream>,
    authorities: &Authorities,
) -> Result<(StatusCode, Bytes), IssuerError> {
    let tls = Connector::new(authorities, None)?;
    match client::fetch(request, Some(&tls), KEYS_LEN_MAX, FETCH_TIME_MAX).await {
        Err(client::FetchError::Send(error)) if error.kind() == io::ErrorKind::InvalidData => {
            Err(IssuerError::Handshake(error))
        }
        fetched => Ok(fetched?),
    }
}
