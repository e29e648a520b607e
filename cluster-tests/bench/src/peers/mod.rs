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

use super::backend::RESPONSE_LEN;
use super::context::Bench;
use super::cores::CoreSet;
use super::guards::Guards;
use super::nodes::Nodes;
use certificates::Certificates;
use cluster_tests::real::process::Process;
use cluster_tests::real::{Authority, Upstream, places, ports};
use program::Program;
use proxy::{HttpVersion, Login, ProxyConfig, TlsSide};

pub(super) use installed::Installed;
pub(super) use product::Product;
pub(super) use proxy::POOL_SIZE;

/// The settings of third-party proxies.
pub(super) struct Proxies<'a> {
    pub(super) backend: SocketAddr,
    pub(super) allowed: CoreSet,
    /// The size of response that the buffers must fit.
    pub(super) response_len: usize,
    pub(super) guards: Guards<'a>,
}

impl Proxies<'_> {
    /// Returns the address for clients, and the processes. Returns `None` unless `product` is an installed proxy.
    pub(super) async fn start(
        &self,
        product: Product,
        bench: &Bench,
    ) -> anyhow::Result<Option<(SocketAddr, Vec<Process>)>> {
        let Proxies { backend, allowed, response_len, guards } = *self;
        let (nginx, haproxy) = (Program::nginx(&bench.installed), Program::haproxy(&bench.installed));
        let (program, hop) = match product {
            Product::Direct | Product::Ringway | Product::RingwayHop => (None, None),
            Product::Nginx => (nginx, None),
            Product::Haproxy | Product::HaproxyCaching => (haproxy, None),
            Product::NginxHop => (nginx, Some(HttpVersion::One)),
            Product::HaproxyHop => (haproxy, Some(HttpVersion::One)),
            Product::HaproxyHopH2 => (haproxy, Some(HttpVersion::Two)),
        };
        let Some(program) = program else { return Ok(None) };
        let (authority, login) = match guards {
            Guards::None | Guards::TlsOnly(_) => (&Authority::new(), None),
            Guards::All(company) | Guards::WithAccount(company) => {
                let is_cached = product == Product::HaproxyCaching;
                (&company.authority, Some(Login { public_key: company.issuer.public_key_file(), is_cached }))
            }
        };
        let certificates = &Certificates::generate(authority, &places::scratch("proxy-keys")?)?;

        let (at, inner) = (ports::free_address()?, ports::free_address()?);
        let chain = match hop {
            None => vec![(at, backend, TlsSide::Neither, login)],
            Some(_) => vec![(inner, backend, TlsSide::Proxy, None), (at, inner, TlsSide::Upstream, login)],
        };
        let mut processes = Vec::new();
        for (listen, upstream, side, login) in chain {
            let dir = &places::scratch("proxy")?;
            let http = hop.unwrap_or(HttpVersion::One);
            let proxy =
                ProxyConfig { response_len, listen, upstream, side, http, allowed, certificates, dir, login };
            processes.push(program.start(&proxy, &bench.cores.taskset_prefix(allowed)).await?);
        }
        Ok(Some((at, processes)))
    }
}

/// Starts HAProxy in front of a web application, if it is installed. Returns its address and its process.
pub(super) async fn start_sticky_haproxy(
    bench: &Bench,
    replicas: &[SocketAddr],
) -> anyhow::Result<Option<(SocketAddr, Process)>> {
    let Some(program) = Program::haproxy(&bench.installed) else { return Ok(None) };
    let at = ports::free_address()?;
    let config = haproxy::sticky_config(at, replicas);
    let wrapper = bench.cores.taskset_prefix(CoreSet::AllCores);
    Ok(Some((at, program.start_with(&config, at, &places::scratch("proxy")?, &wrapper).await?)))
}

/// The resources shared by all products of a stage.
pub(super) struct Resources {
    pub(super) backend: Upstream,
    pub(super) nodes: Nodes,
}

/// A running product under test. Its own processes are killed on drop.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) product: Product,
    address: SocketAddr,
    /// All processes between the load generator and the backend.
    pub(super) pids: Vec<libc::pid_t>,
    _processes: Vec<Process>,
}

impl Peer {
    /// Starts `product` on one core. Returns `None` if its program is not installed.
    pub(super) async fn start(
        product: Product,
        bench: &Bench,
        resources: &Resources,
    ) -> anyhow::Result<Option<Peer>> {
        let (backend, cluster) = (resources.backend.address()?, &resources.nodes.cluster);
        if product == Product::Direct {
            return Ok(Some(Peer { product, address: backend, pids: Vec::new(), _processes: Vec::new() }));
        }
        if matches!(product, Product::Ringway | Product::RingwayHop) {
            let names = if product.is_forwarded() { &["a", "b"][..] } else { &["a"] };
            let pids = names.iter().map(|name| cluster.node(name).process.pid()).collect();
            return Ok(Some(Peer { product, address: cluster.listen("a"), pids, _processes: Vec::new() }));
        }
        let proxies =
            Proxies { backend, allowed: CoreSet::OneCore, response_len: RESPONSE_LEN, guards: Guards::None };
        Ok(proxies.start(product, bench).await?.map(|(address, processes)| Peer {
            product,
            address,
            pids: processes.iter().map(Process::pid).collect(),
            _processes: processes,
        }))
    }

    /// Returns the address that clients connect to.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns whether the first of two pids is the client-facing process.
    pub(super) fn is_entry_first(&self) -> bool {
        self.product.is_forwarded()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use super::*;

    /// Calls `check` with every combination of proxy settings.
    pub(super) fn for_each_proxy_config(check: impl Fn(ProxyConfig<'_>)) {
        let dir = &places::scratch("proxies").unwrap();
        let certificates = &Certificates::generate(&Authority::new(), dir).unwrap();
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
                        login: None,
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
