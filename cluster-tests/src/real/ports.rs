//! Reserves ports for programs that can't bind port 0, and for addresses without a listener.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;

use anyhow::Context as _;
use socket2::{Domain, Socket, Type};

/// Below the ephemeral ports of Linux and macOS. An ephemeral port can't be reserved: a node binds UDP port 0, and then
/// listens on the TCP port with the same number.
const PORTS: Range<u16> = 20_000..30_000;

/// Returns a port that is unused for TCP and UDP. For a minute, no other test process gets the same port.
pub fn free_port() -> anyhow::Result<u16> {
    let start = RandomState::new().hash_one(()) as usize % PORTS.len();
    PORTS.skip(start).chain(PORTS).find(|port| reserve(*port).is_ok()).context("no free port")
}

pub fn free_address() -> anyhow::Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, free_port()?).into())
}

/// Leaves a connection on `port` in `TIME_WAIT`. Only a socket with `SO_REUSEADDR`, which servers set, can then bind
/// the port.
fn reserve(port: u16) -> io::Result<()> {
    let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)); // some servers bind all addresses
    let listener = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    listener.bind(&any.into())?;
    UdpSocket::bind(any)?;
    listener.set_reuse_address(true)?;
    listener.listen(1)?;
    let _client = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    drop(listener.accept()?);
    // A child that another thread has just forked holds a copy of the socket, which would go on listening.
    let _ = listener.shutdown(Shutdown::Both); // fails on macOS
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_reserved_only_once() {
        let port = free_port().expect("a port");
        assert_eq!(reserve(port).map_err(|error| error.kind()), Err(io::ErrorKind::AddrInUse));
    }

    #[test]
    fn port_in_use_for_udp_is_not_reserved() {
        let node = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let port = node.local_addr().expect("an address").port();
        assert_eq!(reserve(port).map_err(|error| error.kind()), Err(io::ErrorKind::AddrInUse));
    }
}
