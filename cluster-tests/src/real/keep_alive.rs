//! A handwritten HTTP/1.1 keep-alive client, for the benchmark and the training workload.
//!
//! The caller formats each request, and so controls the order and case of its headers. Responses are borrowed from the
//! read buffer: a library client would take CPU time and memory from the measured processes.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// A node holds a request for at most 10 s, so a longer silence indicates a bug.
pub const READ_TIMEOUT: Duration = Duration::from_secs(12);

/// A connection with or without TLS.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// A response, borrowed from the read buffer.
#[derive(Debug)]
pub struct RawResponse<'a> {
    pub head: &'a str,
    /// A chunked body includes its framing.
    pub body: &'a [u8],
}

impl<'a> RawResponse<'a> {
    pub fn status(&self) -> anyhow::Result<u16> {
        let status = self.head.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok());
        status.with_context(|| format!("no HTTP/1.1 response: {}", self.head))
    }

    pub fn header(&self, name: &str) -> Option<&'a str> {
        let mut fields = self.head.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}

/// A client with one connection, and one request in flight at a time.
#[derive(Debug)]
pub struct Client<Io = TcpStream> {
    io: Io,
    read_timeout: Duration,
    buffer: Vec<u8>,
    /// The number of bytes at the start of `buffer` that have been parsed.
    parsed_len: usize,
    body: BodyState,
}

/// What follows in the current response's body.
#[derive(Debug, Clone, Copy)]
enum BodyState {
    /// The remaining bytes of a body with a length. Zero also after a chunked body.
    Sized(usize),
    ChunkSize,
    /// The remaining bytes of a chunk, before its line break.
    Chunk(usize),
    Trailers,
}

impl Client {
    pub async fn connect(to: SocketAddr) -> anyhow::Result<Client> {
        let stream = TcpStream::connect(to).await.with_context(|| format!("connecting to {to}"))?;
        stream.set_nodelay(true)?;
        Ok(Client::new(stream, READ_TIMEOUT))
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin> Client<Io> {
    pub fn new(io: Io, read_timeout: Duration) -> Client<Io> {
        let buffer = Vec::with_capacity(4096);
        Client { io, read_timeout, buffer, parsed_len: 0, body: BodyState::Sized(0) }
    }

    /// Sends a request and reads the whole response.
    pub async fn exchange(&mut self, request: &[u8]) -> anyhow::Result<RawResponse<'_>> {
        self.write(request).await?;
        let head_len = self.read_head().await?.head.len();
        if let BodyState::Sized(len) = self.body {
            self.buffer.reserve((head_len + len).saturating_sub(self.buffer.len()));
        }
        while self.parse_data().await?.is_some() {}

        let (head, body) = self.buffer[..self.parsed_len].split_at(head_len);
        Ok(RawResponse { head: str::from_utf8(head)?, body })
    }

    /// Sends a request, or a part of one.
    pub async fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.io.write_all(bytes).await.context("writing a request")?;
        self.io.flush().await.context("writing a request")
    }

    /// Reads the head of a response. Read all of the body with [`Self::next_data`] before the next request.
    pub async fn read_head(&mut self) -> anyhow::Result<RawResponse<'_>> {
        self.discard_parsed();
        let head = self.parse_until(b"\r\n\r\n").await?;
        let head = str::from_utf8(&self.buffer[head]).context("the response head is not UTF-8")?;
        let response = RawResponse { head, body: &[] };

        self.body = if let Some(len) = response.header("content-length") {
            BodyState::Sized(len.parse().context("an invalid length")?)
        } else if head.starts_with("HTTP/1.1 204") {
            BodyState::Sized(0)
        } else if response.header("transfer-encoding") == Some("chunked") {
            BodyState::ChunkSize
        } else {
            bail!("a response without a length: {head}")
        };
        Ok(response)
    }

    /// Returns the next part of the body without its framing, or `None` at the end. Cancel safe.
    pub async fn next_data(&mut self) -> anyhow::Result<Option<&[u8]>> {
        self.discard_parsed();
        let data = self.parse_data().await?;
        Ok(data.map(|data| &self.buffer[data]))
    }

    fn discard_parsed(&mut self) {
        self.buffer.drain(..self.parsed_len);
        self.parsed_len = 0;
    }

    /// Returns the position of the body's next part in the buffer.
    async fn parse_data(&mut self) -> anyhow::Result<Option<Range<usize>>> {
        loop {
            match self.body {
                BodyState::Sized(0) => return Ok(None),
                BodyState::Sized(len) => {
                    let data = self.parse_up_to(len).await?;
                    self.body = BodyState::Sized(len - data.len());
                    return Ok(Some(data));
                }
                BodyState::ChunkSize => {
                    let line = self.parse_until(b"\r\n").await?;
                    let len = parse_chunk_size(&self.buffer[line])?;
                    self.body = if len == 0 { BodyState::Trailers } else { BodyState::Chunk(len) };
                }
                BodyState::Chunk(0) => {
                    ensure!(self.parse_until(b"\r\n").await?.len() == 2, "a chunk is longer than its size");
                    self.body = BodyState::ChunkSize;
                }
                BodyState::Chunk(len) => {
                    let data = self.parse_up_to(len).await?;
                    self.body = BodyState::Chunk(len - data.len());
                    return Ok(Some(data));
                }
                BodyState::Trailers => {
                    if self.parse_until(b"\r\n").await?.len() == 2 {
                        self.body = BodyState::Sized(0);
                    }
                }
            }
        }
    }

    /// Consumes between one and `len_max` bytes, and returns their position.
    async fn parse_up_to(&mut self, len_max: usize) -> anyhow::Result<Range<usize>> {
        let start = self.parsed_len;
        if start == self.buffer.len() {
            self.read_more().await?;
        }
        self.parsed_len += len_max.min(self.buffer.len() - start);
        Ok(start..self.parsed_len)
    }

    /// Consumes the bytes up to and including `end`, and returns their position.
    async fn parse_until<const LEN: usize>(&mut self, end: &[u8; LEN]) -> anyhow::Result<Range<usize>> {
        let start = self.parsed_len;
        loop {
            if let Some(offset) = self.buffer[start..].windows(LEN).position(|bytes| bytes == end) {
                self.parsed_len += offset + LEN;
                return Ok(start..self.parsed_len);
            }
            self.read_more().await?;
        }
    }

    async fn read_more(&mut self) -> anyhow::Result<()> {
        let read = tokio::time::timeout(self.read_timeout, self.io.read_buf(&mut self.buffer)).await;
        let len = read.context("no answer in time")?.context("reading an answer")?;
        ensure!(len > 0, "the connection ended before its answer");
        Ok(())
    }
}

fn parse_chunk_size(line: &[u8]) -> anyhow::Result<usize> {
    let line = String::from_utf8_lossy(line);
    let digits = line.split(';').next().unwrap_or_default().trim();
    usize::from_str_radix(digits, 16).with_context(|| format!("no chunk size: {line}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use super::*;
    use tokio::io::DuplexStream;

    const CHUNKS: &str = "3\r\nabc\r\nA\r\n0123456789\r\n0\r\n\r\n";

    /// Returns a client that receives a chunked and then a sized response, in reads of at most `read_len` bytes.
    fn client(read_len: usize) -> Client<DuplexStream> {
        let (io, mut server) = tokio::io::duplex(read_len);
        let chunked = format!("HTTP/1.1 200 OK\r\nx: 1\r\ntransfer-encoding: chunked\r\n\r\n{CHUNKS}");
        let responses = chunked + "HTTP/1.1 202 Accepted\r\ncontent-length: 4\r\n\r\nlast";
        tokio::spawn(async move {
            server.write_all(responses.as_bytes()).await.unwrap();
            std::future::pending::<()>().await;
        });
        Client::new(io, READ_TIMEOUT)
    }

    #[tokio::test]
    async fn reads_sized_and_chunked_bodies_split_anywhere() {
        for read_len in 1..140 {
            let mut client = client(read_len);
            for (status, expected) in [(200, "abc0123456789"), (202, "last")] {
                assert_eq!(client.read_head().await.unwrap().status().unwrap(), status);
                let mut body = Vec::new();
                while let Some(data) = client.next_data().await.unwrap() {
                    body.extend_from_slice(data);
                }
                assert_eq!(body, expected.as_bytes(), "reads of {read_len} bytes");
            }
        }
    }

    #[tokio::test]
    async fn exchange_returns_body_with_framing() {
        for read_len in 1..140 {
            let mut client = client(read_len);
            for (header, body) in [(Some("1"), CHUNKS), (None, "last")] {
                let response = client.exchange(b"").await.unwrap();
                assert_eq!((response.header("X"), response.body), (header, body.as_bytes()));
            }
        }
    }
}
