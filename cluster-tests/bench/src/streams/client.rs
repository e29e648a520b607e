//! Reads the timestamps that the backend sends on an event stream.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use cluster_tests::real::keep_alive::Client;

use super::super::backend;

/// An open event stream.
#[derive(Debug)]
pub(super) struct Stream {
    client: Client,
    lines: TimestampParser,
}

impl Stream {
    /// Opens a stream on which the server sends one timestamp, or one per `tick`. Returns it with the time to the first
    /// event.
    pub(super) async fn open(
        at: SocketAddr,
        session: &str,
        tick: Option<Duration>,
    ) -> anyhow::Result<(Stream, Duration)> {
        let client = Client::connect(at).await?;
        let tick =
            tick.map_or_else(String::new, |tick| format!("{}: {}\r\n", backend::TICK_MS, tick.as_millis()));
        let head = format!(
            "GET /mcp HTTP/1.1\r\nhost: {at}\r\naccept: text/event-stream\r\nmcp-session-id: {session}\r\n{tick}\r\n"
        );
        let mut stream = Stream { client, lines: TimestampParser::default() };
        let started = Instant::now();
        stream.client.write(head.as_bytes()).await?;
        let response = stream.client.read_head().await.with_context(|| format!("a stream at {at}"))?;
        ensure!(response.status()? == 200, "{}", response.head);
        stream.read_timestamps().await.with_context(|| format!("the first event of a stream at {at}"))?;
        Ok((stream, started.elapsed()))
    }

    /// Reads the next events and returns their latencies, based on the server's timestamps.
    pub(super) async fn read_latencies(&mut self) -> anyhow::Result<Vec<Duration>> {
        let timestamps = self.read_timestamps().await?;
        let now = backend::clock_ns();
        let delay = |timestamp: u128| {
            Duration::from_nanos(u64::try_from(now.saturating_sub(timestamp)).unwrap_or(u64::MAX))
        };
        Ok(timestamps.into_iter().map(delay).collect())
    }

    /// Reads at least one event and returns the timestamps.
    async fn read_timestamps(&mut self) -> anyhow::Result<Vec<u128>> {
        loop {
            let data = self.client.next_data().await?.context("the stream ended")?;
            let timestamps = self.lines.feed(data);
            if !timestamps.is_empty() {
                return Ok(timestamps);
            }
        }
    }
}

/// Splits a body into lines and extracts the timestamps, ignoring all other lines.
#[derive(Debug, Default)]
struct TimestampParser {
    partial_line: Vec<u8>,
}

impl TimestampParser {
    fn feed(&mut self, bytes: &[u8]) -> Vec<u128> {
        let mut timestamps = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial_line.extend_from_slice(piece);
            if !piece.ends_with(b"\n") {
                break;
            }
            let line = String::from_utf8_lossy(&self.partial_line);
            let line = line.trim_end();
            timestamps.extend(line.strip_prefix("data: ").and_then(|time| time.parse::<u128>().ok()));
            self.partial_line.clear();
        }
        timestamps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_timestamps_split_at_any_offset() {
        let text = b"id: 0\ndata: 123\n\n: ping\n\nid: 1\ndata: 456\n\n";
        for cut in 0..text.len() {
            let mut lines = TimestampParser::default();
            let timestamps = [lines.feed(&text[..cut]), lines.feed(&text[cut..])].concat();
            assert_eq!(timestamps, [123, 456], "cut at {cut}");
        }
    }
}
