//! A cluster with its users, which carries out a [`Schedule`].

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::config::Config;
use super::history::{EventKind, Phase, Recording};
use super::machines::Machines;
use super::schedule::{Schedule, Step, Victims};
use super::workload::{Pace, Workload};
use crate::chaos::targets::{Target, Targets};
use crate::real::{Cluster, Plan, wait};

pub(super) const FIRST_NODES: [&str; 3] = ["a", "b", "c"];

/// Catches a start, a drain or a recovery that hangs. Longer than the nodes' `drain_timeout`.
const STEP_TIMEOUT: Duration = Duration::from_secs(80);
/// An unready node gets requests for as long as with the chart's readiness probe.
const LINGER: Duration = Duration::from_secs(6);
/// A lag of zero covers all changes that are older than this: two scans of the uploader.
const BACKUP_LAG_AGE_MAX: Duration = Duration::from_secs(2);

pub(super) struct Site {
    pub(super) recording: Arc<Recording>,
    pub(super) targets: Arc<Targets>,
    pub(super) config: Config,
    pub(super) logs: PathBuf,
    seed: u64,
    workload: Workload,
    cluster: RwLock<Cluster>,
    machines: RefCell<Machines>,
    last_stopped: Cell<Option<String>>,
    added_nodes: Cell<usize>,
    reloads: Cell<usize>,
    /// Whether the main lane has ended, which cuts the other lanes' faults short.
    is_over: watch::Sender<bool>,
    _health_checks: JoinSet<()>,
}

impl Site {
    /// Starts three nodes, and the servers of all users but the newcomers.
    pub(super) async fn start(program: PathBuf, edition: &'static str, seed: u64) -> anyhow::Result<Site> {
        let (recording, targets) = (Arc::new(Recording::start()), Arc::new(Targets::new(seed, LINGER)));
        let workload = Workload::create(&targets, &recording).await?;
        let config = Config::create(edition, &workload.key_file).await?;
        let cluster = empty_plan(&config).program(program).start().await?;
        let site = Site {
            recording,
            targets: targets.clone(),
            config,
            logs: cluster.dir().to_owned(),
            seed,
            workload,
            cluster: RwLock::new(cluster),
            machines: RefCell::new(Machines::create()?),
            last_stopped: Cell::default(),
            added_nodes: Cell::default(),
            reloads: Cell::default(),
            is_over: watch::Sender::new(false),
            _health_checks: JoinSet::from_iter([async move { targets.run_health_checks().await }]),
        };
        for name in FIRST_NODES {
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
            let (main, pauses, disks, servers) = tokio::join!(
                main,
                self.run_lane(&schedule.pauses),
                self.run_lane(&schedule.disks),
                self.run_lane(&schedule.servers),
            );
            main.and(pauses).and(disks).and(servers)?;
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
        for _ in self.select(Victims::All) {
            self.stop_node(0, EventKind::Kill).await?;
        }

        *self.cluster.write().await = empty_plan(&self.config).without_secret().start().await?;
        self.start_node("restored").await?;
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
            Step::Kill(index) => self.stop_node(index, EventKind::Kill).await?,
            Step::Drain(index) => self.stop_node(index, EventKind::Drain).await?,
            Step::Restart => {
                self.start_node(&self.last_stopped.take().context("no node has stopped")?).await?
            }
            Step::Add => self.start_node(&format!("n{}", increment(&self.added_nodes))).await?,
            Step::Install(ref program) => self.cluster.write().await.set_program(program.clone()),
            Step::Settle => self.settle().await?,
            Step::Pause(victims, time) => {
                let pause = |name: &str| Ok(self.machines.borrow_mut().pause(name));
                self.impair(victims, EventKind::Pause, time, pause).await?;
            }
            Step::SlowDisk { victims, delay, time } => {
                let slow_down = |name: &str| self.machines.borrow().slow_disk(name, delay);
                self.impair(victims, EventKind::SlowDisk(delay), time, slow_down).await?;
            }
            Step::BusyCpu { threads, time } => {
                let _event = self.recording.begin(EventKind::BusyCpu, "");
                self.workload.spin(threads, time).await;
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

    async fn hold(&self, time: Duration) {
        let mut is_over = self.is_over.subscribe();
        tokio::select! {
            () = sleep(time) => {}
            _ = is_over.wait_for(|is_over| *is_over) => {}
        }
    }

    async fn start_node(&self, name: &str) -> anyhow::Result<()> {
        let _event = self.recording.begin(EventKind::Start, name);
        let mut cluster = self.cluster.write().await;
        cluster.set_wrapper(name, self.machines.borrow().wrapper(name));
        cluster.add(name, &[]).await?;

        let node = cluster.node(name);
        self.machines.borrow_mut().insert(name, node.process.pid());
        self.targets.set(Target::new(name, node.listen, node.admin));
        Ok(())
    }

    async fn stop_node(&self, index: usize, kind: EventKind) -> anyhow::Result<()> {
        self.machines.borrow().ensure_running()?;
        let name = self.select(Victims::One(index)).remove(0);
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
        ensure!(kind == EventKind::Kill || status.success(), "the drain of {name} ended with {status}");
        self.last_stopped.set(Some(name));
        Ok(())
    }

    async fn settle(&self) -> anyhow::Result<()> {
        let outcome = self.cluster.read().await.settled_within(STEP_TIMEOUT).await;
        self.machines.borrow().ensure_running().and(outcome)
    }

    fn select(&self, victims: Victims) -> Vec<String> {
        self.machines.borrow().select(victims)
    }
}

fn empty_plan(config: &Config) -> Plan {
    Plan::nodes(0).config(config.text(0)).ready_within(STEP_TIMEOUT)
}

fn increment(counter: &Cell<usize>) -> usize {
    counter.set(counter.get() + 1);
    counter.get()
}
