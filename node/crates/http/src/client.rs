//! An HTTP/1.1 client for occasional requests to issuers, collectors and admin endpoints. Each request opens a
//! connection, unless the caller keeps a [`Connection`]. Redirects are not followed. Upstreams have their own,
//! pooled client.

use crate::body::BodyStream;
use crate::proxy::{self, Proxy};
use crate::tls::client::{Authorities, Connector};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue, USER_AGENT};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use ringway_os::names;
use ringway_runtime::{BoxFuture, boxed};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Why [`fetch`] has no complete response.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Send(#[from] io::Error),
    /// The body broke, or is too long.
    #[error(transparent)]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("no complete answer within {timeout:?}{}", proxy_hint(.uri))]
    Timeout { timeout: Duration, uri: Box<Uri> },
}

/// A connection to one server, through the outgoing proxy if there is one. A task on the opening runtime drives the
/// connection, until the server closes it, or until this value and the last response are dropped.
#[derive(Debug)]
pub struct Connection {
    sender: SendRequest<BodyStream>,
    /// The proxy that forwards each request, because it has refused a tunnel.
    forwarder: Option<&'static Proxy>,
}

impl Connection {
    /// Connects to the server of an absolute URI. Without `tls`, an `https://` server is verified with the system's
    /// CAs. If no connection is made, the error's kind is `NotConnected`.
    pub async fn open(uri: &Uri, tls: Option<&Connector>) -> io::Result<Self> {
        let host = uri.host().ok_or_else(|| io::Error::other("the URL has no host"))?;
        let (address, is_tls) = server_address(uri);
        let mut forwarder = None;
        let stream = match proxy::select(&address, is_tls) {
            Some(proxy) => match proxy.connect(&address).await {
                Err(error) if !is_tls && proxy::is_tunnel_forbidden(&error) => {
                    forwarder = Some(proxy);
                    proxy.connect_to_forward().await
                }
                tunnel => tunnel,
            },
            None => names::connect(&address).await,
        };
        let stream = stream.map_err(|error| {
            io::Error::new(io::ErrorKind::NotConnected, format!("{address}: {error}{}", proxy_hint(uri)))
        })?;
        // Otherwise the end of a request could wait for a delayed acknowledgement.
        stream.set_nodelay(true)?;
        if !is_tls {
            return Ok(Self { sender: handshake(stream).await?, forwarder });
        }

        let tls = tls.cloned().map_or_else(|| Connector::new(&Authorities::system_roots(), None), Ok);
        let host = host.trim_matches(['[', ']']);
        let tls = tls.map_err(io::Error::other)?;
        let stream = tls.connect(host, stream, false).await.map_err(|error| tls.add_trust_remedy(error))?;
        Ok(Self { sender: handshake(stream).await?, forwarder })
    }

    /// Sends a request with an absolute URI of this server. Waits until the previous response has been read.
    pub async fn send(&mut self, mut request: Request<BodyStream>) -> io::Result<Response<Incoming>> {
        let uri = std::mem::take(request.uri_mut());
        let authority = uri.authority().ok_or_else(|| io::Error::other("the URL has no host"))?;
        let host_header = HeaderValue::from_str(authority.as_str().rsplit('@').next().unwrap_or_default());
        request.headers_mut().insert(HOST, host_header.map_err(io::Error::other)?);
        // Web application firewalls block requests without a user agent.
        let agent = HeaderValue::from_static(concat!("ringway/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(agent);

        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut target = format!("{}{query}", uri.path());
        if let Some(proxy) = self.forwarder {
            target = format!("http://{}{target}", server_address(&uri).0);
            request.headers_mut().extend(proxy.forwarding_headers());
        }
        *request.uri_mut() = target.parse().map_err(io::Error::other)?;

        self.sender.ready().await.map_err(io::Error::other)?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// Sends a request with an absolute URI over a [new connection](Connection::open).
pub fn send(
    request: Request<BodyStream>,
    tls: Option<&Connector>,
) -> BoxFuture<'_, io::Result<Response<Incoming>>> {
    boxed(async move {
        let uri = request.uri().clone();
        Connection::open(&uri, tls).await?.send(request).await
    })
}

/// Like [`send`], but reads the response, whatever its status. `timeout` covers the whole exchange.
pub async fn fetch(
    request: Request<BodyStream>,
    tls: Option<&Connector>,
    len_max: usize,
    timeout: Duration,
) -> Result<(StatusCode, Bytes), FetchError> {
    let uri = request.uri().clone();
    let exchange = async {
        let (head, body) = send(request, tls).await?.into_parts();
        let body = Limited::new(body, len_max).collect().await.map_err(FetchError::Body)?;
        Ok((head.status, body.to_bytes()))
    };
    let fetched = tokio::time::timeout(timeout, exchange).await;
    fetched.unwrap_or_else(|_| Err(FetchError::Timeout { timeout, uri: uri.into() }))
}

/// Returns the `host:port` of a URI, and whether it uses TLS.
fn server_address(uri: &Uri) -> (String, bool) {
    let is_tls = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    (format!("{}:{port}", uri.host().unwrap_or_default()), is_tls)
}

/// Returns the text to append to an error if the environment names a proxy that the node ignores.
fn proxy_hint(uri: &Uri) -> String {
    let (address, is_tls) = server_address(uri);
    proxy::unused_proxy_hint(&address, is_tls).map(|hint| format!("; {hint}")).unwrap_or_default()
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> io::Result<SendRequest<BodyStream>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    ringway_runtime::spawn(connection);
    Ok(sender)
}
