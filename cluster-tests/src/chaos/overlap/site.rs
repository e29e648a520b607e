//! A cluster with its users, which carries out a [`Schedule`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use ringway_chaos::schedule::Link;
use tokio::sync::{Mutex, RwLock, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::config::{Config, Layout, SIDECAR_ADDRESS};
use super::history::{EventKind, Phase, Recording};
use super::machines::{Machines, signal_all};
use super::schedule::{Cut, LONG_STALL, PowerCut, STARVED_PAUSE, STARVED_RUN, Schedule, Step, Victims};
use super::workload::{Pace, Workload};
use crate::chaos::links::Links;
use crate::chaos::targets::{Target, Targets};
use crate::fixture::journal;
use crate::real::{Cluster, Plan, Upstream, places, wait};

pub(super) const FIRST_NODES: [&str; 3] = ["a", "b", "c"];
const RESTORED_NODE: &str = "restored";

/// Catches a start, a drain or a recovery that hangs. Longer than the nodes' `drain_timeout`.
const STEP_TIMEOUT: Duration = Duration::from_secs(80);
/// An unready node gets requests for as long as with the chart's readiness probe.
const LINGER: Duration = Duration::from_secs(6);
/// A lag of zero covers all changes that are older than this: two scans of the uploader.
const BACKUP_LAG_AGE_MAX: Duration = Duration::from_secs(2);

/// Creates a network namespace for each node that a site with this many [`Step::Add`]s starts.
pub(super) async fn create_links(added_nodes: usize) -> anyhow::Result<Arc<Links>> {
    let fixed = FIRST_NODES.into_iter().chain([RESTORED_NODE]).map(str::to_owned);
    let names = Vec::from_iter(fixed.chain((1..=added_nodes).map(added_name)));
    Links::create(&names).await.map(Arc::new)
}

pub(super) struct Site {
    pub(super) recording: Arc<Recording>,
    pub(super) targets: Arc<Targets>,
    pub(super) config: Config,
    pub(super) logs: PathBuf,
    seed: u64,
    workload: Workload,
    cluster: RwLock<Cluster>,
    machines: RefCell<Machines>,
    links: Arc<Links>,
    sidecars: Mutex<BTreeMap<String, Upstream>>,
    _remote: Upstream,
    last_stopped: Cell<Option<String>>,
    added_nodes: Cell<usize>,
    reloads: Cell<usize>,
    /// Whether the main lane has ended, which cuts the other lanes' faults short.
    is_over: watch::Sender<bool>,
    _health_checks: JoinSet<()>,
}

impl Site {
    /// Starts the first nodes, and the servers of all users but the newcomers. `plan` has no nodes.
    pub(super) async fn start(
        plan: Plan,
        layout: Layout,
        links: Arc<Links>,
        seed: u64,
    ) -> anyhow::Result<Site> {
        let (recording, targets) = (Arc::new(Recording::start()), Arc::new(Targets::new(seed, LINGER)));
        let workload = Workload::create(layout, &targets, &recording).await?;
        let journal = places::scratch_file("journal", "")?;
        let remote = start_http_server(&[], &format!("{}:0", links.host_address()), &journal).await?;
        let config = Config::create(layout, &workload.key_file, journal, remote.url.clone()).await?;
        let cluster = configure(plan, &config).start().await?;
        let site = Site {
            recording,
            targets: targets.clone(),
            config,
            logs: cluster.dir().to_owned(),
            seed,
            workload,
            cluster: RwLock::new(cluster),
            machines: RefCell::new(Machines::create()?),
            links,
            sidecars: Mutex::default(),
            _remote: remote,
            last_stopped: Cell::default(),
            added_nodes: Cell::default(),
            reloads: Cell::default(),
            is_over: watch::Sender::new(false),
            _health_checks: JoinSet::from_iter([async move { targets.run_health_checks().await }]),
        };
        let nodes = match layout {
            Layout::Everything | Layout::WithoutHomes => FIRST_NODES.len(),
            Layout::Proxies { nodes } => nodes,
        };
        for name in &FIRST_NODES[..nodes] {
            site.start_node(name).await?;
        }
        site.settle().await?;
        site.workload.write_everywhere(Phase::Setup).await;
        Ok(site)
    }

    /// Injects the faults under load. Every user then calls once more.
    pub(super) async fn run(&self, schedule: &Schedule, pace: Pace) -> anyhow::Result<()> {
        let main = async {
            let outcome = self.run_lane(&schedule.main).await;
            self.is_over.send_replace(true);
            outcome
        };
        let faults = async {
            let (main, pauses, disks, servers, kills) = tokio::join!(
                main,
                self.run_lane(&schedule.pauses),
                self.run_lane(&schedule.disks),
                self.run_lane(&schedule.servers),
                self.run_lane(&schedule.kills),
            );
            main.and(pauses).and(disks).and(servers).and(kills)?;
            self.settle().await
        };
        self.workload.run_during(pace, self.seed, Box::pin(faults)).await?;
        self.workload.write_everywhere(Phase::Healed).await;
        self.machines.borrow().ensure_running()
    }

    /// Waits for the uploads, kills all nodes, and lets the callers use a new cluster that has only the backup.
    pub(super) async fn restore_backup(&self) -> anyhow::Result<()> {
        sleep(BACKUP_LAG_AGE_MAX).await;
        wait::try_wait_for("the backup is up to date", STEP_TIMEOUT, async || {
            let lag_s = self.cluster.read().await.metric_total("ringway_backup_lag_seconds", &[]).await?;
            ensure!(lag_s == 0.0, "it lags by {lag_s} s");
            Ok(())
        })
        .await?;
        for name in self.select(Victims::All) {
            self.stop_node(name, EventKind::Kill).await?;
        }

        *self.cluster.write().await = configure(Plan::nodes(0), &self.config).start().await?;
        self.start_node(RESTORED_NODE).await?;
        self.settle().await?;
        self.workload.write_everywhere(Phase::Restored).await;
        Ok(())
    }

    async fn run_lane(&self, steps: &[Step]) -> anyhow::Result<()> {
        for step in steps.iter().take_while(|_| !*self.is_over.borrow()) {
            Box::pin(self.perform(step)).await.with_context(|| format!("at {step:?}"))?;
        }
        Ok(())
    }

    async fn perform(&self, step: &Step) -> anyhow::Result<()> {
        match *step {
            Step::Wait(time) => self.hold(time).await,
            Step::Kill(index) => self.stop_node(self.name_at(index), EventKind::Kill).await?,
            Step::Vanish(index) => self.power_off(&[self.name_at(index)]).await?,
            Step::Drain(index) => self.stop_node(self.name_at(index), EventKind::Drain).await?,
            Step::Restart => {
                self.start_node(&self.last_stopped.take().context("no node has stopped")?).await?
            }
            Step::Add => self.start_node(&added_name(increment(&self.added_nodes))).await?,
            Step::Install(ref program) => self.cluster.write().await.set_program(program.clone()),
            Step::Settle => self.settle().await?,
            Step::Pause(victims, time) => {
                let pause = |name: &str| Ok(self.machines.borrow_mut().pause(name));
                self.impair(victims, EventKind::Pause, time, pause).await?;
            }
            Step::Starve(index, time) => self.starve(&self.name_at(index), time).await,
            Step::Loss(index, time) => {
                let name = self.name_at(index);
                self.links.start_loss_at(&name).await?;
                self.hold(time).await;
                self.links.stop_loss_at(&name).await?;
            }
            Step::SlowDisk { victims, delay, time } => {
                let slow_down = |name: &str| self.machines.borrow().slow_disk(name, delay);
                self.impair(victims, EventKind::SlowDisk(delay), time, slow_down).await?;
            }
            Step::BusyCpu { threads, time } => {
                let _event = self.recording.begin(EventKind::BusyCpu, "");
                self.workload.spin(threads, time).await;
            }
            Step::Cut(index, cut, time) => self.cut_links(index, cut, time).await?,
            Step::PowerCut(cut) => self.cut_power(cut).await?,
            Step::KillServers(index) => self.kill_servers(&self.name_at(index)),
            Step::KillSidecar(index, time) => {
                let name = self.name_at(index);
                let _event = self.recording.begin(EventKind::KillSidecar, &name);
                self.kill_sidecar(&name).await?;
                self.hold(time).await;
                self.start_sidecar(&name).await?;
            }
            Step::Reload => {
                let _event = self.recording.begin(EventKind::Reload, "");
                self.cluster.read().await.write_config(&self.config.text(increment(&self.reloads)))?;
            }
        }
        Ok(())
    }

    /// Keeps the guard that `begin` returns for each victim for `time`.
    async fn impair<Guard>(
        &self,
        victims: Victims,
        kind: EventKind,
        time: Duration,
        begin: impl Fn(&str) -> anyhow::Result<Guard>,
    ) -> anyhow::Result<()> {
        let mut guards = Vec::new();
        for name in self.select(victims) {
            let event = self.recording.begin(kind, &name);
            guards.push((begin(&name)?, event));
        }
        self.hold(time).await;
        Ok(())
    }

    /// For the checker, a starved node is paused.
    async fn starve(&self, name: &str, time: Duration) {
        let _event = self.recording.begin(EventKind::Pause, name);
        let stutter = async {
            // Another lane may stop the node.
            while self.select(Victims::All).iter().any(|running| running == name) {
                let pause = self.machines.borrow_mut().pause(name);
                sleep(STARVED_PAUSE).await;
                drop(pause);
                sleep(STARVED_RUN).await;
            }
        };
        tokio::select! {
            () = self.hold(time) => {}
            () = stutter => {}
        }
    }

    /// Lets another process share a node's pauses.
    pub(super) fn share_machine(&self, name: &str, process: libc::pid_t) {
        self.machines.borrow_mut().add_neighbor(name, process);
    }

    async fn cut_links(&self, index: usize, cut: Cut, time: Duration) -> anyhow::Result<()> {
        let name = self.name_at(index);
        let peers = self.select(Victims::AllBut(index)).into_iter();
        let links = match cut {
            Cut::Deaf => peers.map(|peer| (peer, name.clone())).collect(),
            Cut::Mute => peers.map(|peer| (name.clone(), peer)).collect(),
            Cut::OneLink => BTreeSet::from([(name.clone(), self.name_at(index + 1))]),
        };
        let _event = self.recording.begin(EventKind::Cut(cut), &name);
        self.links.take_down(&links).await?;
        self.hold(time).await;
        self.links.bring_up(&links).await
    }

    async fn cut_power(&self, cut: PowerCut) -> anyhow::Result<()> {
        let majority = self.select(Victims::All).len() / 2 + 1;
        let mut victims = self.select(Victims::AllBut(cut.survivor));
        let first = cut.first % victims.len();
        victims.rotate_left(first);
        let (early, late) = victims.split_at(majority - 1);

        let _power_cut = self.recording.begin(EventKind::PowerCut, "");
        let no_quorum = self.recording.begin(EventKind::NoQuorum, "");
        self.power_off(&victims).await?;
        self.hold(cut.outage).await;

        self.power_on(early).await?;
        // The survivor's lease from before the cut proves nothing.
        self.hold(LONG_STALL.saturating_sub(cut.outage)).await;
        self.wait_for_leases().await?;
        self.workload.wait_until_served(STEP_TIMEOUT).await?;
        drop(no_quorum);
        self.hold(cut.majority_time).await;

        self.power_on(late).await?;
        self.settle().await
    }

    /// The links go first, so that the kernel's resets reach no peer. Clients get them, as from a balancer.
    async fn power_off(&self, names: &[String]) -> anyhow::Result<()> {
        let links = names.iter().flat_map(|name| self.links_to_running_nodes(name)).collect();
        self.links.take_down(&links).await?;
        for name in names {
            drop(self.recording.begin(EventKind::Unplug, name));
            self.stop_node(name.clone(), EventKind::Kill).await?;
        }
        Ok(())
    }

    async fn power_on(&self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            self.links.bring_up(&self.links_to_running_nodes(name)).await?;
            self.start_node(name).await?;
        }
        Ok(())
    }

    fn links_to_running_nodes(&self, name: &str) -> BTreeSet<Link> {
        let peers = self.select(Victims::All).into_iter().filter(|peer| peer != name);
        peers.flat_map(|peer| [(name.to_owned(), peer.clone()), (peer, name.to_owned())]).collect()
    }

    /// Does not wait for readiness, which a saved state may delay while a node is absent.
    async fn wait_for_leases(&self) -> anyhow::Result<()> {
        wait::try_wait_for("each node of the running majority holds a lease", STEP_TIMEOUT, async || {
            let cluster = self.cluster.read().await;
            for name in cluster.names() {
                ensure!(cluster.metric(&name, "ringway_lease_held", &[]).await? == 1.0, "{name} has none");
            }
            Ok(())
        })
        .await
    }

    /// Kills only servers that have shown a result, so that the checker knows their users.
    fn kill_servers(&self, name: &str) {
        let known = self.recording.history().results().map(|(_, snapshot)| snapshot.process.pid).collect();
        for pid in self.machines.borrow().running_servers(name, &known) {
            let _event = self.recording.begin(EventKind::KillServer(pid.unsigned_abs()), name);
            signal_all([pid], libc::SIGKILL);
        }
    }

    /// Does nothing if the sidecar runs, since its node may have restarted in another lane.
    async fn start_sidecar(&self, name: &str) -> anyhow::Result<()> {
        let mut sidecars = self.sidecars.lock().await;
        if !matches!(self.config.layout, Layout::Proxies { .. }) && !sidecars.contains_key(name) {
            let mut wrapper = self.links.command_prefix(name);
            wrapper.extend(["env".to_owned(), format!("{}={name}", journal::NODE)]);
            let sidecar = start_http_server(&wrapper, SIDECAR_ADDRESS, &self.config.journal).await?;
            sidecars.insert(name.to_owned(), sidecar);
        }
        Ok(())
    }

    async fn kill_sidecar(&self, name: &str) -> anyhow::Result<()> {
        let mut sidecars = self.sidecars.lock().await;
        let Some(mut sidecar) = sidecars.remove(name) else { return Ok(()) };
        sidecar.process.kill().await.map(drop)
    }

    async fn hold(&self, time: Duration) {
        let mut is_over = self.is_over.subscribe();
        tokio::select! {
            () = sleep(time) => {}
            _ = is_over.wait_for(|is_over| *is_over) => {}
        }
    }

    async fn start_node(&self, name: &str) -> anyhow::Result<()> {
        let _event = self.recording.begin(EventKind::Start, name);
        self.start_sidecar(name).await?;

        let mut cluster = self.cluster.write().await;
        cluster.set_wrapper(
            name,
            [self.links.command_prefix(name), self.machines.borrow().wrapper(name)].concat(),
        );
        let front = format!("{}:0", self.links.client_address(name));
        let peer = format!("{}:0", self.links.peer_address(name));
        cluster.add(name, &["--listen", &front, "--admin", &front, "--peer", &peer]).await?;

        let node = cluster.node(name);
        self.machines.borrow_mut().insert(name, node.process.pid());
        self.targets.set(Target::new(name, node.listen, node.admin));
        Ok(())
    }

    async fn stop_node(&self, name: String, kind: EventKind) -> anyhow::Result<()> {
        self.machines.borrow().ensure_running()?;
        let mut node = self.cluster.write().await.take(&name);
        let _event = self.recording.begin(kind, &name);
        self.targets.remove(&name);
        if kind == EventKind::Kill {
            self.machines.borrow().kill(&name);
        } else {
            node.process.signal(libc::SIGTERM)?;
        }

        let status = node.process.wait(STEP_TIMEOUT).await?;
        self.machines.borrow_mut().remove(&name);
        self.kill_sidecar(&name).await?;
        ensure!(kind == EventKind::Kill || status.success(), "the drain of {name} ended with {status}");
        self.last_stopped.set(Some(name));
        Ok(())
    }

    async fn settle(&self) -> anyhow::Result<()> {
        let outcome = self.cluster.read().await.settled_within(STEP_TIMEOUT).await;
        self.machines.borrow().ensure_running().and(outcome)
    }

    fn name_at(&self, index: usize) -> String {
        self.select(Victims::One(index)).remove(0)
    }

    pub(super) fn select(&self, victims: Victims) -> Vec<String> {
        self.machines.borrow().select(victims)
    }
}

async fn start_http_server(wrapper: &[String], address: &str, journal: &Path) -> anyhow::Result<Upstream> {
    Upstream::fixture_with(wrapper, address, &["--journal", &journal.to_string_lossy()]).await
}

fn added_name(number: usize) -> String {
    format!("n{number}")
}

fn configure(plan: Plan, config: &Config) -> Plan {
    plan.config(config.text(0)).ready_within(STEP_TIMEOUT)
}

fn increment(counter: &Cell<usize>) -> usize {
    counter.set(counter.get() + 1);
    counter.get()
}
