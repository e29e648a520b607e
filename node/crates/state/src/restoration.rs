//! Keeps a node that has just started unready until the cluster's states have their copies again.
//!
//! A rollout replaces the next node as soon as this one is ready. Without the wait, each step would remove a copy of the
//! states that had not been restored yet.

use super::census;
use super::listing::Listing;
use super::states::States;
use super::transfer::StoreRequest;
use crate::decide::survey::StateSurvey;
pub use crate::timers::RESTORATION_WAIT_MAX as WAIT_MAX;
use crate::timers::{
    LISTING_PAUSE_MAX, RESTORATION_POLL_MAX, RESTORATION_POLL_MIN, RESTORATION_STALL_TIMEOUT,
};
use proto::id::NodeName;
use proto::wire::StateId;
use ringway_runtime::Backoff;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Up to this many states are surveyed one by one, instead of listing all states.
pub(crate) const SURVEYS_MAX: usize = 200;
const CONCURRENT_SURVEYS_MAX: usize = 16;

/// How far the cluster has restored the copies that were missing when this node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restoration {
    /// Not all live nodes have listed their states yet.
    Listing,
    /// This many states have too few copies.
    Copying(usize),
    /// The copies are restored, or the node has stopped waiting for them.
    Ended,
}

/// The states that a node waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// The disk was empty, so the cluster has lost copies.
    AllCopies,
    /// The disk's copies are only outdated. A state whose one current copy is lost would wait for that node's return.
    NoSoleCopy,
}

impl Restoration {
    /// Starts following the restoration. That of an empty disk continues if the previous process ended in the middle.
    pub fn watch(states: &Arc<States>) -> watch::Receiver<Self> {
        let store = states.store();
        if store.is_volatile {
            return watch::channel(Self::Ended).1;
        }
        let was_empty = store.is_restoring() || states.holder().is_empty();
        let (progress, receiver) = watch::channel(Self::Listing);
        let states = states.clone();
        ringway_runtime::spawn(async move {
            if was_empty {
                persist(&states, true).await;
                wait(&states, Goal::AllCopies, &progress).await;
                persist(&states, false).await;
            } else {
                wait(&states, Goal::NoSoleCopy, &progress).await;
            }
            progress.send_replace(Self::Ended);
        });
        receiver
    }
}

async fn persist(states: &States, is_restoring: bool) {
    let store = states.store().clone();
    if let Err(error) = states.store().run(move || Ok(store.set_restoring(is_restoring)?)).await {
        tracing::warn!(%error, "can't record in state_dir whether its copies are restored");
    }
}

async fn wait(states: &States, goal: Goal, progress: &watch::Sender<Restoration>) {
    let network = states.network();
    network.wait_until(|| network.me().is_active && network.is_leased()).await;
    while network.is_forming() {
        sleep(RESTORATION_POLL_MAX).await;
    }
    // After a restart of the whole cluster, no other node would take the clients meanwhile.
    if goal == Goal::NoSoleCopy && !has_established_peer(states).await {
        return;
    }

    let began = Instant::now();
    let mut progressed_at = began;
    let mut backoff = Backoff::new(RESTORATION_POLL_MIN, RESTORATION_POLL_MAX);
    let mut pause = Duration::ZERO;
    // `None` until all live nodes have responded. The set only shrinks, so new states don't prolong the wait.
    let mut waiting: Option<BTreeSet<StateId>> = None;
    while began.elapsed() < WAIT_MAX && progressed_at.elapsed() < RESTORATION_STALL_TIMEOUT {
        if waiting.is_some() && states.holder().is_relocating() {
            progressed_at = Instant::now();
            sleep(RESTORATION_POLL_MAX / 4).await;
            continue;
        }

        let before = waiting.as_ref().map(BTreeSet::len);
        let mut suspects = poll_census(states, pause).await;
        if let Some((suspects, waiting)) = suspects.as_mut().zip(waiting.as_ref()) {
            suspects.retain(|id| waiting.contains(id));
        }
        let polled_at = Instant::now();
        let (mut lacking, is_complete) = list_under_replicated(states, goal, suspects).await;
        if let Some(waiting) = &waiting {
            lacking.retain(|id| waiting.contains(id));
        }

        if is_complete {
            if lacking.is_empty() {
                if before.is_some() {
                    tracing::info!("the copies of saved state are restored; this node is ready");
                }
                return;
            }
            if before.is_none() {
                tracing::info!(
                    states = lacking.len(),
                    "not ready until saved states have their copies again"
                );
            }
            progress.send_replace(Restoration::Copying(lacking.len()));
            waiting = Some(lacking);
        }

        if waiting.as_ref().map(BTreeSet::len) != before || states.holder().is_receiving_new_copy() {
            progressed_at = Instant::now();
        }
        // A poll may list all states at all nodes, which must leave time for the copying.
        pause = backoff.next_delay().max((polled_at.elapsed() * 10).min(LISTING_PAUSE_MAX));
    }

    tracing::warn!(
        states = waiting.map(|waiting| waiting.len()),
        "ready, although saved states may lack copies; see `ringway state` before you replace another node"
    );
}

async fn has_established_peer(states: &States) -> bool {
    let any_state = StoreRequest::Look(StateId([0; 16]));
    let survey = states.client.collect_reports(states.network().others(), &any_state).await;
    survey.is_ok_and(|survey| survey.reports.iter().any(|report| report.is_informed))
}

/// Returns the states that have lacked copies in every census, as soon as none is left. In a busy cluster, each single
/// census finds some states in the middle of a save.
///
/// Gives up after `pause`, or later if states are so many that a listing would take long: after a join, copies are
/// often stale only until their holders have compared their lists.
async fn poll_census(states: &States, pause: Duration) -> Option<BTreeSet<StateId>> {
    let began = Instant::now();
    let mut suspects: Option<BTreeSet<StateId>> = None;
    loop {
        let polled_at = Instant::now();
        suspects = match (suspects, census::find_suspects(&states.client).await) {
            (Some(earlier), Some(found)) => Some(&earlier & &found),
            (_, found) => found,
        };
        let took = polled_at.elapsed();
        if suspects.as_ref().is_some_and(BTreeSet::is_empty)
            || began.elapsed() >= pause.max((took * 30).min(LISTING_PAUSE_MAX))
        {
            return suspects;
        }
        sleep((took * 3).max(pause / 4).clamp(RESTORATION_POLL_MIN, RESTORATION_POLL_MAX)).await;
    }
}

/// Returns the states that should get more copies, and whether that list is complete.
async fn list_under_replicated(
    states: &States,
    goal: Goal,
    suspects: Option<BTreeSet<StateId>>,
) -> (BTreeSet<StateId>, bool) {
    let nodes = states.client.live_nodes().into_iter();
    let active: Vec<NodeName> = nodes.filter(|peer| peer.is_active).map(|peer| peer.name).collect();
    let lacks_copies = |survey: &StateSurvey| {
        let has_sole_copy = survey.reports.iter().filter(|report| report.is_current).count() == 1;
        (goal == Goal::AllCopies || has_sole_copy)
            && survey.lacks_copies(&active, |name| states.network().is_forgotten(name))
    };

    let mut lacking = BTreeSet::new();
    if let Some(suspects) = suspects.filter(|suspects| suspects.len() <= SURVEYS_MAX) {
        for batch in Vec::from_iter(suspects).chunks(CONCURRENT_SURVEYS_MAX) {
            let surveys = batch.iter().map(|&id| {
                let client = states.client.clone();
                async move { (id, client.collect_reports(client.live_nodes(), &StoreRequest::Look(id)).await) }
            });
            for (id, survey) in JoinSet::from_iter(surveys).join_all().await {
                // On busy nodes some survey is always late, which must not hide the progress of the other states.
                let is_restored =
                    survey.is_ok_and(|survey| survey.silent.is_empty() && !lacks_copies(&survey));
                if !is_restored {
                    lacking.insert(id);
                }
            }
        }
        return (lacking, true);
    }

    let mut listing = Listing::new(states);
    while let Some(page) = listing.next_page().await {
        lacking.extend(page.into_iter().filter(|(_, survey)| lacks_copies(survey)).map(|(id, _)| id));
    }
    (lacking, !listing.silent.iter().any(|name| active.contains(name)))
}
