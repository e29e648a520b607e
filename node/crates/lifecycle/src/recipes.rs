//! Lets a route's previous recipe serve until the new one has started once.
//!
//! Where no probe can tell, the new recipe serves on trial, and the previous one returns if the first start fails.

use super::reload::SUBJECT;
use crate::timers::{PROOF_RETRY_MAX, RELOAD_RETRY};
use ringway_config::{Route, ServedRoutes, with_kept_recipes};
use ringway_host::Host;
use ringway_host::stdio::probe::Proof;
use ringway_os::Fault;
use ringway_runtime::Backoff;
use std::sync::Arc;
use tokio::task::JoinSet;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Proving,
    OnTrial,
    /// Until the recipe changes or a SIGHUP, because each trial fails a client's request.
    Rejected,
}

#[derive(Clone)]
struct Change {
    new: Arc<Route>,
    /// The new route with the previous recipe.
    previous: Arc<Route>,
    stage: Stage,
    /// Why the new recipe was rejected.
    fault: Option<Fault>,
}

/// The changes of a configuration that are not final.
#[derive(Clone, Default)]
pub(super) struct Plan {
    changes: Vec<Change>,
    /// The route whose change has just advanced. `None` after a reload.
    advanced: Option<Arc<Route>>,
}

impl Plan {
    /// Returns the routes to serve.
    pub(super) fn apply_to(&self, configured: &[Arc<Route>]) -> Vec<Arc<Route>> {
        with_kept_recipes(configured, &self.kept())
    }

    fn kept(&self) -> Vec<Arc<Route>> {
        let waiting = self.changes.iter().filter(|change| change.stage != Stage::OnTrial);
        waiting.map(|change| change.previous.clone()).collect()
    }
}

pub struct Recipes {
    host: Arc<Host>,
    plan: Plan,
    /// Each yields a change and its next stage, or `None` if the change is final.
    steps: JoinSet<(Change, Option<Stage>)>,
}

impl Recipes {
    pub fn new(host: Arc<Host>) -> Self {
        Self { host, plan: Plan::default(), steps: JoinSet::new() }
    }

    /// Lets the next reload try the rejected recipes again.
    pub(super) fn forget_rejections(&mut self) {
        let rejected = self.plan.changes.iter_mut().filter(|change| change.stage == Stage::Rejected);
        rejected.for_each(|change| (change.stage, change.fault) = (Stage::Proving, None));
    }

    /// Finds the routes of a new configuration that need a proof.
    pub(super) fn plan(&self, served: &ServedRoutes, configured: &[Arc<Route>]) -> Plan {
        let changes = configured.iter().filter_map(|new| {
            // A recipe on trial is no fallback, because it has never started.
            let (previous, stage, fault) = match self.plan.changes.iter().find(|it| it.new.id == new.id) {
                Some(open) if new.with_recipe_of(&open.new).is_none() => {
                    (&open.previous, open.stage, open.fault.clone())
                }
                Some(open) => (&open.previous, Stage::Proving, None),
                None => (served.configured_by_id(new.id)?, Stage::Proving, None),
            };
            Some(Change { new: new.clone(), previous: new.with_recipe_of(previous)?.into(), stage, fault })
        });
        Plan { changes: changes.collect(), advanced: None }
    }

    /// Begins the next steps of `plan`. Returns whether the plan completes a reload.
    pub(super) fn adopt(&mut self, plan: Plan) -> bool {
        let is_reload = plan.advanced.is_none();
        if is_reload {
            self.steps = JoinSet::new();
        }
        self.host.set_undecided(
            plan.changes.iter().flat_map(|it| [it.new.clone(), it.previous.clone()]).collect(),
        );
        for change in
            plan.changes.iter().filter(|it| plan.advanced.as_ref().is_none_or(|route| route.id == it.new.id))
        {
            let (mut change, host) = (change.clone(), self.host.clone());
            if is_reload && change.stage == Stage::Rejected {
                change.fault = Some(change.report("it has failed earlier; send SIGHUP to try it again"));
            }
            self.steps.spawn(async move {
                let stage = change.advance(&host).await;
                (change, stage)
            });
        }
        let before = std::mem::replace(&mut self.plan, plan);
        self.plan.kept().is_empty() && (is_reload || !before.kept().is_empty())
    }

    /// Waits until a change advances, and returns the resulting plan. Cancel safe.
    pub(super) async fn next(&mut self) -> Plan {
        let Some(Ok((change, stage))) = self.steps.join_next().await else {
            return std::future::pending().await;
        };
        let mut changes = self.plan.changes.clone();
        changes.retain(|other| other.new.id != change.new.id);
        changes.extend(stage.map(|stage| Change { stage, ..change.clone() }));
        Plan { changes, advanced: Some(change.new) }
    }
}

impl Change {
    async fn advance(&mut self, host: &Host) -> Option<Stage> {
        match self.stage {
            Stage::Proving => self.prove(host).await,
            Stage::OnTrial => {
                let cause = host.probes.observe_start(&self.new, &self.previous).await?;
                let is_no_better =
                    |route| host.health(route).is_some_and(|it| it.is_failing() && !it.has_started());
                (!is_no_better(&self.previous)).then(|| {
                    self.fault = Some(self.report(&cause));
                    Stage::Rejected
                })
            }
            Stage::Rejected => std::future::pending().await,
        }
    }

    async fn prove(&self, host: &Host) -> Option<Stage> {
        let route = &self.new.path;
        tracing::info!(route, "the previous command serves until the new one has started");
        let mut backoff = Backoff::new(RELOAD_RETRY, PROOF_RETRY_MAX);
        let mut reported: Option<(Fault, String)> = None;
        loop {
            match host.probes.prove(&self.new, Some(&self.previous)).await {
                Proof::Passed => return None,
                Proof::Inconclusive(reason) => {
                    tracing::info!(route, reason, "using the new command unless its first start fails");
                    return Some(Stage::OnTrial);
                }
                Proof::Failed(cause) if reported.as_ref().is_some_and(|(_, known)| *known == cause) => {}
                Proof::Failed(cause) => reported = Some((self.report(&cause), cause)),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn report(&self, cause: &str) -> Fault {
        let cause = ringway_text::escape_unprintable(cause);
        Fault::report(
            SUBJECT,
            format!(
                "{}: keeping the previous command, because the new one does not start: {cause}",
                self.new.path
            ),
        )
    }
}
