//! Connects the fault runner to the testbed, the load and the ledger.

use std::sync::Arc;
use std::time::Duration;

use ringway_chaos::runner::{Experiment, Timing};

use super::context::RunContext;
use super::ledger::{DETECTION_TIME, RecoveryGoal, TAKEOVER_LIMIT};
use super::load::Load;
use super::options::{Options, Upstreams};
use super::progress::progress;
use super::status;
use super::testbed::Testbed;
use ringway_chaos::schedule::{Fault, FaultKind};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Well within the minute for which `ringway status` shows a failed call.
const FAILURES_SHOWN: Duration = Duration::from_secs(40);
/// The default of `--hold`.
const HOLD: Duration = Duration::from_secs(10);

pub(super) struct FixtureExperiment<'a> {
    pub(super) options: &'a Options,
    pub(super) context: Arc<RunContext>,
    pub(super) load: Arc<Load>,
    pub(super) testbed: Testbed,
}

impl FixtureExperiment<'_> {
    pub(super) fn timing(&self) -> Timing {
        let Options { count, length, pause, down, hold, glitch, .. } = *self.options;
        Timing {
            count,
            length,
            pause,
            down,
            hold,
            glitch,
            default_hold: HOLD,
            takeover_limit: TAKEOVER_LIMIT,
            recovery_timeout: RECOVERY_TIMEOUT,
        }
    }

    /// Reads all in-memory state before and after a glitch, so that a loss is blamed on the right fault.
    async fn check_states(&self, fault: &Fault) {
        if fault.kind.is_glitch() && matches!(self.options.upstream, Upstreams::Local | Upstreams::Stdio) {
            self.check(&format!("checking the states around {fault}"), self.load.locate_all().await);
        }
    }
}

impl Experiment for FixtureExperiment<'_> {
    async fn begin(&mut self, fault: &mut Fault) {
        self.check_states(fault).await;
        let at = self.context.now();
        self.context.ledger().record_fault_start(fault.clone(), at);
        self.load.probe_until_served(RecoveryGoal::Takeover, &fault.nodes);
    }

    async fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let at = self.context.now();
        self.testbed.inject(fault, &self.load).await?;
        if fault.kind == FaultKind::ZoneLoss {
            tokio::time::sleep(DETECTION_TIME).await;
            self.load.count_all(at + TAKEOVER_LIMIT, &fault.nodes).await;
        }
        Ok(())
    }

    async fn revert(&mut self, fault: &Fault) -> anyhow::Result<()> {
        self.check(
            &format!("the status during {fault}"),
            status::check_fault_shows(&self.testbed.cluster, fault).await,
        );
        self.testbed.revert(fault).await
    }

    fn record_healing(&mut self) {
        let healed = self.context.now();
        self.context.ledger().record_healing(healed);
        self.load.probe_until_served(RecoveryGoal::Service, &[]);
    }

    async fn end(&mut self, fault: &Fault, is_settled: bool) {
        self.context.ledger().record_recovery(self.context.now());
        let mut failed_at =
            self.context.ledger().take_refusing_nodes(self.context.now().saturating_sub(FAILURES_SHOWN));
        // A restarted node has forgotten its failures.
        failed_at.retain(|node| fault.kind != FaultKind::Rollout && !fault.nodes.contains(node));
        if is_settled {
            self.check(
                &format!("the status after {fault}"),
                status::check_recovery_shows(&self.testbed.cluster, &failed_at).await,
            );
        }
        self.check_states(fault).await;
    }

    fn awaiting_takeover(&self) -> usize {
        self.context.ledger().waiting(RecoveryGoal::Takeover).len()
    }

    fn awaiting_service(&self) -> usize {
        self.context.ledger().waiting(RecoveryGoal::Service).len()
    }

    fn lost_sessions(&self) -> usize {
        self.context.ledger().losses().count()
    }

    async fn wait_until_settled(&self) -> anyhow::Result<()> {
        self.testbed.wait_until_settled().await
    }

    fn record_error(&self, error: String) {
        self.context.ledger().record_fault_error(error);
    }

    fn log(&self, what: &str) {
        progress(&format!("{:5.1} s  {what}", self.context.now().as_secs_f64()));
    }
}
