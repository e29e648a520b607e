//! The cluster, its MCP servers and its links: starts them, and applies and reverts faults. Called by `mod`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::backend::Backend;
use super::links::Links;
use super::load::Load;
use super::options::{Options, Upstreams};
use super::scene::Scene;
use super::schedule::{Fault, FaultKind};
use super::targets::Target;
use super::timeline::Phase;
use crate::real::cluster::{Cluster, Plan, SETTLE_DEADLINE};
use crate::real::upstream::Upstream;
use crate::real::{binaries, places, upstream, wait};

/// Replicas of the MCP server: several, since each session has to stay at its own.
const REPLICAS: usize = 3;

/// The ports of docs/deployment.md#ports-and-firewalls, if every node has addresses of its own. On loopback
/// any free ones are used.
const LISTEN: u16 = 8080;
const PEER: u16 = 7400;
const ADMIN: u16 = 9400;
const LOCAL_UPSTREAM: u16 = 3001;

/// A draining node first completes what is in progress, for up to 30 s.
const LEAVE_DEADLINE: Duration = Duration::from_secs(30);
const LEAVE_GRACE: Duration = Duration::from_secs(15);

/// For each further group of this many nodes, the wait after the start is extended once.
const NODES_PER_WAIT: usize = 6;

#[derive(Debug)]
pub(super) struct Field {
    scene: Arc<Scene>,
    names: Vec<String>,
    cluster: Cluster,
    links: Option<Links>,
    /// MCP servers that no fault hits.
    _replicas: Vec<Upstream>,
    /// Has the replicas instead, in a run with upstream faults.
    backend: Option<Backend>,
    /// One MCP server per node, if they die with their nodes.
    local: BTreeMap<String, Upstream>,
    has_local: bool,
    /// The drain's deadline, if the command line sets one.
    drain_in: Option<Duration>,
    busy: Option<Busy>,
}

impl Field {
    /// Starts everything, and waits until the nodes know each other.
    pub(super) async fn build(
        scene: Arc<Scene>,
        names: &[String],
        links: Option<Links>,
        options: &Options,
    ) -> anyhow::Result<Field> {
        let has_local = options.upstream == Upstreams::Local;
        let mut replicas = Vec::new();
        if !has_local {
            let here =
                links.as_ref().map_or_else(|| "127.0.0.1".to_owned(), |links| links.here().to_string());
            let address = format!("{here}:0");
            replicas = Upstream::several(REPLICAS, || Upstream::fixture_at(&[], &address)).await?;
        }
        let secret = binaries::run_ringway(&["secret"]).await?;
        ensure!(secret.code == Some(0), "`ringway secret` failed: {}", secret.stderr);
        let file = places::scratch("secret")?.join("cluster.key");
        std::fs::write(&file, secret.stdout).context("writing the secret")?;

        let backend = options
            .has_upstream_faults()
            .then(|| Backend::start(std::mem::take(&mut replicas)))
            .transpose()?;
        let mut plan = match &backend {
            Some(backend) => Plan::nodes(0).routes(&[backend.route()]),
            None => Plan::nodes(0).upstreams(&upstream::urls(&replicas)),
        };
        plan = plan.flags(&["--secret-file", &file.to_string_lossy()]);
        for name in names {
            if let Some(links) = &links {
                let seed = format!("{}:{PEER}", links.peer(name));
                plan = plan.under(name, links.under(name)).flags(&["--seed", &seed]);
            }
        }
        let cluster = plan.start().await?;
        let (local, busy) = (BTreeMap::new(), None);
        let names = names.to_vec();
        let drain_in = options.drain_in;
        let mut field = Field {
            scene,
            names,
            cluster,
            links,
            _replicas: replicas,
            backend,
            local,
            has_local,
            drain_in,
            busy,
        };
        for name in field.names.clone() {
            field.start(&name).await?;
        }
        field.settled_at_first().await?;
        Ok(field)
    }

    /// With more nodes starting at the same time on the same cores, this waits longer.
    async fn settled_at_first(&self) -> anyhow::Result<()> {
        for _ in 0..self.names.len() / NODES_PER_WAIT {
            if self.settled().await.is_ok() {
                return Ok(());
            }
        }
        self.settled().await
    }

    /// Waits until all nodes know all of them.
    pub(super) async fn settled(&self) -> anyhow::Result<()> {
        self.cluster.settled().await
    }

    /// Applies a fault. For faults whose nodes drain, returns when they have left.
    pub(super) async fn strike(&mut self, fault: &Fault, load: &Arc<Load>) -> anyhow::Result<()> {
        for name in &fault.nodes {
            ensure!(self.runs(name), "{name} does not run");
            self.strike_node(fault.kind, name).await?;
        }
        match fault.kind {
            FaultKind::Upstream(fault) => {
                self.backend
                    .as_mut()
                    .context("there is no balancer")?
                    .strike(fault, &self.cluster, load)
                    .await
            }
            FaultKind::Rollout => self.roll_out().await,
            FaultKind::Loss => self.links()?.lose().await,
            FaultKind::Busy => {
                self.busy = Some(Busy::start()?);
                Ok(())
            }
            FaultKind::Kill
            | FaultKind::Freeze
            | FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::Drain
            | FaultKind::Restart => Ok(()),
        }
    }

    /// Reverts a fault.
    pub(super) async fn mend(&mut self, fault: &Fault) -> anyhow::Result<()> {
        if let (FaultKind::Upstream(fault), Some(backend)) = (fault.kind, &mut self.backend) {
            return backend.mend(fault).await;
        }
        let took_all = fault.kind == FaultKind::Rollout;
        let nodes = if took_all { self.names.clone() } else { fault.nodes.clone() };
        for name in &nodes {
            match fault.kind {
                FaultKind::Freeze => self.cluster.thaw(name)?,
                FaultKind::Partition => self.links()?.mend(name).await?,
                FaultKind::OneWay => self.links()?.unmute(name).await?,
                // A node that could not leave is still running, and a rollout has started its nodes again.
                FaultKind::Kill | FaultKind::Drain | FaultKind::Restart | FaultKind::Rollout => {
                    if self.runs(name) {
                        continue;
                    }
                    self.start(name).await?;
                }
                FaultKind::Loss | FaultKind::Busy | FaultKind::Upstream(_) => {}
            }
            self.phase(name, Phase::Up);
        }
        if fault.kind == FaultKind::Loss {
            self.links()?.keep().await?;
        }
        self.busy = None;
        Ok(())
    }

    /// Restarts one node after the other, as docs/upgrades.md#rolling-restart describes.
    async fn roll_out(&mut self) -> anyhow::Result<()> {
        let how = if self.drain_in.is_some() { FaultKind::Drain } else { FaultKind::Restart };
        for name in self.names.clone() {
            ensure!(self.runs(&name), "{name} does not run");
            self.strike_node(how, &name).await?;
            self.start(&name).await?;
            let what = format!("{name} is ready again");
            wait::try_wait_for(&what, SETTLE_DEADLINE, async || {
                let ready = self.cluster.admin(&name, "/readyz").await?;
                ensure!(ready.status == 200, "{}", ready.text().trim());
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn strike_node(&mut self, kind: FaultKind, name: &str) -> anyhow::Result<()> {
        match kind {
            FaultKind::Kill => {
                self.phase(name, Phase::Down);
                self.cluster.kill(name).await?;
                self.end_local(name).await?;
            }
            FaultKind::Freeze => {
                self.phase(name, Phase::Frozen);
                self.cluster.freeze(name)?;
            }
            FaultKind::Partition => {
                self.phase(name, Phase::CutOff);
                self.links()?.cut(name).await?;
            }
            FaultKind::OneWay => {
                self.phase(name, Phase::CutOff);
                self.links()?.mute(name).await?;
            }
            FaultKind::Drain | FaultKind::Restart => {
                self.phase(name, Phase::Draining);
                let status = if kind == FaultKind::Drain {
                    self.cluster.drain(name, self.drain_in.unwrap_or(LEAVE_DEADLINE)).await?
                } else {
                    self.cluster.terminate(name, LEAVE_DEADLINE + LEAVE_GRACE).await?
                };
                self.phase(name, Phase::Down);
                self.end_local(name).await?;
                ensure!(status.success(), "{name} left with {status}");
            }
            FaultKind::Rollout | FaultKind::Loss | FaultKind::Busy | FaultKind::Upstream(_) => {}
        }
        Ok(())
    }

    /// Starts a node, with an MCP server of its own if each node has one.
    async fn start(&mut self, name: &str) -> anyhow::Result<()> {
        let mut flags = Vec::new();
        if let Some(links) = &self.links {
            let (front, peer) = (links.front(name), links.peer(name));
            flags.extend(["--listen".to_owned(), format!("{front}:{LISTEN}")]);
            flags.extend(["--admin".to_owned(), format!("{front}:{ADMIN}")]);
            flags.extend(["--peer".to_owned(), format!("{peer}:{PEER}")]);
        }
        if self.has_local {
            // In a namespace each node's server has the same address, as in a deployment like
            // docs/deployment.md#ports-and-firewalls: the harder case.
            let server = match &self.links {
                Some(links) => {
                    let address = format!("127.0.0.1:{LOCAL_UPSTREAM}");
                    Upstream::fixture_at(&links.under(name), &address).await?
                }
                None => Upstream::fixture().await?,
            };
            flags.extend(["--upstream".to_owned(), server.url.clone()]);
            self.local.insert(name.to_owned(), server);
        }
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        self.cluster.add(name, &flags).await?;
        let node = self.cluster.node(name);
        self.scene.targets.set(Target::new(name, node.listen, node.admin));
        self.phase(name, Phase::Up);
        Ok(())
    }

    async fn end_local(&mut self, name: &str) -> anyhow::Result<()> {
        if let Some(mut server) = self.local.remove(name) {
            server.process.kill().await?;
        }
        Ok(())
    }

    fn runs(&self, name: &str) -> bool {
        self.cluster.names().iter().any(|running| running == name)
    }

    fn links(&self) -> anyhow::Result<&Links> {
        self.links.as_ref().context("the nodes have no links that could be cut")
    }

    fn phase(&self, name: &str, phase: Phase) {
        self.scene.timeline().phase(name, self.scene.now(), phase);
    }
}

/// One busy loop per core, until dropped.
#[derive(Debug)]
struct Busy {
    is_over: Arc<AtomicBool>,
    loops: Vec<JoinHandle<()>>,
}

impl Busy {
    fn start() -> anyhow::Result<Busy> {
        let is_over = Arc::new(AtomicBool::new(false));
        let cores = std::thread::available_parallelism()?.get();
        let spin = |is_over: Arc<AtomicBool>| {
            move || {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            }
        };
        let loops = (0..cores).map(|_| std::thread::spawn(spin(is_over.clone()))).collect();
        Ok(Busy { is_over, loops })
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        for busy in self.loops.drain(..) {
            // The thread can't fail.
            let _ = busy.join();
        }
    }
}
