//! Starts the products that use TLS to their upstream or from their clients.

use anyhow::Context as _;
use cluster_tests::real::ports;

use super::program::Program;
use super::proxy::{HttpVersion, ProxyConfig, TlsSide};
use super::{Peer, Product, Resources};
use crate::client::Client;
use crate::context::Bench;
use crate::cores::CoreSet;
use crate::nodes::{self, Nodes};
use crate::{load, owned};

impl Peer {
    /// Starts `product` in front of an unmeasured nginx that terminates mutual TLS for the backend.
    pub(super) async fn with_tls_upstream(
        product: Product,
        nginx: Program<'_>,
        bench: &Bench,
        ground: &Resources,
    ) -> anyhow::Result<Peer> {
        let (server, at) = (ports::free_address()?, ports::free_address()?);
        let certificates = &ground.certificates;
        let http = HttpVersion::One;
        let allowed = ground.allowed;
        let dir = |role: &str| ground.dir.join(format!("{product:?}-{role}"));
        let (behind, before) = (dir("server"), dir("proxy"));
        let upstream = ground.backend.address()?;
        let tls = ProxyConfig {
            listen: server,
            upstream,
            side: TlsSide::Proxy,
            http,
            allowed: CoreSet::OneCore,
            certificates,
            dir: &behind,
        };
        let tls = nginx.start(&tls, &[]).await?;
        if product == Product::NginxHttps {
            let proxy = ProxyConfig {
                listen: at,
                upstream: server,
                side: TlsSide::Upstream,
                http,
                allowed,
                certificates,
                dir: &before,
            };
            let proxy = nginx.start(&proxy, &bench.cores.taskset_prefix(allowed)).await?;
            let pids = vec![proxy.pid()];
            return Ok(Peer { pids, ..Peer::from_processes(product, at, vec![proxy, tls], ground) });
        }
        let route = owned::route(&format!("https://{server}/mcp"));
        let config = owned::config(&route.table("upstream_tls", &certificates.upstream_tls()));
        let nodes = Nodes::start(nodes::plan(bench, allowed, 1, config), ground.connections).await?;
        Ok(Peer { _processes: vec![tls], ..Peer::ringway(product, &nodes).with_nodes(nodes) })
    }

    /// Starts a Ringway node that serves TLS with the same certificate as the other products.
    pub(super) async fn ringway_with_tls_clients(bench: &Bench, ground: &Resources) -> anyhow::Result<Peer> {
        let trust = ground.certificates.trust()?;
        let tls = ground.certificates.listener_config();
        let config = format!("{tls}{}", owned::config(&owned::route(&ground.backend.url)));
        let cluster = nodes::plan(bench, ground.allowed, 1, config).start().await?;
        let at = cluster.listen("a");
        let mut client = Client::connect_with_tls(at, Some(&trust)).await?;
        let request = load::initialize(at);
        let mut own = Vec::new();
        for _ in 0..ground.connections {
            let answer = client.exchange(&request).await?;
            own.push(answer.header("mcp-session-id").context("no session id")?.to_owned());
        }
        let nodes = Nodes { cluster, own, others: Vec::new() };
        let peer = Peer::ringway(Product::RingwayTlsClients, &nodes);
        Ok(Peer { trust: Some(trust), ..peer.with_nodes(nodes) })
    }
}
