//! Opens connections to a server: TCP or TLS, directly or through a proxy, or a Unix socket.

use super::credentials::Credentials;
use super::keep_alive::KeepAlive;
use crate::reachability::{Reachability, UNKNOWN_NAME_REMEDY, is_local_resource_error};
use crate::timers::{CONNECT_TIMEOUT, KEEPALIVE, RETRANSMISSION_TIMEOUT};
use hyper::http::uri::Scheme;
use ringway_config::{HttpServer, HttpVersion, ServerAddress, Upstream};
use ringway_http::proxy::{self, Proxy};
use ringway_http::tls::client::{TlsStream, is_http_2, is_untrusted};
use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
use rustls::Error::{InvalidCertificate, InvalidMessage};
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// One of the addresses that an upstream's name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResolvedAddress {
    pub(crate) address: SocketAddr,
    /// `host:port`, if DNS gives each server its own name (SRV).
    pub(crate) host: Option<Arc<str>>,
}

/// Opens connections to one replica of an upstream.
#[derive(Debug)]
pub(super) struct Dialer {
    target: DialTarget,
    /// The name to verify, if the server uses TLS.
    tls_name: Option<String>,
    version: HttpVersion,
    /// Appended to connection errors.
    proxy_hint: Option<&'static str>,
    credentials: Arc<Credentials>,
    reachability: Arc<Reachability>,
    pub(super) keep_alive: Arc<KeepAlive>,
}

#[derive(Debug)]
enum DialTarget {
    /// `host:port`
    Name(Arc<str>),
    Address(SocketAddr),
    /// A `host:port` that the proxy resolves.
    Tunnel(&'static Proxy, Arc<str>),
    /// A proxy that forwards each request.
    Forward(&'static Proxy),
    Unix(Arc<Path>),
}

impl Dialer {
    /// Creates a dialer for `resolved` or, without one, for the server's URL.
    pub(super) fn new(
        server: &HttpServer,
        credentials: Arc<Credentials>,
        resolved: Option<&ResolvedAddress>,
        reachability: Arc<Reachability>,
    ) -> Self {
        let target = match (resolved, server.url.server()) {
            (Some(resolved), _) => DialTarget::Address(resolved.address),
            (None, ServerAddress::Tcp { address, is_tls }) => match proxy::select(address, *is_tls) {
                Some(proxy) => DialTarget::Tunnel(proxy, address.clone()),
                None => DialTarget::Name(address.clone()),
            },
            (None, ServerAddress::Unix(path)) => DialTarget::Unix(path.clone()),
        };

        let tls_name = match server.url.server() {
            ServerAddress::Tcp { address, is_tls: true } => {
                let host = resolved.and_then(|resolved| resolved.host.as_deref()).unwrap_or(address);
                let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
                let name = credentials.tls_name().unwrap_or(name);
                Some(name.trim_start_matches('[').trim_end_matches(']').to_owned())
            }
            ServerAddress::Tcp { is_tls: false, .. } | ServerAddress::Unix(_) => None,
        };

        let version = match server.settings.http_version {
            HttpVersion::Auto if tls_name.is_none() => HttpVersion::Http1, // negotiation needs TLS
            version @ (HttpVersion::Auto | HttpVersion::Http1 | HttpVersion::Http2) => version,
        };
        let keep_alive = KeepAlive::new(server.settings.idle_time_max);
        Self {
            target,
            tls_name,
            version,
            proxy_hint: proxy_hint(server),
            credentials,
            reachability,
            keep_alive,
        }
    }

    /// Returns the dialer to use if a proxy forbids this one's tunnels. TLS and HTTP/2 need a tunnel.
    pub(super) fn without_tunnel(&self, server: &HttpServer) -> Option<Self> {
        let DialTarget::Tunnel(proxy, _) = self.target else { return None };
        (self.tls_name.is_none() && self.version == HttpVersion::Http1).then(|| Self {
            target: DialTarget::Forward(proxy),
            ..Self::new(server, self.credentials.clone(), None, self.reachability.clone())
        })
    }

    /// Returns the proxy, if connections end there.
    pub(super) fn forwarding_proxy(&self) -> Option<&'static Proxy> {
        if let DialTarget::Forward(proxy) = self.target { Some(proxy) } else { None }
    }

    pub(super) fn scheme(&self) -> Scheme {
        if self.tls_name.is_some() { Scheme::HTTPS } else { Scheme::HTTP }
    }

    /// Returns the HTTP version for all requests except upgrades.
    pub(super) fn version(&self) -> HttpVersion {
        self.version
    }

    /// Opens a connection. Unless `version` is HTTP/1.1, a TLS server is offered both versions.
    pub(super) async fn connect(&self, version: HttpVersion) -> io::Result<UpstreamSocket> {
        let connecting = self.reachability.connect(CONNECT_TIMEOUT, self.open(version != HttpVersion::Http1));
        Box::pin(connecting).await.map_err(|error| self.explain(error))
    }

    /// Adds the role of the proxy to a connection error.
    fn explain(&self, error: io::Error) -> io::Error {
        let message = match (&self.target, self.proxy_hint) {
            (DialTarget::Tunnel(proxy, _) | DialTarget::Forward(proxy), _)
                if error.kind() == io::ErrorKind::TimedOut =>
            {
                format!("no connection through {proxy} within {CONNECT_TIMEOUT:?}")
            }
            (_, Some(hint)) if !is_local_resource_error(&error) => format!("{error}; {hint}"),
            _ => return error,
        };
        io::Error::new(error.kind(), message)
    }

    async fn open(&self, offer_http_2: bool) -> io::Result<UpstreamSocket> {
        let stream = match &self.target {
            DialTarget::Unix(path) => return Ok(UpstreamSocket::Unix(UnixStream::connect(path).await?)),
            DialTarget::Name(name) => TcpStream::connect(&*resolve(name).await?).await?,
            DialTarget::Address(address) => TcpStream::connect(address).await?,
            DialTarget::Tunnel(proxy, address) => proxy.connect(address).await?,
            DialTarget::Forward(proxy) => proxy.connect_to_forward().await?,
        };

        stream.set_nodelay(true)?;
        let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE); // some sandboxes lack these options
        let Some(name) = &self.tls_name else { return Ok(UpstreamSocket::Tcp(stream)) };
        let connector =
            self.credentials.tls().ok_or_else(|| io::Error::other("its TLS settings can't be read"))?;
        let connected = connector.connect(name, stream, offer_http_2).await;
        Ok(UpstreamSocket::Tls(Box::new(connected.map_err(add_tls_remedy)?)))
    }
}

/// Returns whether connections to the upstream go through a proxy.
pub(crate) fn is_proxied(upstream: &Upstream) -> bool {
    upstream.server().is_some_and(|server| match server.url.server() {
        ServerAddress::Tcp { address, is_tls } => proxy::select(address, *is_tls).is_some(),
        ServerAddress::Unix(_) => false,
    })
}

/// Returns a remedy for connection errors, if the node ignores a proxy variable that applies to the server.
pub(crate) fn proxy_hint(server: &HttpServer) -> Option<&'static str> {
    match server.url.server() {
        ServerAddress::Tcp { address, is_tls } => proxy::unused_proxy_hint(address, *is_tls),
        ServerAddress::Unix(_) => None,
    }
}

/// Resolves `name`. The error includes the remedy, because it replaces the replica's last error.
async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    match ringway_os::names::lookup_authority(name).await {
        Ok(addresses) => Ok(addresses),
        Err(error) if is_local_resource_error(&error) => Err(error),
        Err(error) => Err(io::Error::new(error.kind(), format!("{error}; {UNKNOWN_NAME_REMEDY}"))),
    }
}

/// Appends a remedy to TLS errors.
fn add_tls_remedy(error: io::Error) -> io::Error {
    const UNTRUSTED: &str =
        "its authority is not trusted on this machine: set upstream_tls = { ca = \"...\" }";
    let advice = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        _ if is_untrusted(&error) => UNTRUSTED,
        Some(InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "the certificate is for another name: use that in the URL, or set upstream_tls = { name = \"...\" }"
        }
        Some(InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            "the port does not speak TLS: write http:// in the URL, or use the server's TLS port"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}; {advice}"))
}

#[derive(Debug)]
pub(super) enum UpstreamSocket {
    Tcp(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Unix(UnixStream),
}

impl UpstreamSocket {
    /// Returns whether the TLS handshake did not negotiate HTTP/2.
    pub(super) fn has_declined_http_2(&self) -> bool {
        matches!(self, Self::Tls(stream) if !is_http_2(stream))
    }

    /// Fails the connection when data or probes stay unacknowledged for 30 s, instead of 15 minutes. Not for large
    /// HTTP/1.1 uploads, which it would also end if the server is slow to read them.
    pub(super) fn limit_retransmissions(&self) {
        let tcp = match self {
            Self::Tcp(stream) => stream,
            Self::Tls(stream) => stream.get_ref().0,
            Self::Unix(_) => return,
        };
        ringway_os::sys::current().limit_retransmissions(tcp, RETRANSMISSION_TIMEOUT);
    }

    /// Checks with a system call whether the server has closed the connection.
    pub(super) fn is_closed_by_peer(&self) -> bool {
        let socket = match self {
            Self::Tcp(stream) => SockRef::from(stream),
            Self::Tls(stream) => SockRef::from(stream.get_ref().0),
            Self::Unix(stream) => SockRef::from(stream),
        };
        match socket.peek(&mut [std::mem::MaybeUninit::uninit()]) {
            Ok(len) => len == 0,
            Err(error) => error.kind() != io::ErrorKind::WouldBlock,
        }
    }

    /// Returns whether the server has neither closed the connection nor sent unsolicited data. Makes no system call
    /// unless readiness was reported.
    pub(super) fn is_open(&mut self) -> bool {
        let result = match self {
            Self::Tcp(stream) => stream.try_read(&mut [0]),
            Self::Unix(stream) => stream.try_read(&mut [0]),
            // Poll the TLS layer, not the socket: a server may send session tickets and key updates at any time.
            Self::Tls(stream) => {
                let mut byte = [0];
                let mut cx = Context::from_waker(Waker::noop());
                return Pin::new(stream).poll_read(&mut cx, &mut ReadBuf::new(&mut byte)).is_pending();
            }
        };
        result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

impl AsyncRead for UpstreamSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for UpstreamSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, data),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, data),
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, data),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Self::Unix(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, data),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, data),
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, data),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_lookup_names_the_remedy() {
        let error = resolve("no\0host:80").await.expect_err("it fails without a DNS query");
        assert!(error.to_string().ends_with(UNKNOWN_NAME_REMEDY), "{error}");
    }
}
