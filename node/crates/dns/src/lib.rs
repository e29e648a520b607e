//! An authoritative name server for the cluster's own name, which resolves to the client addresses of ready nodes.
//!
//! [`roster`] tracks those nodes, [`zone`] answers one message, and [`udp`] and [`tcp`] carry messages.

mod roster;
mod tcp;
mod timers;
mod udp;
mod zone;

pub use roster::ClientAddresses;

use anyhow::Context;
use ringway_cluster::Cluster;
use ringway_config::Dns;
use ringway_gateway::backends::Backends;
use roster::AddressBook;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use tokio::sync::oneshot;
use zone::{Transport, Zone};

/// Bind retries for port 0, where the port assigned to UDP may be taken for TCP.
const BIND_ATTEMPTS: usize = 20;

/// A name server whose sockets are bound.
#[derive(Debug)]
pub struct NameServer {
    zone: Zone,
    udp: UdpSocket,
    tcp: TcpListener,
    pub addr: SocketAddr,
}

impl NameServer {
    pub fn bind(config: &Dns) -> anyhow::Result<Self> {
        let zone = Zone::new(config).context("dns_name")?;
        let (udp, tcp) = bind_udp_and_tcp(config.listen).map_err(|error| {
            anyhow::anyhow!("dns_listen {} (UDP and TCP): {error}{}", config.listen, bind_error_hint(&error))
        })?;
        Ok(Self { zone, addr: udp.local_addr()?, udp, tcp })
    }

    /// Answers queries until the process ends.
    pub async fn run(self, cluster: Arc<Cluster>, backends: Arc<Backends>) -> anyhow::Result<()> {
        let roster = Arc::new(AddressBook::new(cluster, backends));
        let (report, ended) = oneshot::channel();
        // On a thread of its own, so that a flood of queries can't delay the beats that renew the lease.
        let served = roster.clone();
        std::thread::Builder::new().name("dns".to_owned()).spawn(move || report.send(self.serve(served)))?;
        tokio::select! {
            () = roster.run() => {}
            ended = ended => ended.context("the name server has panicked")?.context("name server")?,
        }
        anyhow::bail!("the name server has stopped")
    }

    fn serve(self, roster: Arc<AddressBook>) -> io::Result<()> {
        let Self { zone, udp, tcp, .. } = self;
        let respond =
            Arc::new(move |query: &[u8], transport| zone.respond(query, transport, &roster.addresses()));
        let over_udp = respond.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            tokio::select! {
                ended = udp::serve(udp, move |query| over_udp(query, Transport::Udp)) => ended,
                ended = tcp::serve(tcp, move |query| respond(query, Transport::Tcp)) => ended,
            }
        })
    }
}

fn bind_udp_and_tcp(addr: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let bind = || {
        let udp = UdpSocket::bind(addr)?;
        let tcp = TcpListener::bind(udp.local_addr()?)?;
        Ok((udp, tcp))
    };
    let retries = if addr.port() == 0 { BIND_ATTEMPTS } else { 0 };
    (0..retries).fold(bind(), |bound, _| bound.or_else(|_| bind()))
}

fn bind_error_hint(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "; a port below 1024 needs the capability CAP_NET_BIND_SERVICE"
    } else if error.kind() == io::ErrorKind::AddrInUse {
        "; if a local resolver such as systemd-resolved has the port, set dns_listen to one of this host's addresses"
    } else {
        ""
    }
}
