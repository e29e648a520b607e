//! Starts the products under test. A [`Peer`] is an address to send requests to, and the processes whose CPU time is
//! measured.

mod certificates;
mod haproxy;
mod installed;
mod nginx;
mod product;
mod program;
mod proxy;

use std::net::SocketAddr;
use std::path::PathBuf;

use super::backend::RESPONSE_LEN;
use super::context::Bench;
use super::cores::CoreSet;
use super::load::{self, Expect, Load};
use super::nodes::{self, Nodes};
use super::owned;
use super::shape::Shape;
use cluster_tests::real::process::Process;
use cluster_tests::real::{Upstream, ports};
use program::Program;
use proxy::{HttpVersion, ProxyConfig, TlsSide};

pub(super) use certificates::Certificates;
pub(super) use installed::Installed;
pub use product::Product;

/// The resources shared by all products of a stage.
pub(super) struct Resources {
    pub(super) backend: Upstream,
    pub(super) nodes: Nodes,
    /// A cluster of the plain build, if one is measured.
    pub(super) plain: Option<Nodes>,
    pub(super) certificates: Certificates,
    /// The directory for config files and logs.
    pub(super) dir: PathBuf,
    /// The cores of the measured processes.
    pub(super) allowed: CoreSet,
    /// Number of connections per load.
    pub(super) connections: usize,
    /// The size of response that the proxies' buffers must fit.
    pub(super) response_len: usize,
}

/// A running product under test. Its own processes are killed on drop.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) product: Product,
    address: SocketAddr,
    /// One session id per load connection.
    sessions: Vec<String>,
    /// The expected `ringway-hops` header.
    hops: Option<&'static str>,
    /// All processes between the load generator and the backend.
    pub(super) pids: Vec<libc::pid_t>,
    _processes: Vec<Process>,
    /// A dedicated cluster, if this product cannot use the shared one.
    _nodes: Option<Nodes>,
}

impl Peer {
    /// Starts `product`. Returns `None` if its program or the plain build is not available.
    pub(super) async fn start(
        product: Product,
        bench: &Bench,
        resources: &Resources,
    ) -> anyhow::Result<Option<Peer>> {
        let backend = resources.backend.address()?;
        let nginx = Program::nginx(&bench.installed);
        let haproxy = Program::haproxy(&bench.installed);
        let Resources { allowed, response_len, ref certificates, .. } = *resources;
        let wrapper = bench.cores.taskset_prefix(allowed);
        let (program, hop) = match product {
            Product::Direct => {
                return Ok(Some(Peer::from_processes(product, backend, Vec::new(), resources)));
            }
            Product::Ringway | Product::RingwayHop => {
                return Ok(Some(Peer::ringway(product, &resources.nodes)));
            }
            Product::RingwayPlain | Product::RingwayPlainHop => {
                return Ok(resources.plain.as_ref().map(|nodes| Peer::ringway(product, nodes)));
            }
            Product::RingwayOneCore => {
                let config = owned::config(&owned::route(&resources.backend.url));
                let plan = nodes::plan(bench, CoreSet::OneCore, 1, config);
                let nodes = Nodes::start(plan, resources.connections).await?;
                return Ok(Some(Peer::ringway(product, &nodes).with_nodes(nodes)));
            }
            Product::Nginx => (nginx, None),
            Product::Haproxy => (haproxy, None),
            Product::NginxHop => (nginx, Some(HttpVersion::One)),
            Product::HaproxyHop => (haproxy, Some(HttpVersion::One)),
            Product::HaproxyHopH2 => (haproxy, Some(HttpVersion::Two)),
        };
        let Some(program) = program else { return Ok(None) };
        let (at, inner) = (ports::free_address()?, ports::free_address()?);
        let mut processes = Vec::new();
        let places = match hop {
            None => vec![(at, backend, TlsSide::Neither)],
            Some(_) => vec![(inner, backend, TlsSide::Proxy), (at, inner, TlsSide::Upstream)],
        };
        for (listen, upstream, side) in places {
            let dir = &resources.dir.join(format!("{product:?}-{}", processes.len()));
            let http = hop.unwrap_or(HttpVersion::One);
            let proxy =
                ProxyConfig { response_len, listen, upstream, side, http, allowed, certificates, dir };
            processes.push(program.start(&proxy, &wrapper).await?);
        }
        Ok(Some(Peer::from_processes(product, at, processes, resources)))
    }

    fn from_processes(
        product: Product,
        address: SocketAddr,
        processes: Vec<Process>,
        resources: &Resources,
    ) -> Peer {
        let pids = processes.iter().map(Process::pid).collect();
        // Reuse Ringway's session ids, so that all products get identical requests.
        Peer {
            product,
            address,
            sessions: resources.nodes.own.clone(),
            hops: None,
            pids,
            _processes: processes,
            _nodes: None,
        }
    }

    /// Creates a peer that enters the cluster at its first node.
    pub(super) fn ringway(product: Product, Nodes { cluster, own, others }: &Nodes) -> Peer {
        let (names, sessions, hops) = match product.is_forwarded() {
            true => (&["a", "b"][..], others, "1"),
            false => (&["a"][..], own, "0"),
        };
        Peer {
            product,
            address: cluster.listen("a"),
            sessions: sessions.clone(),
            hops: Some(hops),
            pids: names.iter().map(|name| cluster.node(name).process.pid()).collect(),
            _processes: Vec::new(),
            _nodes: None,
        }
    }

    /// Keeps `nodes` alive as long as this peer.
    fn with_nodes(self, nodes: Nodes) -> Peer {
        Peer { _nodes: Some(nodes), ..self }
    }

    /// Returns the address that clients connect to.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns whether the first of two pids is the client-facing process.
    pub(super) fn is_entry_first(&self) -> bool {
        self.product.is_forwarded()
    }

    pub(super) fn calls(&self) -> Load {
        self.load(RESPONSE_LEN, |session| load::call(self.address, session))
    }

    /// Returns a load of calls with `len`-byte request and response bodies.
    pub(super) fn sized_calls(&self, len: usize) -> Load {
        self.load(len, |session| load::sized_call(self.address, session, len))
    }

    pub(super) fn shaped_calls(&self, shape: Shape) -> Load {
        let load = self.load(shape.len, |session| load::shaped_call(self.address, session, shape));
        Load { expect: Expect::FramedResult { len: shape.len, hops: self.hops }, ..load }
    }

    fn load(&self, len: usize, request: impl Fn(&str) -> std::sync::Arc<[u8]>) -> Load {
        let requests = self.sessions.iter().map(|session| request(session)).collect();
        let expect = Expect::CallResult { len, hops: self.hops };
        Load { at: self.address, requests, rotates: false, expect }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use super::*;
    use cluster_tests::real::places;

    /// Calls `check` with every combination of proxy settings.
    pub(super) fn for_each_proxy_config(check: impl Fn(ProxyConfig<'_>)) {
        let dir = &places::scratch("proxies").unwrap();
        let certificates = &Certificates::generate(dir).unwrap();
        let [listen, upstream] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        for side in [TlsSide::Neither, TlsSide::Proxy, TlsSide::Upstream] {
            for http in [HttpVersion::One, HttpVersion::Two] {
                for allowed in [CoreSet::OneCore, CoreSet::AllCores] {
                    let response_len = 200_000;
                    check(ProxyConfig {
                        response_len,
                        listen,
                        upstream,
                        side,
                        http,
                        allowed,
                        certificates,
                        dir,
                    });
                }
            }
        }
    }

    /// Validates the configs with each program's own syntax check.
    #[test]
    #[ignore = "needs nginx and HAProxy"]
    fn nginx_and_haproxy_accept_generated_configs() {
        let [nginx, haproxy] =
            ["nginx", "haproxy"].map(|name| cluster_tests::real::prepared::program(name).unwrap());
        for_each_proxy_config(|proxy| {
            let assert_valid = |path: &std::path::Path, text: String, check: &[&str]| {
                let file = proxy.dir.join("checked.conf");
                std::fs::write(&file, &text).unwrap();
                let output = std::process::Command::new(path).args(check).arg(&file).output().unwrap();
                let error = String::from_utf8_lossy(&output.stderr);
                assert!(output.status.success(), "{error}\n{text}");
            };
            assert_valid(&nginx, nginx::config(&proxy), &["-e", "stderr", "-t", "-c"]);
            assert_valid(&haproxy, haproxy::config(&proxy), &["-c", "-f"]);
        });
    }
}
