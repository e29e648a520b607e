//! Reads the PROXY protocol's header, with which a TCP balancer reports its client's address, and whether that client uses TLS.
//!
//! The header is optional, so that nodes and balancers can be changed one at a time. That gives a trusted proxy no new
//! power, since it may already name any client in `X-Forwarded-For`.

use crate::failures::{Failure, FailureReason, Failures};
use crate::timers::PROXY_HEADER_POLL;
use arc_swap::ArcSwap;
use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use ringway_config::Config;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// The first bytes of versions 1 and 2. No HTTP request or TLS handshake begins with them.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
/// Version 1 has at most 107 bytes. Balancers add a few hundred bytes of extensions to version 2.
const HEADER_LEN_MAX: usize = 4 * 1024;

/// What the configuration says about the TCP balancers in front of the node.
#[derive(Debug, Default)]
pub struct ProxySenders {
    /// The addresses from which the PROXY protocol is accepted; none by default.
    networks: ArcSwap<Vec<IpNet>>,
    clients_use_https: AtomicBool,
}

impl ProxySenders {
    /// Applies `proxy_protocol`, `trusted_proxies` and `clients_use_https` to new connections.
    pub fn configure(&self, config: &Config) {
        let senders = if config.accepts_proxy_protocol { config.trusted_proxies.clone() } else { Vec::new() };
        self.networks.store(Arc::new(senders));
        self.clients_use_https.store(config.clients_use_https, Relaxed);
    }

    /// Returns the client of a connection from `address`, unless a header says more.
    pub(super) fn assumed_client(&self, address: IpAddr) -> Client {
        Client { address, uses_https: self.clients_use_https.load(Relaxed) }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical(); // IPv4 on a dual-stack socket
        self.networks.load().iter().any(|network| network.contains(&address))
    }
}

/// The far end of a connection, which may be behind a balancer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub(super) address: IpAddr,
    /// Whether a balancer has ended the client's TLS.
    pub(super) uses_https: bool,
}

/// What the first bytes of a connection are.
#[derive(Debug, PartialEq, Eq)]
enum Opening {
    /// A balancer's own connection, such as a health check, names no client.
    Header {
        client: Option<IpAddr>,
        has_tls: bool,
        len: usize,
    },
    NoHeader,
    Incomplete,
    Invalid,
}

pub(super) fn has_signature(bytes: &[u8]) -> bool {
    SIGNATURES.iter().any(|signature| bytes.starts_with(signature))
}

/// Removes the header from a connection of `proxy`, and returns the client. That is the proxy itself, unless the header names
/// another.
pub(super) async fn read_client(
    stream: &mut TcpStream,
    proxy: Client,
    failures: &Failures,
) -> io::Result<Client> {
    let mut buffer = vec![0; HEADER_LEN_MAX];
    loop {
        // Peeking leaves what follows the header to TLS or HTTP.
        let peeked_len = stream.peek(&mut buffer).await?;
        if peeked_len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        match parse(&buffer[..peeked_len]) {
            Opening::Header { client, has_tls, len } => {
                stream.read_exact(&mut buffer[..len]).await?;
                let address = client.unwrap_or(proxy.address);
                return Ok(Client { address, uses_https: has_tls || proxy.uses_https });
            }
            Opening::NoHeader => return Ok(proxy),
            // The socket stays readable after a peek, so there is no event to wait for.
            Opening::Incomplete => tokio::time::sleep(PROXY_HEADER_POLL).await,
            Opening::Invalid => {
                let cause = format!("{} has sent an invalid header of the PROXY protocol", proxy.address);
                failures
                    .record_connection(&Failure::new(FailureReason::InvalidRequest, &cause), proxy.address);
                return Err(io::Error::other(cause));
            }
        }
    }
}

fn parse(bytes: &[u8]) -> Opening {
    if !has_signature(bytes) {
        let may_become_one = SIGNATURES.iter().any(|signature| signature.starts_with(bytes));
        return if may_become_one { Opening::Incomplete } else { Opening::NoHeader };
    }

    match ProxyHeader::parse(bytes, ParseConfig::default()) {
        Ok((header, len)) => {
            let client = header.proxied_address().map(|address| address.source.ip().to_canonical());
            let has_tls = header.ssl().is_some_and(|ssl| ssl.client_ssl());
            Opening::Header { client, has_tls, len }
        }
        Err(proxy_header::Error::BufferTooShort) if bytes.len() < HEADER_LEN_MAX => Opening::Incomplete,
        Err(_) => Opening::Invalid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn version_2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        [SIGNATURES[1], &[command, family], &(rest.len() as u16).to_be_bytes(), rest].concat()
    }

    #[test]
    fn header_is_read_only_when_complete() {
        let addresses = [192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 80];
        let extension = [0x04, 0, 2, 0, 0];
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.1 10.0.0.1 1 80\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY TCP6 2001:db8::1 ::1 1 80\r\n".to_vec(), Some("2001:db8::1")),
            (b"PROXY TCP6 ::ffff:192.0.2.1 ::1 1 80\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (version_2(0x21, 0x11, &[&addresses[..], &extension].concat()), Some("192.0.2.1")),
            (version_2(0x20, 0x00, &[]), None),
            (version_2(0x20, 0x11, &addresses), None),
        ] {
            for len in 1..header.len() {
                assert_eq!(parse(&header[..len]), Opening::Incomplete, "{len} bytes of {header:?}");
            }
            let client = client.map(|text| text.parse().expect("an address"));
            let with_request = [&header[..], b"GET / HTTP/1.1\r\n"].concat();
            assert_eq!(parse(&with_request), Opening::Header { client, has_tls: false, len: header.len() });
        }
    }

    #[test]
    fn ssl_extension_tells_whether_the_client_uses_tls() {
        let addresses = [192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 80];
        for (client_flags, expected) in [(0b001, true), (0b111, true), (0, false)] {
            let extensions = [0x04, 0, 1, 0, 0x20, 0, 5, client_flags, 0, 0, 0, 0];
            let header = version_2(0x21, 0x11, &[addresses, extensions].concat());
            assert!(matches!(parse(&header), Opening::Header { has_tls, .. } if has_tls == expected));
        }
    }

    #[test]
    fn other_protocols_have_no_header() {
        for bytes in [&b"POST /"[..], b"PRI * HTTP/2.0", b"PROPFIND /", b"\r\nGET /", b"\x16\x03\x01"] {
            assert_eq!(parse(bytes), Opening::NoHeader);
        }
    }

    #[test]
    fn malformed_or_oversized_header_is_invalid() {
        let oversized = version_2(0x20, 0x00, &[0; HEADER_LEN_MAX]);
        let unknown_command = version_2(0x22, 0x00, &[]);
        for bytes in [b"PROXY TCP4 nobody 10.0.0.1 1 80\r\n", &oversized[..HEADER_LEN_MAX], &unknown_command]
        {
            assert_eq!(parse(bytes), Opening::Invalid);
        }
    }

    proptest! {
        #[test]
        fn header_ends_within_the_input(
            text in "(TCP4 |TCP6 |UNKNOWN)?[0-9a-f.: \r\n]{0,120}",
            family in 0..0x33_u8,
            rest in prop::collection::vec(any::<u8>(), 0..250),
        ) {
            for bytes in [[SIGNATURES[0], text.as_bytes()].concat(), version_2(0x21, family, &rest)] {
                if let Opening::Header { len, .. } = parse(&bytes) {
                    prop_assert!(len <= bytes.len());
                }
            }
        }
    }
}
