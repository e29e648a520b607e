//! Starts the cluster, its MCP servers and its network links, and injects and reverts faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use ringway_chaos::nodes::{self, DrainBy, Nodes};

use super::agents::AGENT_HEADER;
use super::backend::Backend;
use super::context::RunContext;
use super::ledger::Drain;
use super::links::Links;
use super::load::Load;
use super::options::{Options, Upstreams};
use super::settings;
use super::state::{Scope, Server};
use super::targets::Target;
use crate::chaos::fault_kinds;
use crate::real::cluster::{Cluster, Plan, SETTLE_DEADLINE};
use crate::real::route::Route;
use crate::real::upstream::Upstream;
use crate::real::{binaries, places, upstream, wait};
use ringway_chaos::schedule::{Fault, FaultKind, zone_of};

/// The number of MCP server replicas; several, to check that each session sticks to its own.
const REPLICAS: usize = 3;

/// The ports of docs/deployment.md#ports-and-firewalls, used if every node has its own addresses. On loopback, free
/// ports are used.
const LISTEN: u16 = 8080;
const PEER: u16 = 7400;
const ADMIN: u16 = 9400;
const LOCAL_UPSTREAM: u16 = 3001;

/// The default of `drain_timeout`.
const LEAVE_DEADLINE: Duration = Duration::from_secs(30);
const LEAVE_GRACE: Duration = Duration::from_secs(15);

/// The startup timeout is extended once for each group of this many nodes.
const NODES_PER_WAIT: usize = 6;

#[derive(Debug)]
pub(super) struct Testbed {
    context: Arc<RunContext>,
    names: Vec<String>,
    pub(super) cluster: Cluster,
    links: Option<Links>,
    /// MCP servers that are not subject to faults.
    _replicas: Vec<Upstream>,
    /// The replicas and their balancer, in a run with upstream faults.
    backend: Option<Backend>,
    /// One MCP server per node, if they die with their nodes.
    local: BTreeMap<String, Upstream>,
    options: Options,
    busy: Option<CpuHog>,
}

impl Testbed {
    /// Starts everything, and waits until the nodes know each other.
    pub(super) async fn build(
        context: Arc<RunContext>,
        names: &[String],
        links: Option<Links>,
        options: &Options,
    ) -> anyhow::Result<Testbed> {
        let mut replicas = Vec::new();
        if options.upstream == Upstreams::Http {
            let here = links
                .as_ref()
                .map_or_else(|| "127.0.0.1".to_owned(), |links| links.host_address().to_string());
            for replica in 0..REPLICAS {
                // A long call with a JSON response can't be resumed, so agents must get JSON responses too.
                let flags: &[&str] = if options.agents > 0 && replica > 0 { &["--json"] } else { &[] };
                replicas.push(Upstream::fixture_with(&[], &format!("{here}:0"), flags).await?);
            }
        }
        let file = places::scratch("secret")?.join("cluster.key");
        let secret = binaries::run_ringway(&["secret", &file.to_string_lossy()]).await?;
        ensure!(secret.code == Some(0), "`ringway secret` failed: {}", secret.stderr);

        let backend = options
            .has_upstream_faults()
            .then(|| Backend::start(std::mem::take(&mut replicas)))
            .transpose()?;
        let mut plan = Plan::nodes(0).flags(&["--secret-file", &file.to_string_lossy()]);
        plan = match (&backend, options.upstream) {
            (Some(backend), _) => plan.routes(&[backend.route()]),
            (None, Upstreams::Http | Upstreams::Local) => plan.upstreams(&upstream::urls(&replicas)),
            (None, Upstreams::Stdio) => {
                let route = Route::command(&[binaries::fixture_mcp().await?.display().to_string()]);
                let route = route.text("protocol", "mcp").table("affinity", &[("header", AGENT_HEADER)]);
                plan.routes(&[route.text("auth", "none")])
            }
            (None, Upstreams::Saved) => {
                plan.routes(&[Server::File.route(Scope::Session, &[]).await?.at("/mcp").text("auth", "none")])
            }
        };
        for name in names {
            let mut wrapper = settings::wrapper(options.takeover_after, options.drain_timeout);
            if let Some(links) = &links {
                wrapper.extend(links.command_prefix(name));
                plan = plan.flags(&["--seed", &format!("{}:{PEER}", links.peer_address(name))]);
            }
            plan = plan.wrapper(name, wrapper);
        }
        let cluster = plan.start().await?;
        let local = BTreeMap::new();
        let busy = None;
        let names = names.to_vec();
        let options = options.clone();
        let mut testbed =
            Testbed { context, names, cluster, links, _replicas: replicas, backend, local, options, busy };
        for name in testbed.names.clone() {
            testbed.start(&name).await?;
        }
        testbed.wait_until_formed().await?;
        testbed.cluster.wait_until_healthy(&testbed.names[0]).await?;
        Ok(testbed)
    }

    /// Waits for the cluster to form, allowing more time for more nodes, since they share the cores.
    async fn wait_until_formed(&self) -> anyhow::Result<()> {
        for _ in 0..self.names.len() / NODES_PER_WAIT {
            if self.wait_until_settled().await.is_ok() {
                return Ok(());
            }
        }
        self.wait_until_settled().await
    }

    /// Waits until all nodes know each other.
    pub(super) async fn wait_until_settled(&self) -> anyhow::Result<()> {
        self.cluster.settled().await
    }

    /// Injects a fault. If its nodes drain, returns once they have left.
    pub(super) async fn inject(&mut self, fault: &Fault, load: &Arc<Load>) -> anyhow::Result<()> {
        if fault_kinds::needs_links(fault.kind) {
            self.links()?.take_down(&fault.links(&self.names)).await?;
        }
        let rollout = if self.options.drain_in.is_some() { DrainBy::AdminApi } else { DrainBy::Signal };
        nodes::inject(self, fault, rollout).await?;
        match fault.kind {
            FaultKind::Upstream(fault) => {
                self.backend
                    .as_mut()
                    .context("there is no balancer")?
                    .inject(fault, &self.cluster, load)
                    .await
            }
            FaultKind::Loss => self.links()?.start_loss().await,
            FaultKind::Busy => {
                self.busy = Some(CpuHog::start()?);
                Ok(())
            }
            FaultKind::Kill
            | FaultKind::Freeze
            | FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::Drain
            | FaultKind::Restart
            | FaultKind::Rollout
            | FaultKind::Glitch(_)
            | FaultKind::ZoneLoss => Ok(()),
        }
    }

    pub(super) async fn revert(&mut self, fault: &Fault) -> anyhow::Result<()> {
        if let (FaultKind::Upstream(fault), Some(backend)) = (fault.kind, &mut self.backend) {
            return backend.revert(fault).await;
        }
        if fault_kinds::needs_links(fault.kind) {
            self.links()?.bring_up(&fault.links(&self.names)).await?;
        }
        nodes::revert(self, fault).await?;
        if fault.kind == FaultKind::Loss {
            self.links()?.stop_loss().await?;
        }
        self.busy = None;
        Ok(())
    }

    async fn kill_local_server(&mut self, name: &str) -> anyhow::Result<()> {
        if let Some(mut server) = self.local.remove(name) {
            server.process.kill().await?;
        }
        Ok(())
    }

    fn links(&self) -> anyhow::Result<&Links> {
        self.links.as_ref().context("the nodes have no links that could be cut")
    }
}

impl Nodes for Testbed {
    fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    fn is_running(&self, name: &str) -> bool {
        self.cluster.names().iter().any(|running| running == name)
    }

    async fn drain(&mut self, name: &str, by: DrainBy) -> anyhow::Result<()> {
        let Options { drain_in, drain_timeout, linger, .. } = self.options;
        let timeout =
            drain_in.filter(|_| by == DrainBy::AdminApi).or(drain_timeout).unwrap_or(LEAVE_DEADLINE);
        let began = self.context.now();
        self.context.ledger().record_drain(Drain {
            began,
            out_of_rotation: began + linger,
            deadline: began + timeout,
        });
        let status = if by == DrainBy::AdminApi {
            self.cluster.drain(name, timeout).await?
        } else {
            self.cluster.terminate(name, timeout + LEAVE_GRACE).await?
        };
        self.kill_local_server(name).await?;
        ensure!(status.success(), "{name} left with {status}");
        Ok(())
    }

    /// Starts a node, with an MCP server of its own if each node has one.
    async fn start(&mut self, name: &str) -> anyhow::Result<()> {
        let mut flags = Vec::new();
        if let Some(links) = &self.links {
            let front = links.client_address(name);
            let peer = links.peer_address(name);
            flags.extend(["--listen".to_owned(), format!("{front}:{LISTEN}")]);
            flags.extend(["--admin".to_owned(), format!("{front}:{ADMIN}")]);
            flags.extend(["--peer".to_owned(), format!("{peer}:{PEER}")]);
        }
        if let Some(zones) = self.options.zones {
            let index = self.names.iter().position(|other| other == name).context("an unknown node")?;
            flags.extend(["--zone".to_owned(), format!("zone-{}", zone_of(index, zones))]);
        }
        if self.options.upstream == Upstreams::Local {
            // In network namespaces, every node's server has the same address, as in
            // docs/deployment.md#ports-and-firewalls. That is the harder case.
            let server = match &self.links {
                Some(links) => {
                    let address = format!("127.0.0.1:{LOCAL_UPSTREAM}");
                    Upstream::fixture_at(&links.command_prefix(name), &address).await?
                }
                None => Upstream::fixture().await?,
            };
            flags.extend(["--upstream".to_owned(), server.url.clone()]);
            self.local.insert(name.to_owned(), server);
        }
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        self.cluster.add(name, &flags).await?;
        let node = self.cluster.node(name);
        self.context.targets.set(Target::new(name, node.listen, node.admin));
        Ok(())
    }

    async fn wait_until_ready(&mut self, name: &str) -> anyhow::Result<()> {
        wait::try_wait_for(&format!("{name} is ready again"), SETTLE_DEADLINE, async || {
            let ready = self.cluster.admin(name, "/readyz").await?;
            ensure!(ready.status == 200, "{}", ready.text().trim());
            Ok(())
        })
        .await
    }

    async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        self.cluster.kill(name).await?;
        self.kill_local_server(name).await
    }

    fn freeze(&mut self, name: &str) -> anyhow::Result<()> {
        self.cluster.freeze(name)
    }

    fn thaw(&mut self, name: &str) -> anyhow::Result<()> {
        self.cluster.thaw(name)
    }
}

/// One busy loop per core, until dropped.
#[derive(Debug)]
struct CpuHog {
    should_stop: Arc<AtomicBool>,
    loops: Vec<JoinHandle<()>>,
}

impl CpuHog {
    fn start() -> anyhow::Result<CpuHog> {
        let should_stop = Arc::new(AtomicBool::new(false));
        let cores = std::thread::available_parallelism()?.get();
        let spin = |should_stop: Arc<AtomicBool>| {
            move || {
                while !should_stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            }
        };
        let loops = (0..cores).map(|_| std::thread::spawn(spin(should_stop.clone()))).collect();
        Ok(CpuHog { should_stop, loops })
    }
}

impl Drop for CpuHog {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
        for busy in self.loops.drain(..) {
            // The thread can't fail.
            let _ = busy.join();
        }
    }
}
