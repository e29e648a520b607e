//! Background work on states that no server uses: replaces lost copies, drops surplus ones, and applies retention.

use super::copy::{CopyStatus, LocalCopy};
use super::decide::expiry::{is_expired, is_outdated};
use super::decide::standing::Tenure;
use super::error::{Result, StateError};
use super::folder::working;
use super::handover;
use super::network::StatePeer;
use super::states::{OpenMode, States};
use super::transfer::{self, StoreRequest};
use super::{comparison, roster, scrub};
use crate::decide::survey::{StateSurvey, StoredMetadata};
use proto::core::records::BACKUPS;
use proto::core::zones;
use proto::id::NodeName;
use proto::wire::{StateHead, StateId, StateVersion};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_millis(500);
/// How often copies are checked while membership is stable and no work is due.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// An old pointer is checked this rarely, since it is removed only to free space.
const POINTER_RETRY_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long a repair waits for a second new backup.
const FILL_TIMEOUT: Duration = Duration::from_secs(5);
/// A pack unchanged for this long is closed, or removed if it has no version.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long repairs wait for the comparison of lists, which makes most of them unnecessary after a restart.
const COMPARISON_WAIT: Duration = Duration::from_secs(5);
/// How long a pointer stays in memory only, since the data often follows.
const POINTER_DELAY: Duration = Duration::from_secs(2);

/// A copy's last observed version and its maintenance schedule.
struct CopySchedule {
    version: (u64, Option<StateVersion>),
    since: Instant,
    /// The recorded time of the state's last use, and since when this node has seen that value.
    used: (u64, Instant),
    /// When maintenance is next due, if needed, and the backoff after that.
    due: Option<(Instant, Duration)>,
}

pub struct Maintenance {
    states: Arc<States>,
    members: Vec<StatePeer>,
    tenure: Tenure,
    /// The holders that may return with their copies soon.
    restarting: Vec<NodeName>,
    schedules: HashMap<StateId, CopySchedule>,
}

impl Maintenance {
    pub fn run(states: Arc<States>) -> BoxFuture<'static, ()> {
        boxed(async move {
            let (members, tenure, restarting, schedules) = Default::default();
            let this = Self { states: states.clone(), members, tenure, restarting, schedules };
            tokio::join!(
                this.maintain(),
                comparison::run(&states.client),
                roster::run(&states),
                scrub::run(&states),
                watch_disk(&states)
            );
        })
    }

    async fn maintain(mut self) {
        let (mut next, mut changed_at) = (Instant::now(), Instant::now());
        while !self.states.network().is_draining() {
            let members = self.states.client.members();
            let (tenure, restarting, has_compared) = {
                let standing = self.states.holder().standing();
                let has_compared = members[1..].iter().all(|peer| standing.has_compared(peer.node));
                (standing.tenure(), standing.restarting(), has_compared)
            };
            if members != self.members {
                roster::broadcast_ended(&self.states);
            }
            if (&members, tenure, &restarting) != (&self.members, self.tenure, &self.restarting) {
                (self.members, self.tenure, self.restarting) = (members, tenure, restarting);
                self.schedules.values_mut().for_each(|seen| seen.due = None);
                (next, changed_at) = (Instant::now(), Instant::now());
            }
            if next <= Instant::now() && (has_compared || changed_at.elapsed() > COMPARISON_WAIT) {
                let due = self.maintain_all().await;
                next = due.unwrap_or(next + RETRY_MAX).min(Instant::now() + IDLE_CHECK_INTERVAL);
            }
            sleep(TICK).await;
        }
        handover::run(&self.states).await
    }

    /// Maintains the copies that are due, and returns the next due time.
    async fn maintain_all(&mut self) -> Option<Instant> {
        let states = self.states.clone();
        let mut before = std::mem::take(&mut self.schedules);
        let mut tending = JoinSet::new();
        let mut idle = Vec::new();
        let may_write_alone = states.holder().required_peers().is_empty();
        let is_alone = self.members.len() == 1 && states.holder().standing().is_informed();
        for copy in states.holder().copies() {
            tokio::task::coop::consume_budget().await;
            if states.network().is_draining() {
                break;
            }
            if is_alone {
                copy.resume_alone(&self.members[0], self.tenure);
            }
            let status = copy.status();
            let stored = status.known();
            let version = (stored.term(), stored.head.as_ref().map(|head| head.version));
            let (now, used_s) = (Instant::now(), stored.head.as_ref().map_or(0, |head| head.used_s));
            let mut seen = before.remove(&copy.id).unwrap_or(CopySchedule {
                version,
                since: now,
                used: (used_s, now),
                due: None,
            });
            if seen.used.0 != used_s {
                seen.used = (used_s, now);
            }
            let unused_for = seen.used.1.elapsed();
            if std::mem::replace(&mut seen.version, version) != version {
                seen.since = Instant::now();
            }
            let id = copy.id;
            let is_in_use = Arc::strong_count(&copy) > 2;
            if !is_in_use && seen.since.elapsed() > IDLE_TIMEOUT {
                idle.push(id);
            }
            match stored.head.filter(|head| {
                !is_in_use && self.needs_maintenance(&status, head, unused_for, may_write_alone)
            }) {
                None => seen.due = None,
                Some(head) => {
                    let delay = if stored.has_data { TICK * self.rank(&head) } else { POINTER_DELAY };
                    let (at, pause) = seen.due.get_or_insert((Instant::now() + delay, TICK * 4));
                    if *at <= Instant::now() && states.network().is_leased() {
                        *at = Instant::now() + *pause;
                        *pause =
                            (*pause * 2).min(if stored.has_data { RETRY_MAX } else { POINTER_RETRY_MAX });
                        while tending.len() >= concurrency_max(&head) {
                            tending.join_next().await;
                        }
                        let states = states.clone();
                        tending.spawn(async move { maintain_copy(&states, copy, unused_for).await });
                    }
                }
            }
            self.schedules.insert(id, seen);
        }
        while tending.join_next().await.is_some() {}
        if !self.schedules.is_empty() {
            let _ = self.states.store().run(move || clean_up(&states, idle)).await;
        }
        self.schedules.values().filter_map(|seen| seen.due).map(|(at, _)| at).min()
    }

    /// Returns this node's rank among the active holders. Ranks stagger their claims on a state.
    fn rank(&self, head: &StateHead) -> u32 {
        let living = head
            .holders
            .iter()
            .filter(|name| self.members.iter().any(|peer| peer.name == **name && peer.is_active));
        living.take_while(|name| **name != self.members[0].name).count() as u32
    }

    fn needs_maintenance(
        &self,
        status: &CopyStatus,
        head: &StateHead,
        unused_for: Duration,
        may_write_alone: bool,
    ) -> bool {
        let now_s = self.states.store().now_s();
        if !status.stored.has_data {
            return status.pointer.is_some() || is_outdated(head, now_s);
        }
        let active = self.members.iter().filter(|peer| peer.is_active).count();
        let staying: Vec<_> = holders(status, &self.members).filter(|peer| !peer.is_draining).collect();
        let is_restarting = |name: &&NodeName| {
            staying.len() > 1
                && self.restarting.contains(name)
                && staying.iter().all(|peer| peer.name != **name)
        };
        let copies = staying.len() + head.holders.iter().filter(is_restarting).count();
        // Assume that the other clocks agree. `maintain_copy` reads them before it deletes anything.
        let clocks_s = &[now_s; 2][..active.clamp(1, 2)];
        self.members[0].is_active
            && (active > 1 || may_write_alone)
            && (status.current_in != Some(self.tenure)
                || status.is_unconfirmed
                || copies < head.holders.len().max(active.min(BACKUPS + 1))
                || (copies == staying.len() && self.is_confined_to_zone(status))
                || is_expired(head, self.states.policy(&head.label.route), clocks_s, unused_for))
    }

    /// Returns whether all holders are in this node's zone, although another zone could hold a copy.
    fn is_confined_to_zone(&self, status: &CopyStatus) -> bool {
        let is_in_zone =
            |peer: &StatePeer| zones::is_shared(self.members[0].zone.as_ref(), peer.zone.as_ref());
        holders(status, &self.members).all(is_in_zone)
            && self.members[0].zone.is_some()
            && self.members.iter().any(|peer| peer.is_active && !is_in_zone(peer))
    }
}

/// Returns how many states of this size a node transfers at once. Concurrent small states share packets and syncs.
pub(super) fn concurrency_max(head: &StateHead) -> usize {
    if transfer::is_small(head) { 32 } else { 8 }
}

/// Returns the members that hold the copy's version, and have not restarted since.
fn holders<'a>(status: &'a CopyStatus, members: &'a [StatePeer]) -> impl Iterator<Item = &'a StatePeer> {
    members.iter().filter(|peer| status.holder_nodes.contains(&peer.node))
}

/// Gives up this node's states while its disk hangs. Never returns.
async fn watch_disk(states: &States) {
    loop {
        sleep(TICK).await;
        if states.store().hangs() {
            tracing::error!(
                "the disk of state_dir does not respond; this node gives up its states and is not ready"
            );
            while states.store().hangs() {
                states.holder().evict_all();
                sleep(TICK).await;
            }
            tracing::info!("the disk of state_dir responds again");
        }
    }
}

/// Brings one state to its number of copies, drops a surplus copy, or applies the retention. This node
/// has seen the state unused for `unused_for`.
pub(super) async fn maintain_copy(states: &States, copy: Arc<LocalCopy>, unused_for: Duration) -> Result<()> {
    let id = copy.id;
    let result = try_maintain_copy(states, copy, unused_for).await;
    result.inspect_err(|error| tracing::debug!(state = %id, %error, "maintenance of a saved state failed"))
}

async fn try_maintain_copy(states: &States, copy: Arc<LocalCopy>, unused_for: Duration) -> Result<()> {
    let CopyStatus { stored: own, pointer, .. } = copy.status();
    if pointer.is_some() && !own.has_data {
        return copy.run(LocalCopy::store_pointer).await;
    }
    let survey = states.client.survey(copy.id).await?;
    let newest = survey.newest().ok_or(StateError::NotFound)?.clone();
    if !own.has_data {
        // A per-caller state can be found only through its pointers.
        let is_needed =
            survey.newest_with_data().is_some() || (newest.root.is_some() && newest.label.session.is_none());
        return if is_needed { Ok(()) } else { copy.run(move |copy| copy.remove(&own)).await };
    }
    // Only an owner can notify the model that a diverged copy's changes are lost.
    let needs_owner =
        newest.root.is_some() && own.head.as_ref().is_some_and(|own| newest.has_skipped(own.version));
    if is_surplus(states, &own, &newest, &survey) && (!needs_owner || survey.owner().is_some()) {
        states.holder().prepare(&copy, &newest).await?;
        return copy.run(move |copy| copy.replace_with_pointer(newest, &own)).await;
    }
    if let Some(owner) = survey.owner() {
        if owner.stored.head.as_ref().is_some_and(|head| newest.has_skipped(head.version)) {
            states.client.call_all(states.client.members(), &StoreRequest::Evict(copy.id)).await; // a forgotten node has returned
        }
        return Ok(());
    }
    let volume = states.try_open_after(copy.id, OpenMode::Existing, Some(survey.clone())).await?;
    let mut draft = volume.draft().await;
    let clocks_s: Vec<_> = survey.reports.iter().filter_map(|report| report.now_s).collect();
    let unused_for =
        if own.head.is_some_and(|own| own.used_s == draft.head.used_s) { unused_for } else { Duration::ZERO };
    if is_expired(&draft.head, states.policy(&draft.head.label.route), &clocks_s, unused_for)
        && survey.silent.is_empty()
    {
        if Arc::strong_count(&volume) == 1 && !survey.reports.iter().any(|report| report.is_wanted) {
            tracing::info!(state = %copy.id, route = draft.head.label.route, "deleting a state after state_retention");
            return draft.delete().await;
        }
        draft.touch();
    }
    draft.replenish(FILL_TIMEOUT).await?;
    draft.head.is_incomplete |= volume.take_loss();
    draft.replenish(Duration::ZERO).await
}

/// Returns whether the state is deleted, or three other nodes have a newer version.
fn is_surplus(states: &States, own: &StoredMetadata, newest: &StateHead, survey: &StateSurvey) -> bool {
    let version = |stored: &StoredMetadata| stored.head.as_ref().map(|head| head.version);
    let newer =
        survey.reports.iter().filter(|report| report.is_current && version(&report.stored) > version(own));
    newest.root.is_none()
        || (newer.count() > BACKUPS && !newest.holders.contains(&states.network().me().name))
}

fn clean_up(states: &States, idle: Vec<StateId>) -> Result<()> {
    working::remove_abandoned(states.store());
    states.drop_unused_slots();
    for copy in idle.into_iter().map(|id| states.holder().copy(id)).filter(LocalCopy::close_unless_used) {
        let status = copy.status();
        if status.known().head.is_none() && !status.is_damaged {
            copy.remove(&status.stored)?;
            let id = copy.id;
            drop(copy);
            states.holder().remove_if_unused(id);
        }
    }
    Ok(())
}

pub fn update_gauges(states: &States) {
    let holder = states.holder();
    let members = states.client.members();
    let statuses = holder.copies().map(|copy| copy.status());
    let held = statuses.filter(|status| status.stored.has_data);
    let copies_min = held.map(|status| holders(&status, &members).count().max(1)).min();
    let unsaved = holder.ownerships().iter().filter_map(|ownership| *ownership.unsaved_since.locked()).min();
    holder.metrics.state_len.set(holder.folders_len().cast_signed());
    holder.metrics.state_dead_peers.set(holder.standing().dead().len() as i64);
    holder.metrics.state_copies_min.set(copies_min.unwrap_or(0) as i64);
    holder.metrics.state_unsaved.set(unsaved.map_or(0, |since| since.elapsed().as_secs().cast_signed()));
}
