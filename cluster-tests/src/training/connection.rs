//! A keep-alive client connection. HTTP/1.1 is written by hand to reproduce the SDKs' header order and case; HTTP/2
//! uses hyper.

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::deployment::Endpoint;
use super::sdk::Request;
use crate::real::http::{HttpResponse, RESPONSE_TIMEOUT};
use crate::real::keep_alive::{self, Transport};

/// A connection to one node, with one request in flight at a time.
pub(super) struct Connection(Version);

enum Version {
    Http1(Http1),
    Http2 { sender: SendRequest<Full<Bytes>>, body: Option<Incoming> },
}

type Http1 = keep_alive::Client<Box<dyn Transport>>;

impl Connection {
    pub(super) async fn open(endpoint: &Endpoint) -> anyhow::Result<Connection> {
        let Some(tls) = &endpoint.tls else {
            let stream = TcpStream::connect(endpoint.address).await.context("connecting")?;
            stream.set_nodelay(true)?;
            return Ok(Connection::http_1(Box::new(stream)));
        };
        let stream = tls.connect(endpoint.address).await.context("connecting over TLS")?;
        if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Ok(Connection::http_1(Box::new(stream)));
        }
        let (sender, driver) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        // The task ends once the sender is dropped and the last request has finished.
        tokio::spawn(driver);
        Ok(Connection(Version::Http2 { sender, body: None }))
    }

    fn http_1(io: Box<dyn Transport>) -> Connection {
        Connection(Version::Http1(Http1::new(io, RESPONSE_TIMEOUT)))
    }

    /// Sends a request and reads the whole response.
    pub(super) async fn exchange(&mut self, request: &Request) -> anyhow::Result<HttpResponse> {
        let whole = async {
            let (status, headers) = self.send(request).await?;
            let mut body = BytesMut::new();
            while let Some(piece) = self.next_data().await? {
                body.extend_from_slice(&piece);
            }
            Ok(HttpResponse { status, headers, body: body.freeze() })
        };
        timeout(RESPONSE_TIMEOUT, whole).await.context("no complete answer in time")?
    }

    /// Sends a request and returns the response head. The body must be read fully before the next request.
    pub(super) async fn send(&mut self, request: &Request) -> anyhow::Result<(u16, HeaderMap)> {
        match &mut self.0 {
            Version::Http1(connection) => send_http_1(connection, request).await,
            Version::Http2 { sender, body } => {
                let host = request.headers.first().map_or("", |(_, host)| host);
                let mut sent = hyper::Request::builder()
                    .method(request.method)
                    .uri(format!("https://{host}{}", request.path));
                for (name, value) in &request.headers {
                    if !["host", "connection"].iter().any(|own| name.eq_ignore_ascii_case(own)) {
                        sent = sent.header(*name, value);
                    }
                }
                sender.ready().await.context("the connection has ended")?;
                let response = sender.send_request(sent.body(Full::new(request.body.clone()))?).await?;
                let (head, incoming) = response.into_parts();
                *body = Some(incoming);
                Ok((head.status.as_u16(), head.headers))
            }
        }
    }

    /// Returns the next part of the body, or `None` at its end.
    pub(super) async fn next_data(&mut self) -> anyhow::Result<Option<Bytes>> {
        let body = match &mut self.0 {
            Version::Http1(connection) => {
                return Ok(connection.next_data().await?.map(Bytes::copy_from_slice));
            }
            Version::Http2 { body, .. } => body,
        };
        while let Some(incoming) = body {
            match incoming.frame().await {
                Some(frame) => match frame.context("the answer broke")?.into_data() {
                    Ok(piece) if !piece.is_empty() => return Ok(Some(piece)),
                    _ => {}
                },
                None => *body = None,
            }
        }
        Ok(None)
    }
}

async fn send_http_1(connection: &mut Http1, request: &Request) -> anyhow::Result<(u16, HeaderMap)> {
    let mut head = format!("{} {} HTTP/1.1\r\n", request.method, request.path);
    for (name, value) in &request.headers {
        head.extend([name, ": ", value.as_str(), "\r\n"]);
    }
    head += "\r\n";

    let mut bytes = head.into_bytes();
    if request.split_write && !request.body.is_empty() {
        connection.write(&bytes).await?;
        bytes.clear();
    }
    bytes.extend_from_slice(&request.body);
    connection.write(&bytes).await?;

    let response = connection.read_head().await?;
    let mut headers = HeaderMap::with_capacity(16);
    for (name, value) in response.head.lines().skip(1).filter_map(|line| line.split_once(':')) {
        headers.append(HeaderName::from_bytes(name.as_bytes())?, HeaderValue::from_str(value.trim())?);
    }
    Ok((response.status()?, headers))
}
