//! The load generator: sends prebuilt requests over keep-alive connections and checks every response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cluster_tests::real::https;
use cluster_tests::real::keep_alive::{Client, READ_TIMEOUT, RawResponse, Transport};
use futures_util::future::try_join_all;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::backend;
use super::shape::Shape;

/// Connections per load, each with one request in flight.
pub(super) const CONNECTIONS: usize = 16;

const INITIALIZE: &str = r#"{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-11-25","capabilities":{},"clientInfo":{"name":"ringway-bench","version":"1"}}}"#;
const MODERN_HEADERS: &str =
    "mcp-protocol-version: 2026-07-28\r\nmcp-method: tools/call\r\nmcp-name: echo\r\n";
const MODERN_META: &str = r#"{"io.modelcontextprotocol/protocolVersion":"2026-07-28","io.modelcontextprotocol/clientCapabilities":{}}"#;
const CALL_TEXT: &str = "a question of usual length, neither short nor long";

/// Builds an `initialize` request.
pub(super) fn initialize(at: SocketAddr) -> Arc<[u8]> {
    post(at, "", INITIALIZE)
}

/// Builds a tool call whose response has `RESPONSE_LEN` bytes.
pub(super) fn call(at: SocketAddr, session: &str) -> Arc<[u8]> {
    post(at, &session_headers(session), &call_body(CALL_TEXT))
}

/// Builds a tool call that is answered with a stream of one event.
pub(super) fn event_call(at: SocketAddr, session: &str) -> Arc<[u8]> {
    let headers = session_headers(session) + &format!("{}: 1\r\n", backend::AS_EVENT_HEADER);
    post(at, &headers, &call_body(CALL_TEXT))
}

/// Builds a call of `tool` with these `arguments`.
pub(super) fn call_with(at: SocketAddr, session: &str, tool: &str, arguments: &str) -> Arc<[u8]> {
    post(at, &session_headers(session), &tool_call_body(tool, arguments))
}

/// Builds a tool call of the mix. `session` is unused if the shape has none.
pub(super) fn shaped_call(at: SocketAddr, session: &str, shape: Shape) -> Arc<[u8]> {
    let wanted = format!("{}: {}\r\n", backend::SHAPE_HEADER, shape.index());
    if shape.has_session {
        return post(at, &(wanted + &session_headers(session)), &call_body(CALL_TEXT));
    }
    let body = call_body(CALL_TEXT).replace(r#""name""#, &format!(r#""_meta":{MODERN_META},"name""#));
    post(at, &(wanted + MODERN_HEADERS), &body)
}

/// Builds a request for the backend's web page.
pub(super) fn page(at: SocketAddr, cookies: Option<&str>) -> Arc<[u8]> {
    let cookies = cookies.map(|cookies| format!("cookie: {cookies}\r\n")).unwrap_or_default();
    let head =
        format!("GET {} HTTP/1.1\r\nhost: {at}\r\nuser-agent: bench\r\n{cookies}\r\n", backend::PAGE_PATH);
    Arc::from(head.into_bytes())
}

/// Returns each cookie that a response sets, as `name=value`.
pub(super) fn set_cookies<'a>(response: &RawResponse<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    let fields = response.head.lines().filter_map(|line| line.split_once(':'));
    let values = fields.filter(|(name, _)| name.eq_ignore_ascii_case("set-cookie"));
    values.filter_map(|(_, value)| value.trim().split(';').next())
}

/// Builds the request that ends a session.
pub(super) fn delete(at: SocketAddr, session: &str) -> String {
    format!("DELETE /mcp HTTP/1.1\r\nhost: {at}\r\n{}\r\n", session_headers(session))
}

fn session_headers(session: &str) -> String {
    format!("mcp-session-id: {session}\r\nmcp-protocol-version: 2025-11-25\r\n")
}

fn call_body(text: &str) -> String {
    tool_call_body("echo", &format!(r#"{{"text":"{text}"}}"#))
}

fn tool_call_body(tool: &str, arguments: &str) -> String {
    let params = format!(r#"{{"name":"{tool}","arguments":{arguments}}}"#);
    format!(r#"{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{params}}}"#)
}

fn post(at: SocketAddr, headers: &str, body: &str) -> Arc<[u8]> {
    let len = body.len();
    let accept = "accept: application/json, text/event-stream\r\ncontent-type: application/json\r\n";
    let head = format!("POST /mcp HTTP/1.1\r\nhost: {at}\r\nuser-agent: bench\r\n{accept}{headers}");
    Arc::from(format!("{head}content-length: {len}\r\n\r\n{body}").into_bytes())
}

/// The response that a load expects. Any other response fails the measurement.
#[derive(Debug, Clone, Copy)]
pub(super) enum Expect {
    /// A call result of `len` bytes with this `ringway-hops` header, which only Ringway sets.
    CallResult { len: usize, hops: Option<&'static str> },
    /// A call result of at least `len` bytes in any framing, with this `ringway-hops` header.
    FramedResult { len: usize, hops: Option<&'static str> },
    /// A call result of the default size, with any hop count.
    AnyCallResult,
    /// An event stream with a call result, served without a hop.
    LocalEvent,
    /// An `initialize` result with a session id.
    NewSession,
    /// The backend's web page.
    Page { starts_session: bool },
}

impl Expect {
    pub(super) fn check(self, response: &RawResponse<'_>) -> anyhow::Result<()> {
        let right = match self {
            Expect::CallResult { len, hops } => {
                response.body.len() == len && response.header("ringway-hops") == hops
            }
            Expect::FramedResult { len, hops } => {
                response.body.len() >= len
                    && response.header("ringway-hops") == hops
                    && response.body.windows(9).any(|bytes| bytes == br#""result":"#)
            }
            Expect::AnyCallResult => response.body.len() == backend::RESPONSE_LEN,
            Expect::LocalEvent => {
                response.header("content-type") == Some("text/event-stream")
                    && response.header("ringway-hops") == Some("0")
                    && String::from_utf8_lossy(response.body).contains(r#""result""#)
            }
            Expect::NewSession => response.header("mcp-session-id").is_some(),
            Expect::Page { starts_session } => {
                response.body.len() == backend::PAGE_LEN
                    && set_cookies(response).any(backend::is_session_cookie) == starts_session
            }
        };
        let is_ok = response.head.starts_with("HTTP/1.1 200");
        let shown = &response.body[..response.body.len().min(QUOTED_BYTES)];
        ensure!(right && is_ok, "not {self:?}: {}{}", response.head, String::from_utf8_lossy(shown));
        Ok(())
    }
}

/// Bytes of an unexpected response body to quote in the error.
const QUOTED_BYTES: usize = 1_000;

/// A load on one address.
#[derive(Debug, Clone)]
pub(super) struct Load {
    pub(super) at: SocketAddr,
    pub(super) tls: Option<https::Client>,
    pub(super) requests: Arc<[Arc<[u8]>]>,
    pub(super) order: Order,
    pub(super) expect: Expect,
}

/// Which connection sends which request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Order {
    /// Each request has its own connection.
    Fixed,
    /// Each connection sends all requests in turn, so that fast requests are not sent more often than slow ones.
    InTurn { connections: usize },
}

/// The schedule on which requests are sent.
#[derive(Debug, Clone, Copy)]
pub(super) enum Pace {
    /// Closed loop: each request follows the previous response.
    Closed { time: Duration },
    /// Closed loop, for a total number of requests.
    Counted { requests: u64 },
    /// Open loop: a fixed total rate, on a precomputed schedule.
    Open { per_second: u32, time: Duration },
}

/// The results of a load run.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) answered: u64,
    pub(super) took: Duration,
    /// Only for an open loop. A request delayed by the previous response counts from its due time; one delayed by the 1 ms
    /// timer counts from when it was sent.
    pub(super) latencies: Vec<Duration>,
}

impl Outcome {
    /// Waits for loads that run concurrently and adds up their outcomes.
    pub(super) async fn combine(mut running: JoinSet<anyhow::Result<Outcome>>) -> anyhow::Result<Outcome> {
        let mut all = Outcome::default();
        while let Some(one) = running.join_next().await {
            all.add(one??);
        }
        Ok(all)
    }

    fn add(&mut self, other: Outcome) {
        self.answered += other.answered;
        self.took = self.took.max(other.took);
        self.latencies.extend(other.latencies);
    }

    pub(super) fn per_second(&self) -> f64 {
        self.answered as f64 / self.took.as_secs_f64()
    }
}

impl Load {
    pub(super) fn new_sessions(at: SocketAddr) -> Load {
        let requests = vec![initialize(at); CONNECTIONS].into();
        Load { at, tls: None, requests, order: Order::Fixed, expect: Expect::NewSession }
    }

    /// Returns the endless requests of the connection with this index.
    pub(super) fn requests_of(&self, connection: usize) -> impl Iterator<Item = Arc<[u8]>> + use<> {
        let requests = self.requests.clone();
        let (first, step) = match self.order {
            Order::Fixed => (connection, 0),
            Order::InTurn { connections } => (connection * requests.len() / connections, 1),
        };
        (0..).map(move |sent| requests[(first + sent * step) % requests.len()].clone())
    }

    /// Runs the load over new connections.
    pub(super) async fn run(&self, pace: Pace) -> anyhow::Result<Outcome> {
        self.connect().await?.run(pace).await
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Connections> {
        let count = match self.order {
            Order::Fixed => self.requests.len(),
            Order::InTurn { connections } => connections,
        };
        let mut all = Vec::with_capacity(count);
        for index in 0..count {
            let client = connect(self.at, self.tls.as_ref()).await?;
            all.push(Connection { client, requests: Box::new(self.requests_of(index)), expect: self.expect });
        }
        Ok(Connections(all))
    }
}

/// A client with or without TLS.
pub(super) type AnyClient = Client<Box<dyn Transport>>;

/// rustls alone would read 4 KiB at a time, and the load generator could not keep a product busy.
const TLS_READ_LEN: usize = 64 * 1024;

pub(super) async fn connect(at: SocketAddr, tls: Option<&https::Client>) -> anyhow::Result<AnyClient> {
    let tcp = TcpStream::connect(at).await.with_context(|| format!("connecting to {at}"))?;
    tcp.set_nodelay(true)?;
    let transport: Box<dyn Transport> = match tls {
        Some(tls) => Box::new(tls.handshake(at, BufReader::with_capacity(TLS_READ_LEN, tcp)).await?),
        None => Box::new(tcp),
    };
    Ok(Client::new(transport, READ_TIMEOUT))
}

/// The open connections of a load. Each run continues with their next requests.
pub(super) struct Connections(Vec<Connection>);

impl Connections {
    pub(super) async fn run(&mut self, pace: Pace) -> anyhow::Result<Outcome> {
        let count = self.0.len() as u32;
        let begin = Instant::now();
        let mut running = Vec::new();
        for (turn, mut connection) in (0..).zip(self.0.drain(..)) {
            running.push(tokio::spawn(async move {
                (connection.run(pace, begin, turn, count).await, connection)
            }));
        }
        let mut all = Outcome::default();
        for (outcome, connection) in try_join_all(running).await? {
            all.add(outcome?);
            self.0.push(connection);
        }
        Ok(Outcome { took: begin.elapsed(), ..all })
    }
}

struct Connection {
    client: AnyClient,
    requests: Box<dyn Iterator<Item = Arc<[u8]>> + Send>,
    expect: Expect,
}

impl Connection {
    /// Sends this connection's share of a load, as number `turn` of `count` connections.
    async fn run(&mut self, pace: Pace, begin: Instant, turn: u32, count: u32) -> anyhow::Result<Outcome> {
        let mut outcome = Outcome::default();
        match pace {
            Pace::Closed { time } => {
                while outcome.answered == 0 || begin.elapsed() < time {
                    self.call(&mut outcome).await?;
                }
            }
            Pace::Counted { requests } => {
                let before = |turn: u32| requests * u64::from(turn) / u64::from(count);
                for _ in before(turn)..before(turn + 1) {
                    self.call(&mut outcome).await?;
                }
            }
            Pace::Open { per_second, time } => {
                let offsets =
                    (turn..).step_by(count as usize).map(|nth| Duration::from_secs(nth.into()) / per_second);
                for due in offsets.take_while(|offset| *offset < time).map(|offset| begin + offset) {
                    let is_late = Instant::now() > due;
                    if !is_late {
                        tokio::time::sleep_until(due).await;
                    }
                    let from = if is_late { due } else { Instant::now() };
                    self.call(&mut outcome).await?;
                    outcome.latencies.push(from.elapsed());
                }
            }
        }
        Ok(outcome)
    }

    async fn call(&mut self, outcome: &mut Outcome) -> anyhow::Result<()> {
        let request = self.requests.next().expect("the requests repeat forever");
        self.expect.check(&self.client.exchange(&request).await?)?;
        outcome.answered += 1;
        Ok(())
    }
}
