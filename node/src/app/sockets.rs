//! Binds a node's addresses.

use anyhow::Context;
use proto::id::NodeName;
use ringway_config::{Config, Limits, foreign_peer_remedy, is_own_ip, on_all_interfaces};
use ringway_dns::NameServer;
use ringway_gateway::failures::Failures;
use ringway_gateway::front;
use ringway_gateway::front::Listener;
use ringway_gossip::client_address;
use ringway_http::tls::server::{CertReloader, ServerTls};
use ringway_lifecycle::membership::own_address;
use ringway_peer::{ControlInbox, PeerEndpoint};
use std::net::SocketAddr;
use std::sync::Arc;

/// Limit on concurrent admin connections (operators, scripts and dashboards).
const ADMIN_CONNECTIONS_MAX: usize = 256;

/// The node's bound sockets.
pub(super) struct Sockets {
    pub(super) clients: Listener,
    pub(super) operators: Listener,
    pub(super) name_server: Option<NameServer>,
    /// Reloads the client port's certificate.
    pub(super) cert_reloader: Option<CertReloader>,
    pub(super) endpoint: Arc<PeerEndpoint>,
    pub(super) control: ControlInbox,
    /// The local port of `endpoint`.
    pub(super) peer_port: u16,
    /// The address that other nodes dial.
    pub(super) advertise: SocketAddr,
    /// Addresses at which clients reach the client port; at least one.
    pub(super) client_addresses: Vec<SocketAddr>,
}

impl Sockets {
    pub(super) async fn bind(config: &Config, failures: &Arc<Failures>) -> anyhow::Result<Self> {
        // Comes first because it may wait for DNS, and connections should be refused meanwhile.
        let (peer, advertise) = own_address::find_own_address(config).await?;
        let (tls, cert_reloader) =
            config.tls.clone().map(ServerTls::open).transpose().context("tls")?.unzip();
        let clients = front::bind(config.listen, config.limits, tls, failures.clone()).await;
        let mut clients = clients.with_context(|| listen_context(config.listen))?;
        clients.plain_clients = config.tls_allows_plain.then(Arc::default);
        clients.proxy_senders.configure(config);

        let limits = Limits {
            connections_max: ADMIN_CONNECTIONS_MAX,
            connections_per_client_max: None,
            ..config.limits
        };
        let operators = front::bind(config.admin, limits, None, failures.clone()).await;
        let mut operators =
            operators.with_context(|| format!("admin {} (change it with --admin)", config.admin))?;
        // Some balancers also send the PROXY protocol with their checks of `/readyz`.
        operators.proxy_senders = clients.proxy_senders.clone();

        let endpoint = PeerEndpoint::bind(peer, &config.secrets, &config.cluster, &config.name);
        let (endpoint, control) = endpoint.with_context(|| peer_context(peer))?;
        let peer = endpoint.local_addr()?;
        let mut advertise = advertise.unwrap_or(peer);
        if advertise.port() == 0 {
            advertise.set_port(peer.port());
        }

        let endpoint = endpoint.with_silence_tolerance(
            config.takeover_delay(advertise.ip()).unwrap_or_default(),
            &config.secrets,
        )?;
        let endpoint = Arc::new(endpoint.behind_proxy(config.peers_behind_proxy));
        let name_server = config.dns.as_ref().map(NameServer::bind).transpose()?;
        let client_addresses = client_addresses(config, clients.addr, advertise)?;
        Ok(Self {
            clients,
            operators,
            name_server,
            cert_reloader,
            endpoint,
            control,
            peer_port: peer.port(),
            advertise,
            client_addresses,
        })
    }

    pub(super) fn ready_line(&self, name: &NodeName) -> String {
        let listen = self.clients.addr;
        let peer = self.advertise;
        let admin = self.operators.addr;
        let dns = self.name_server.as_ref().map(|server| format!(" dns={}", server.addr)).unwrap_or_default();
        format!("ringway ready name={name} listen={listen} peer={peer} admin={admin}{dns}")
    }
}

fn listen_context(listen: SocketAddr) -> String {
    if is_foreign(listen) {
        return format!(
            "listen {listen} is not this host's address (set `--listen {}`)",
            on_all_interfaces(listen)
        );
    }
    format!("listen {listen} (change it with --listen)")
}

fn peer_context(peer: SocketAddr) -> String {
    if is_foreign(peer) {
        return format!("peer {peer} is not this host's address ({})", foreign_peer_remedy(peer));
    }
    format!("peer {peer} (UDP and TCP; change it with --peer)")
}

/// Returns whether this host supports the address's family, but lacks the address.
fn is_foreign(addr: SocketAddr) -> bool {
    is_own_ip(on_all_interfaces(addr).ip()) && !is_own_ip(addr.ip())
}

/// Returns the configured client addresses, or else one derived from the listen and peer addresses.
fn client_addresses(
    config: &Config,
    listen: SocketAddr,
    peer: SocketAddr,
) -> anyhow::Result<Vec<SocketAddr>> {
    let with_port =
        |addr: &SocketAddr| if addr.port() == 0 { SocketAddr::new(addr.ip(), listen.port()) } else { *addr };
    if !config.client_addresses.is_empty() {
        return Ok(config.client_addresses.iter().map(with_port).collect());
    }
    let derived = client_address(listen, peer);
    anyhow::ensure!(
        config.dns.is_none() || !derived.ip().is_unspecified(),
        "can't determine this node's address for DNS answers, since listen is IPv4 and peer is IPv6: set client_address"
    );
    Ok(vec![derived])
}
