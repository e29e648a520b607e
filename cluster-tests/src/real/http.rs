//! A minimal HTTP client without pooling, retries or redirects, so tests see exactly what a node sent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap};
use hyper::{Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::https;

/// Upper bound for any response. A node holds a request for at most 10 s and detects a silent peer by then.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A fully buffered HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpResponse {
    async fn read(response: Response<Incoming>) -> anyhow::Result<HttpResponse> {
        let (head, body) = response.into_parts();
        let body = body.collect().await.context("reading the response body")?.to_bytes();
        Ok(HttpResponse { status: head.status.as_u16(), headers: head.headers, body })
    }
    /// Returns the header's value if it is present and valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("status {} with a body that is no JSON: {}", self.status, self.text()))
    }

    /// Returns the JSON-RPC messages in a JSON or event stream body.
    pub fn messages(&self) -> anyhow::Result<Vec<Value>> {
        if !self.header("content-type").is_some_and(|kind| kind.starts_with("text/event-stream")) {
            let body = self.json()?;
            return Ok(body.as_array().cloned().unwrap_or_else(|| vec![body]));
        }
        EventParser::default()
            .feed(&self.body)
            .iter()
            .filter(|event| !event.data.is_empty())
            .map(|event| serde_json::from_str(&event.data).with_context(|| format!("event {event:?}")))
            .collect()
    }

    /// Returns the first JSON-RPC message with a result or an error.
    pub fn reply(&self) -> anyhow::Result<Value> {
        let messages = self.messages()?;
        let reply = messages.iter().find(|message| message.get("result").or(message.get("error")).is_some());
        reply.cloned().with_context(|| format!("status {} without a reply: {}", self.status, self.text()))
    }
}

/// Sends each request on a new connection.
#[derive(Debug, Clone, Default)]
pub struct Client {
    tls: Option<https::Client>,
    authorization: Option<String>,
    /// Overrides [`RESPONSE_TIMEOUT`].
    timeout: Option<Duration>,
}

impl Client {
    /// Returns a client that uses TLS whatever the URL's scheme, with the HTTP version that ALPN negotiates.
    pub fn with_tls(tls: https::Client) -> Client {
        Client { tls: Some(tls), ..Client::default() }
    }

    /// Returns a client that sends a bearer token or an API key.
    pub fn with_token(token: &str) -> Client {
        Client { authorization: Some(format!("Bearer {token}")), ..Client::default() }
    }

    /// Returns a client for requests that a node holds for longer than [`RESPONSE_TIMEOUT`].
    pub fn with_timeout(timeout: Duration) -> Client {
        Client::default().timeout(timeout)
    }

    /// Replaces [`RESPONSE_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Client {
        Client { timeout: Some(timeout), ..self }
    }

    /// Sends a request and reads the whole response.
    pub async fn request(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> anyhow::Result<HttpResponse> {
        let whole =
            async { HttpResponse::read(Box::pin(self.send(method, url, headers, body.into())).await?).await };
        let timeout = self.timeout.unwrap_or(RESPONSE_TIMEOUT);
        match tokio::time::timeout(timeout, whole).await {
            Ok(answer) => answer.with_context(|| format!("{method} {url}")),
            Err(_) => bail!("{method} {url}: no complete answer within {timeout:?}"),
        }
    }

    /// Sends a request and returns once the response head arrives. The body is read event by event.
    pub async fn open_stream(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Stream> {
        let timeout = self.timeout.unwrap_or(RESPONSE_TIMEOUT);
        let response = tokio::time::timeout(timeout, Box::pin(self.send(method, url, headers, body.into())))
            .await
            .map_err(|_| anyhow::anyhow!("{method} {url}: no head within {timeout:?}"))?
            .with_context(|| format!("{method} {url}"))?;
        let (head, body) = response.into_parts();
        Ok(Stream {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
            parser: EventParser::default(),
            ready: std::collections::VecDeque::new(),
        })
    }

    /// Sends a request and waits for the response head, without a timeout. TLS makes the future large.
    pub(crate) async fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let uri: Uri = url.parse().context("no URL")?;
        let authority = uri.authority().context("a URL without a host")?.as_str();
        let path = uri.path_and_query().map_or("/", |path| path.as_str());

        let mut request = Request::builder().method(method).uri(path);
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            request = request.header(HOST, authority);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let mut request = request.body(Full::new(body))?;

        let Some(tls) = &self.tls else {
            let connection = TcpStream::connect(authority).await.context("connecting")?;
            connection.set_nodelay(true)?;
            return send_http_1(connection, request).await;
        };
        let connection = tls.connect(authority.parse()?).await.context("connecting")?;
        if connection.get_ref().1.alpn_protocol() != Some(b"h2") {
            return send_http_1(connection, request).await;
        }

        request.headers_mut().remove(HOST);
        *request.uri_mut() = format!("https://{authority}{path}").parse()?;
        let (mut sender, driver) = http2::handshake(TokioExecutor::new(), TokioIo::new(connection)).await?;
        tokio::spawn(driver);
        Ok(sender.send_request(request).await?)
    }
}

async fn send_http_1(
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Incoming>> {
    let (mut sender, driver) = http1::handshake(TokioIo::new(connection)).await?;
    // The task ends once the response is read or dropped.
    tokio::spawn(driver);
    Ok(sender.send_request(request).await?)
}

/// Calls [`Client::request`] on a client without TLS or credentials.
pub async fn request(
    method: &str,
    url: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> anyhow::Result<HttpResponse> {
    let body = body.into();
    let response = Client::default().request(method, url, headers, body.clone()).await?;
    match with_generated_token(&response)? {
        Some(client) => client.request(method, url, headers, body).await,
        None => Ok(response),
    }
}

/// Finds the admin token that a node has created and names in its refusal, as commands do.
fn with_generated_token(response: &HttpResponse) -> anyhow::Result<Option<Client>> {
    let refusal = (response.status == 401).then(|| response.json().ok()).flatten().unwrap_or_default();
    let Some(file) = refusal["token_file"].as_str() else { return Ok(None) };
    Ok(Some(Client::with_token(std::fs::read_to_string(file)?.trim())))
}

/// Returns the token that the node with this admin URL has created.
pub async fn generated_token(admin: &str) -> anyhow::Result<String> {
    let refusal = Client::default().request("GET", &format!("{admin}/v1"), &[], "").await?.json()?;
    let file = refusal["token_file"].as_str().context("the node has not created its token")?;
    Ok(std::fs::read_to_string(file)?.trim().to_owned())
}

/// Calls [`Client::open_stream`] on a client without TLS or credentials.
pub async fn open_stream(
    method: &str,
    url: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> anyhow::Result<Stream> {
    let mut client = Client::default();
    if let Some((admin, _)) = url.split_once("/v1/events")
        && let Ok(token) = generated_token(admin).await
    {
        client = Client::with_token(&token);
    }
    client.open_stream(method, url, headers, body).await
}

pub async fn get(url: &str) -> anyhow::Result<HttpResponse> {
    request("GET", url, &[], Bytes::new()).await
}

/// Writes raw bytes, such as a malformed request, and reads until EOF or until the peer is idle for `quiet`.
pub async fn raw(to: SocketAddr, bytes: &[u8], quiet: Duration) -> anyhow::Result<Vec<u8>> {
    let mut connection = TcpStream::connect(to).await.with_context(|| format!("connecting to {to}"))?;
    connection.write_all(bytes).await.context("writing")?;
    let mut received = Vec::new();
    loop {
        match tokio::time::timeout(quiet, connection.read_buf(&mut received)).await {
            Ok(Ok(0)) | Err(_) => return Ok(received),
            Ok(Ok(_)) => {}
            // A reset after a response counts as EOF. A reset before any response is an error.
            Ok(Err(_)) if !received.is_empty() => return Ok(received),
            Ok(Err(error)) => return Err(error).context("reading"),
        }
    }
}

/// A streaming response. Dropping it closes the connection.
#[derive(Debug)]
pub struct Stream {
    pub status: u16,
    pub headers: HeaderMap,
    body: Incoming,
    parser: EventParser,
    ready: std::collections::VecDeque<Event>,
}

impl Stream {
    /// Returns the header's value if it is present and valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Returns the next event, or `None` at a clean end of stream. Skips SSE comments (keep-alives).
    pub async fn event(&mut self, deadline: Duration) -> anyhow::Result<Option<Event>> {
        let next = async {
            loop {
                if let Some(event) = self.ready.pop_front() {
                    return Ok(Some(event));
                }
                let Some(frame) = self.body.frame().await else { return Ok(None) };
                if let Some(data) = frame.context("the stream broke")?.data_ref() {
                    self.ready.extend(self.parser.feed(data));
                }
            }
        };
        tokio::time::timeout(deadline, next).await.with_context(|| format!("no event within {deadline:?}"))?
    }

    /// Returns the next JSON-RPC message, skipping events without data.
    pub async fn message(&mut self, deadline: Duration) -> anyhow::Result<Option<Value>> {
        while let Some(event) = self.event(deadline).await? {
            if !event.data.is_empty() {
                let message = serde_json::from_str(&event.data);
                return message.with_context(|| format!("event {event:?}")).map(Some);
            }
        }
        Ok(None)
    }
}

/// A server-sent event.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Event {
    pub id: Option<String>,
    pub name: Option<String>,
    pub retry: Option<u64>,
    pub data: String,
}

/// An incremental SSE parser. Unlike a browser, it also yields events without data.
#[derive(Debug, Default)]
pub(crate) struct EventParser {
    line: Vec<u8>,
    event: Event,
}

impl EventParser {
    pub(crate) fn feed(&mut self, mut bytes: &[u8]) -> Vec<Event> {
        let mut events = Vec::new();
        while std::io::BufRead::read_until(&mut bytes, b'\n', &mut self.line).is_ok_and(|len| len > 0) {
            if self.line.pop_if(|byte| *byte == b'\n').is_none() {
                break;
            }
            let line =
                String::from_utf8_lossy(&std::mem::take(&mut self.line)).trim_end_matches('\r').to_owned();
            if !line.is_empty() {
                self.parse_field(&line);
            } else if self.event != Event::default() {
                let mut event = std::mem::take(&mut self.event);
                // Remove the newline after the last data line.
                event.data.pop();
                events.push(event);
            }
        }
        events
    }

    fn parse_field(&mut self, line: &str) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match name {
            "id" => self.event.id = Some(value.to_owned()),
            "event" => self.event.name = Some(value.to_owned()),
            "retry" => self.event.retry = value.parse().ok(),
            "data" => {
                self.event.data += value;
                self.event.data.push('\n');
            }
            // SSE ignores comments and unknown fields.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use super::*;

    #[test]
    fn parses_events_split_at_any_offset() {
        let stream =
            b": ping\n\nid: 7\r\nretry: 300\r\ndata:\r\n\r\nevent: message\ndata: {\"a\":\ndata: 1}\n\n";
        let priming = Event { id: Some("7".into()), retry: Some(300), ..Event::default() };
        let message = Event { name: Some("message".into()), data: "{\"a\":\n1}".into(), ..Event::default() };
        for cut in 0..stream.len() {
            let mut parser = EventParser::default();
            let mut events = parser.feed(&stream[..cut]);
            events.extend(parser.feed(&stream[cut..]));
            assert_eq!(events, [priming.clone(), message.clone()], "cut at {cut}");
        }
    }

    #[tokio::test]
    async fn sends_chunked_body_when_requested() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/x", listener.local_addr().unwrap());
        let headers = [("transfer-encoding", "chunked")];
        let client = tokio::spawn(async move { request("POST", &url, &headers, "body").await });
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"4\r\nbody\r\n0\r\n\r\n") {
            let len = connection.read_buf(&mut received).await.unwrap();
            assert_ne!(len, 0, "{}", String::from_utf8_lossy(&received));
        }
        assert!(!String::from_utf8(received).unwrap().contains("content-length"));
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        assert_eq!(client.await.unwrap().unwrap().status, 200);
    }

    #[test]
    fn finds_reply_among_stream_notifications() {
        let mut headers = HeaderMap::new();
        headers.insert("content-type", "text/event-stream".parse().unwrap());
        let body = "id: 1\ndata:\n\ndata: {\"method\":\"x\"}\n\ndata: {\"id\":3,\"result\":{}}\n\n";
        let response = HttpResponse { status: 200, headers, body: body.into() };
        assert_eq!(response.reply().unwrap()["id"], 3);
        assert_eq!(response.messages().unwrap().len(), 2);
    }
}
