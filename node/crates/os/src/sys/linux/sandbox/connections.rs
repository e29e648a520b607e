//! Keeps a server from the node's ports, from other routes' local servers, and from other users' listeners.
//!
//! Landlock knows only port numbers, and would close a port on every host. So Landlock denies all TCP connections, and the
//! broker makes them on the server's own socket. A server that changes the address or the socket during a call gains
//! nothing: the broker uses what it has checked, and the kernel refuses the rest.

use super::super::ports::listeners;
use super::listener::{Call, Reply};
use super::port_claims::{Claim, Claims};
use crate::sys::{Access, Denial, DenialCause, LocalPorts};
use nix::errno::Errno;
use nix::sys::socket::{SockaddrIn, SockaddrIn6, connect};
use nix::sys::stat::fstat;
use socket2::{Protocol, Socket};
use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The number of new claims after which those of closed sockets are removed. No event tells the broker of a close.
const CLAIMS_PER_COLLECTION: usize = 64;

pub(super) struct Connections {
    claims_file: PathBuf,
    own_claims: Claims,
    /// The port and the inode of each claimed socket.
    listeners: Vec<(u16, u32)>,
    collect_at: usize,
    user: u64,
    listed: BTreeSet<u16>,
}

/// What the broker does with a call of connect(2).
pub(super) enum Verdict {
    /// The call makes no TCP connection, so the kernel decides.
    Other,
    Denied(Denial),
    Allowed(Connection),
}

pub(super) struct Connection {
    socket: Socket,
    address: SocketAddr,
    _guard: Option<Claims>,
}

impl Connections {
    pub(super) fn new(state_dir: &Path, ports: &LocalPorts) -> io::Result<Self> {
        let claims_file = Claims::path(state_dir)?;
        let unique = || crate::random().map(u64::from_ne_bytes).map_err(io::Error::other);
        Ok(Self {
            own_claims: Claims::open(&claims_file)?,
            claims_file,
            listeners: Vec::new(),
            collect_at: CLAIMS_PER_COLLECTION,
            user: ports.user.map_or_else(unique, Ok)?,
            listed: ports.listed.clone(),
        })
    }

    /// Claims a TCP socket, and makes it listen. Returns `None` if the kernel must decide.
    pub(super) fn listen(&mut self, call: &Call) -> Option<Reply> {
        let socket = tcp_socket(call).ok()??;
        Some(
            self.claim_and_listen(&socket, call.arguments[1] as libc::c_int).map(|()| None).map_err(to_errno),
        )
    }

    fn claim_and_listen(&mut self, socket: &Socket, backlog: libc::c_int) -> io::Result<()> {
        let port_of = |socket: &Socket| {
            Ok::<_, io::Error>(socket.local_addr()?.as_socket().map_or(0, |own| own.port()))
        };
        if port_of(socket)? == 0 {
            socket.listen(backlog)?; // chooses the port
        }
        self.collect()?;

        let (port, inode) = (port_of(socket)?, fstat(socket)?.st_ino as u32);
        let claims = Claims::open(&self.claims_file)?;
        claims.guard_listener(port)?;
        // With `SO_REUSEPORT` or another address, the kernel would give this socket some of the owner's connections.
        if !self.listed.contains(&port) && self.find_objection(&claims, port)?.is_some() {
            return Err(Errno::EADDRINUSE.into());
        }

        self.listeners.push((port, inode));
        self.own_claims.add(Claim::Owner(self.user, inode))?;
        self.own_claims.add(Claim::Listener(port, inode))?;
        socket.listen(backlog)
    }

    fn collect(&mut self) -> io::Result<()> {
        if self.listeners.len() < self.collect_at {
            return Ok(());
        }
        let open = BTreeSet::from_iter(listeners()?);
        for (port, inode) in self.listeners.extract_if(.., |listener| !open.contains(listener)) {
            self.own_claims.remove(Claim::Listener(port, inode))?;
            self.own_claims.remove(Claim::Owner(self.user, inode))?;
        }
        self.listeners.sort_unstable();
        self.listeners.dedup();
        self.collect_at = self.listeners.len() + CLAIMS_PER_COLLECTION;
        Ok(())
    }

    pub(super) fn judge(&self, call: &Call) -> nix::Result<Verdict> {
        let Some(address) = read_address(call)? else { return Ok(Verdict::Other) };
        let Some(socket) = tcp_socket(call)? else { return Ok(Verdict::Other) };
        if self.listed.contains(&address.port()) || !is_local(address).map_err(to_errno)? {
            return Ok(Verdict::Allowed(Connection { socket, address, _guard: None }));
        }

        let claims = Claims::open(&self.claims_file).map_err(to_errno)?;
        claims.guard_connection(address.port())?;
        Ok(match self.find_objection(&claims, address.port()).map_err(to_errno)? {
            Some(cause) => {
                Verdict::Denied(Denial { path: address.to_string(), access: Access::Connect, cause })
            }
            None => Verdict::Allowed(Connection { socket, address, _guard: Some(claims) }),
        })
    }

    fn find_objection(&self, claims: &Claims, port: u16) -> io::Result<Option<DenialCause>> {
        if !claims.has_any_for(port)? {
            return Ok(None);
        }
        if claims.contains(Claim::Closed(port))? {
            return Ok(Some(DenialCause::ClosedPort(port)));
        }
        for (_, inode) in listeners()?.into_iter().filter(|(listening, _)| *listening == port) {
            if claims.contains(Claim::Listener(port, inode))?
                && !claims.contains(Claim::Owner(self.user, inode))?
            {
                return Ok(Some(DenialCause::ForeignPort(port)));
            }
        }
        Ok(None)
    }
}

impl Connection {
    pub(super) fn may_block(&self) -> bool {
        !self.socket.nonblocking().unwrap_or(false)
    }

    pub(super) fn make(self) -> Reply {
        let socket = self.socket.as_raw_fd();
        let connected = match self.address {
            SocketAddr::V4(address) => connect(socket, &SockaddrIn::from(address)),
            SocketAddr::V6(address) => connect(socket, &SockaddrIn6::from(address)),
        };
        connected.map(|()| None)
    }
}

/// Keeps all sandboxes of `state_dir` from these ports, until the result is dropped.
pub(in super::super) fn close_ports(state_dir: &Path, ports: &BTreeSet<u16>) -> io::Result<Box<dyn Send>> {
    let claims = Claims::open(&Claims::path(state_dir)?)?;
    for &port in ports {
        claims.add(Claim::Closed(port))?;
    }
    Ok(Box::new(claims))
}

fn tcp_socket(call: &Call) -> nix::Result<Option<Socket>> {
    let socket = Socket::from(call.duplicate(call.arguments[0] as libc::c_int)?);
    let is_ip = socket.local_addr().map_err(to_errno)?.as_socket().is_some();
    Ok((is_ip && socket.protocol().map_err(to_errno)? == Some(Protocol::TCP)).then_some(socket))
}

/// Returns `None` unless the address is one of IP.
fn read_address(call: &Call) -> nix::Result<Option<SocketAddr>> {
    let [_, address, len, ..] = call.arguments;
    let mut bytes = [0; size_of::<libc::sockaddr_in6>()];
    let len = bytes.len().min(len as u32 as usize);
    let read = call.read(address, &mut bytes[..len])?;
    Ok(parse_address(&bytes[..read]))
}

fn parse_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (family, rest) = bytes.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let (first, rest) = rest.split_first_chunk::<4>()?;
    let port = u16::from_be_bytes(*port);
    match libc::sa_family_t::from_ne_bytes(*family).into() {
        libc::AF_INET => Some((Ipv4Addr::from(*first), port).into()),
        libc::AF_INET6 => {
            let (ip, rest) = rest.split_first_chunk::<16>()?;
            let scope = rest.first_chunk().map_or(0, |scope| u32::from_ne_bytes(*scope)); // RFC 2133 has none
            Some(SocketAddrV6::new(Ipv6Addr::from(*ip), port, u32::from_ne_bytes(*first), scope).into())
        }
        _ => None,
    }
}

/// Only an address of this host can be bound.
fn is_local(mut address: SocketAddr) -> io::Result<bool> {
    let ip = address.ip().to_canonical();
    if ip.is_loopback() || ip.is_unspecified() {
        return Ok(true);
    }
    address.set_ip(ip);
    address.set_port(0);
    match UdpSocket::bind(address) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(false),
        // A link-local address takes its interface from the server's socket.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(true),
        Err(error) => Err(error),
    }
}

fn to_errno(error: io::Error) -> Errno {
    Errno::try_from(error).unwrap_or(Errno::EIO)
}

#[cfg(test)]
mod tests {
    use super::*;
    use socket2::{Domain, SockAddr, Type};

    #[test]
    fn only_its_user_reaches_a_listener() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let sandbox = |user| Connections::new(dir.path(), &LocalPorts { user, ..LocalPorts::default() });
        let objection =
            |sandbox: &Connections, port| sandbox.find_objection(&Claims::open(&sandbox.claims_file)?, port);
        let (mut anns, anns_other, bobs) = (sandbox(Some(1 << 40))?, sandbox(Some(1 << 40))?, sandbox(None)?);

        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SockAddr::from(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))))?;
        let port = socket.local_addr()?.as_socket().expect("an IP address").port();
        anns.claim_and_listen(&socket, 1)?;
        assert_eq!([objection(&anns, port)?, objection(&anns_other, port)?], [None, None]);
        assert_eq!(objection(&bobs, port)?, Some(DenialCause::ForeignPort(port)));

        let _closed = close_ports(dir.path(), &[9].into())?;
        assert_eq!(objection(&anns, 9)?, Some(DenialCause::ClosedPort(9)));
        Ok(())
    }

    #[test]
    fn only_its_user_shares_a_port() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let mut kept = Vec::new();
        let mut port = 0;
        for (user, expected) in [(1 << 40, None), (1 << 41, Some(libc::EADDRINUSE)), (1 << 40, None)] {
            let mut sandbox =
                Connections::new(dir.path(), &LocalPorts { user: Some(user), ..LocalPorts::default() })?;
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.set_reuse_port(true)?;
            socket.bind(&SockAddr::from(SocketAddr::from((Ipv4Addr::LOCALHOST, port))))?;
            port = socket.local_addr()?.as_socket().expect("an IP address").port();

            let listening = sandbox.claim_and_listen(&socket, 1);
            assert_eq!(listening.err().and_then(|error| error.raw_os_error()), expected);
            kept.push((sandbox, socket));
        }
        Ok(())
    }

    #[test]
    fn every_spelling_of_loopback_is_local() -> io::Result<()> {
        for address in
            ["127.0.0.1:1", "127.9.9.9:1", "0.0.0.0:1", "[::]:1", "[::1]:1", "[::ffff:127.0.0.1]:1"]
        {
            assert!(is_local(address.parse().expect(address))?, "{address}");
        }
        Ok(())
    }

    #[test]
    fn short_or_foreign_address_is_left_to_the_kernel() {
        let with_family = |family: libc::c_int, rest: &[u8]| [&(family as u16).to_ne_bytes(), rest].concat();
        let loopback = with_family(libc::AF_INET, &[0, 80, 127, 0, 0, 1]);
        assert_eq!(parse_address(&loopback), "127.0.0.1:80".parse().ok());
        assert_eq!(parse_address(&loopback[..7]), None);
        assert_eq!(parse_address(&with_family(libc::AF_INET6, &[0; 22])), "[::]:0".parse().ok());
        assert_eq!(parse_address(&with_family(libc::AF_INET6, &[0; 21])), None);
        assert_eq!(parse_address(&with_family(libc::AF_UNIX, b"/run/a.sock")), None);
    }
}
