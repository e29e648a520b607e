//! The load generator: sends prebuilt requests over keep-alive connections and checks every response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::real::keep_alive::{Client, RawResponse};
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

/// Builds a tool call whose request and response bodies both have `len` bytes.
pub(super) fn sized_call(at: SocketAddr, session: &str, len: usize) -> Arc<[u8]> {
    let text = "x".repeat(len.saturating_sub(call_body("").len()));
    let headers = session_headers(session) + &format!("{}: {len}\r\n", backend::RESPONSE_LEN_HEADER);
    post(at, &headers, &call_body(&text))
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
        };
        let is_ok = response.head.starts_with("HTTP/1.1 200");
        let shown = &response.body[..response.body.len().min(QUOTED_BYTES)];
        ensure!(right && is_ok, "not {self:?}: {}{}", response.head, String::from_utf8_lossy(shown));
        Ok(())
    }
}

/// Bytes of an unexpected response body to quote in the error.
const QUOTED_BYTES: usize = 1_000;

/// A load on one address, with one connection per request.
#[derive(Debug, Clone)]
pub(super) struct Load {
    pub(super) at: SocketAddr,
    pub(super) requests: Arc<[Arc<[u8]>]>,
    /// Whether each connection sends all requests in turn, instead of repeating its own. In a closed loop, fast requests
    /// would otherwise be sent more often than slow ones.
    pub(super) rotates: bool,
    pub(super) expect: Expect,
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
    /// Sorted latencies. A request delayed by the previous response counts from its due time; one delayed by the 1 ms
    /// timer counts from when it was sent.
    pub(super) latencies: Vec<Duration>,
}

impl Outcome {
    /// Waits for loads that run concurrently and adds up their outcomes.
    pub(super) async fn combine(mut running: JoinSet<anyhow::Result<Outcome>>) -> anyhow::Result<Outcome> {
        let mut all = Outcome::default();
        while let Some(one) = running.join_next().await {
            let one = one??;
            all.answered += one.answered;
            all.took = all.took.max(one.took);
            all.latencies.extend(one.latencies);
        }
        all.latencies.sort_unstable();
        Ok(all)
    }
    pub(super) fn per_second(&self) -> f64 {
        self.answered as f64 / self.took.as_secs_f64()
    }

    pub(super) fn percentile(&self, percent: usize) -> Duration {
        let at = (self.latencies.len() * percent / 100).min(self.latencies.len().saturating_sub(1));
        self.latencies.get(at).copied().unwrap_or_default()
    }
}

impl Load {
    pub(super) fn new_sessions(at: SocketAddr) -> Load {
        let requests = vec![initialize(at); CONNECTIONS].into();
        Load { at, requests, rotates: false, expect: Expect::NewSession }
    }

    /// Returns the endless requests of the connection with this index.
    pub(super) fn requests_of(&self, connection: usize) -> impl Iterator<Item = Arc<[u8]>> + use<> {
        let (requests, step) = (self.requests.clone(), usize::from(self.rotates));
        (0..).map(move |sent| requests[(connection + sent * step) % requests.len()].clone())
    }

    /// Runs the load over new connections.
    pub(super) async fn run(&self, pace: Pace) -> anyhow::Result<Outcome> {
        self.run_over(self.connect().await?, pace).await
    }

    /// Opens one connection per request.
    pub(super) async fn connect(&self) -> anyhow::Result<Vec<Client>> {
        let mut clients = Vec::with_capacity(self.requests.len());
        for _ in 0..self.requests.len() {
            clients.push(Client::connect(self.at).await?);
        }
        Ok(clients)
    }

    /// Runs the load over existing connections, so that connecting is not measured.
    pub(super) async fn run_over(&self, clients: Vec<Client>, pace: Pace) -> anyhow::Result<Outcome> {
        let count = clients.len() as u32;
        let begin = Instant::now();
        let mut running = JoinSet::new();
        for (turn, client) in (0..).zip(clients) {
            let calls = self.requests_of(turn as usize);
            let expect = self.expect;
            match pace {
                Pace::Closed { time } => {
                    running.spawn(closed_loop(client, calls, expect, begin + time, u64::MAX))
                }
                Pace::Counted { requests } => {
                    let share = requests / u64::from(count)
                        + u64::from(u64::from(turn) < requests % u64::from(count));
                    running.spawn(closed_loop(client, calls, expect, begin + COUNTED_TIMEOUT, share))
                }
                Pace::Open { per_second, time } => {
                    let every = Duration::from_secs(1) * count / per_second;
                    let first = begin + every * turn / count;
                    running.spawn(open_loop(client, calls, expect, first, every, begin + time))
                }
            };
        }
        let all = Outcome::combine(running).await?;
        Ok(Outcome { took: begin.elapsed(), ..all })
    }
}

/// The time limit of a load that runs for a number of requests.
const COUNTED_TIMEOUT: Duration = Duration::from_secs(300);

async fn closed_loop(
    mut client: Client,
    mut requests: impl Iterator<Item = Arc<[u8]>>,
    expect: Expect,
    end: Instant,
    count: u64,
) -> anyhow::Result<Outcome> {
    let mut outcome = Outcome::default();
    while outcome.answered < count
        && Instant::now() < end
        && let Some(request) = requests.next()
    {
        expect.check(&client.exchange(&request).await?)?;
        outcome.answered += 1;
    }
    Ok(outcome)
}

async fn open_loop(
    mut client: Client,
    mut requests: impl Iterator<Item = Arc<[u8]>>,
    expect: Expect,
    first: Instant,
    every: Duration,
    end: Instant,
) -> anyhow::Result<Outcome> {
    let mut outcome = Outcome::default();
    let mut due = first;
    while due < end
        && let Some(request) = requests.next()
    {
        let is_late = Instant::now() > due;
        if !is_late {
            tokio::time::sleep_until(due).await;
        }
        let from = if is_late { due } else { Instant::now() };
        expect.check(&client.exchange(&request).await?)?;
        outcome.latencies.push(from.elapsed());
        outcome.answered += 1;
        due += every;
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sized_call_has_requested_body_length() {
        let at = SocketAddr::from(([127, 0, 0, 1], 80));
        let request = sized_call(at, "s", 1_024);
        let text = str::from_utf8(&request).expect("text");
        let (head, body) = text.split_once("\r\n\r\n").expect("a head");
        assert!(head.contains("content-length: 1024") && head.contains("x-bench-answer-len: 1024"), "{head}");
        assert_eq!(body.len(), 1_024);
        let json: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(json["method"], "tools/call");
    }
}
