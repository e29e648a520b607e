//! A handwritten HTTP/1.1 client connection. A library client would take CPU time from the measured processes.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A node holds a request for at most 10 s, so a slower response indicates a bug.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// The TLS client config and the expected server name.
#[derive(Debug, Clone)]
pub(super) struct TlsOptions {
    pub(super) config: Arc<ClientConfig>,
    pub(super) name: ServerName<'static>,
}

/// A complete response, borrowed from the read buffer.
#[derive(Debug)]
pub(super) struct RawResponse<'a> {
    pub(super) head: &'a str,
    /// A chunked body includes its framing.
    pub(super) body: &'a [u8],
}

impl<'a> RawResponse<'a> {
    pub(super) fn header(&self, name: &str) -> Option<&'a str> {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(':'));
        lines.find(|(named, _)| named.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}

/// A byte stream with or without TLS.
trait Io: AsyncRead + AsyncWrite + Debug + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Debug + Unpin + Send> Io for T {}

/// A keep-alive client connection.
#[derive(Debug)]
pub(super) struct Client {
    stream: Box<dyn Io>,
    read: Vec<u8>,
}

impl Client {
    pub(super) async fn connect(at: SocketAddr) -> anyhow::Result<Client> {
        Client::connect_with_tls(at, None).await
    }

    /// Connects to `at`, over TLS if `trust` is given.
    pub(super) async fn connect_with_tls(
        at: SocketAddr,
        trust: Option<&TlsOptions>,
    ) -> anyhow::Result<Client> {
        let stream = TcpStream::connect(at).await.with_context(|| format!("connecting to {at}"))?;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Io> = match trust {
            None => Box::new(stream),
            Some(TlsOptions { config, name }) => {
                let handshake = TlsConnector::from(config.clone()).connect(name.clone(), stream);
                Box::new(handshake.await.with_context(|| format!("TLS with {at}"))?)
            }
        };
        Ok(Client { stream, read: Vec::with_capacity(4096) })
    }

    pub(super) async fn exchange(&mut self, request: &[u8]) -> anyhow::Result<RawResponse<'_>> {
        self.read.clear();
        self.stream.write_all(request).await.context("writing a request")?;
        self.stream.flush().await.context("writing a request")?;
        let head_len = loop {
            self.read_more().await?;
            if let Some(at) = self.read.windows(4).position(|bytes| bytes == b"\r\n\r\n") {
                break at + 4;
            }
        };
        let head = str::from_utf8(&self.read[..head_len]).context("a head that is no text")?;
        let response = RawResponse { head, body: &[] };
        if let Some(announced) = response.header("content-length") {
            let len = head_len + announced.parse::<usize>()?;
            self.read.reserve(len.saturating_sub(self.read.len()));
            while self.read.len() < len {
                self.read_more().await?;
            }
        } else if !head.starts_with("HTTP/1.1 204") {
            ensure!(response.header("transfer-encoding") == Some("chunked"), "no length: {head}");
            while !self.read.ends_with(b"\r\n0\r\n\r\n") {
                self.read_more().await?;
            }
        }
        let (head, body) = self.read.split_at(head_len);
        Ok(RawResponse { head: str::from_utf8(head)?, body })
    }

    async fn read_more(&mut self) -> anyhow::Result<()> {
        let read = tokio::time::timeout(RESPONSE_TIMEOUT, self.stream.read_buf(&mut self.read)).await;
        if read.context("no answer in time")?.context("reading an answer")? == 0 {
            bail!("the connection ended before its answer")
        }
        Ok(())
    }
}
