//! Background work on states that no server uses: replaces lost copies, drops surplus ones, and applies retention.

use super::copy::{CopyStatus, LocalCopy};
use super::decide::expiry::{is_expired, is_outdated};
use super::decide::standing::{Absence, Tenure};
use super::error::Result;
use super::folder::working;
use super::handover;
use super::holder::PAGE_SIZE;
use super::network::StatePeer;
use super::repair::{DueCopy, maintain_due};
use super::states::States;
use super::{comparison, disk_watch, history, roster, scrub};
use crate::timers::{
    COMPARISON_WAIT, IDLE_CHECK_INTERVAL, MAINTENANCE_RETRY_MAX, PACK_IDLE_TIMEOUT, POINTER_DELAY,
    POINTER_RETRY_MAX, TICK,
};
use proto::id::NodeName;
use proto::wire::{StateHead, StateId, StateVersion};
use ringway_config::StatePolicy;
use ringway_decisions::records::STANDBYS;
use ringway_decisions::zones;
use ringway_runtime::{BoxFuture, MutexExt, boxed, periodic};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A copy's last observed version and its maintenance schedule.
struct CopySchedule {
    term: u64,
    version: Option<StateVersion>,
    /// When `term` or `version` last changed.
    changed_at: Instant,
    /// The recorded time of the state's last use.
    used_s: u64,
    /// When `used_s` last changed.
    unused_since: Instant,
    /// `None` while the copy needs no maintenance.
    next_attempt: Option<Attempt>,
}

#[derive(Clone, Copy)]
struct Attempt {
    due_at: Instant,
    /// The delay between this attempt and the next one.
    backoff: Duration,
}

impl CopySchedule {
    /// Returns the schedule of a copy that now has `status`, continuing its `previous` schedule.
    fn updated(previous: Option<Self>, status: &CopyStatus) -> Self {
        let now = Instant::now();
        let head = status.known_head();
        let mut schedule = Self {
            term: status.stored.term(),
            version: head.map(|head| head.version),
            changed_at: now,
            used_s: head.map_or(0, |head| head.used_s),
            unused_since: now,
            next_attempt: None,
        };
        let Some(previous) = previous else { return schedule };

        if previous.term == schedule.term && previous.version == schedule.version {
            schedule.changed_at = previous.changed_at;
        }
        if previous.used_s == schedule.used_s {
            schedule.unused_since = previous.unused_since;
        }
        schedule.next_attempt = previous.next_attempt;
        schedule
    }
}

/// What one pass reads once for all copies.
struct Conditions {
    now_s: u64,
    policies: HashMap<String, StatePolicy>,
    may_write_alone: bool,
}

pub struct Maintenance {
    states: Arc<States>,
    /// All live nodes, with this node first.
    nodes: Vec<StatePeer>,
    tenure: Tenure,
    /// The holders that may return with their copies soon.
    restarting: BTreeMap<NodeName, Absence>,
    schedules: HashMap<StateId, CopySchedule>,
    /// When a relocation last paused maintenance. The holders' staggered delays count from this time.
    paused_at: Instant,
}

impl Maintenance {
    pub fn run(states: Arc<States>) -> BoxFuture<'static, ()> {
        boxed(async move {
            let maintenance = Self {
                states: states.clone(),
                nodes: Vec::new(),
                tenure: Tenure::default(),
                restarting: BTreeMap::new(),
                schedules: HashMap::new(),
                paused_at: Instant::now(),
            };
            let copies = async {
                tokio::join!(
                    maintenance.maintain(),
                    comparison::run(&states.client),
                    roster::run(&states),
                    scrub::run(&states),
                    disk_watch::run(&states)
                )
            };
            tokio::join!(copies, history::run(&states.client));
        })
    }

    async fn maintain(mut self) {
        let mut next_pass = Instant::now();
        let mut changed_at = Instant::now();
        while !self.states.network().is_draining() {
            let nodes = self.states.client.live_nodes();
            let (tenure, restarting, has_compared) = {
                let standing = self.states.holder().standing();
                let has_compared = nodes[1..].iter().all(|peer| standing.has_compared(peer.node));
                let restarting = standing.restarting_nodes(|name| self.states.network().has_exited(name));
                (standing.tenure(), restarting, has_compared)
            };

            if nodes != self.nodes {
                roster::broadcast_ended(&self.states);
            }
            if (&nodes, tenure, &restarting) != (&self.nodes, self.tenure, &self.restarting) {
                self.nodes = nodes;
                self.tenure = tenure;
                self.restarting = restarting;
                for schedule in self.schedules.values_mut() {
                    schedule.next_attempt = None;
                }
                next_pass = Instant::now();
                changed_at = Instant::now();
            }

            let may_begin = has_compared || changed_at.elapsed() > COMPARISON_WAIT;
            if self.states.holder().is_relocating() {
                self.paused_at = Instant::now();
            } else if next_pass <= Instant::now() && may_begin {
                let due = self.maintain_all().await;
                next_pass = due
                    .unwrap_or(next_pass + MAINTENANCE_RETRY_MAX)
                    .min(Instant::now() + IDLE_CHECK_INTERVAL);
            }
            periodic::sleep(TICK).await;
        }
        handover::run(&self.states).await
    }

    /// Maintains the copies that are due, and returns the next due time.
    async fn maintain_all(&mut self) -> Option<Instant> {
        let states = self.states.clone();
        let mut before = std::mem::take(&mut self.schedules);
        self.schedules.reserve(before.len());
        let mut due = Vec::new();
        // A pass over many states takes longer, so the holders' attempts must be further apart.
        let delay_per_rank = if before.len() > PAGE_SIZE { TICK * 4 } else { TICK };
        let mut idle = Vec::new();
        let conditions = Conditions {
            now_s: states.store().now_s(),
            policies: states.policies(),
            may_write_alone: states.holder().required_peers().is_empty(),
        };
        let is_alone = self.nodes.len() == 1 && states.holder().standing().knows_all_states();

        for copy in states.holder().copies() {
            tokio::task::coop::consume_budget().await;
            if states.network().is_draining() {
                break;
            }
            if is_alone {
                copy.become_current_if_sole_holder(&self.nodes[0], self.tenure);
            }

            let id = copy.id;
            let mut schedule = copy.read_status(|status| CopySchedule::updated(before.remove(&id), status));
            let unused_for = schedule.unused_since.elapsed();
            let is_in_use = Arc::strong_count(&copy) > 2;
            if !is_in_use && schedule.changed_at.elapsed() > PACK_IDLE_TIMEOUT {
                idle.push(id);
            }

            // Most copies need nothing, so their status is not cloned.
            let needs_work =
                |status: &CopyStatus| !is_in_use && self.needs_maintenance(status, unused_for, &conditions);
            if let Some(status) = copy.read_status(|status| needs_work(status).then(|| status.clone()))
                && let Some(head) = status.known_head()
            {
                let (delay, backoff_max) = if status.stored.has_data {
                    (delay_per_rank * self.rank(&status, head), MAINTENANCE_RETRY_MAX)
                } else {
                    (POINTER_DELAY, POINTER_RETRY_MAX)
                };
                let first_attempt = Attempt { due_at: Instant::now() + delay, backoff: TICK * 4 };
                let attempt = schedule.next_attempt.get_or_insert(first_attempt);
                attempt.due_at = attempt.due_at.max(self.paused_at + delay);
                if attempt.due_at <= Instant::now() && states.network().is_leased() {
                    attempt.due_at = Instant::now() + attempt.backoff;
                    attempt.backoff = (attempt.backoff * 2).min(backoff_max);
                    due.push(DueCopy { id, head: head.clone(), unused_for });
                }
            } else {
                schedule.next_attempt = None;
            }
            self.schedules.insert(id, schedule);
        }

        maintain_due(&states, due).await;
        if !self.schedules.is_empty() {
            let _ = self.states.store().run(move || clean_up(&states, idle)).await;
        }
        self.schedules.values().filter_map(|schedule| Some(schedule.next_attempt?.due_at)).min()
    }

    /// Returns this node's position among the state's active holders. Later holders wait longer before they claim the
    /// state, so that claims rarely collide.
    fn rank(&self, status: &CopyStatus, head: &StateHead) -> u32 {
        // A node with a current copy knows which holders have restarted, and so may have lost their copies.
        let is_current = status.current_in == Some(self.tenure);
        let may_act =
            |peer: &StatePeer| peer.is_active && (!is_current || status.holder_nodes.contains(&peer.node));
        let is_living = |name: &&NodeName| self.nodes.iter().any(|peer| peer.name == **name && may_act(peer));
        head.holders.iter().filter(is_living).take_while(|name| **name != self.nodes[0].name).count() as u32
    }

    fn needs_maintenance(&self, status: &CopyStatus, unused_for: Duration, conditions: &Conditions) -> bool {
        let &Conditions { now_s, ref policies, may_write_alone } = conditions;
        let Some(head) = status.known_head() else { return false };
        if !status.stored.has_data {
            return status.pointer.is_some() || is_outdated(head, now_s);
        }

        let active_count = self.nodes.iter().filter(|peer| peer.is_active).count();
        let staying: Vec<_> = holders(status, &self.nodes).filter(|peer| !peer.is_draining).collect();
        let is_restarting = |name: &&NodeName| {
            staying.len() > 1 && self.awaits(name) && staying.iter().all(|peer| peer.name != **name)
        };
        let copies = staying.len() + head.holders.iter().filter(is_restarting).count();

        // Assume that the other clocks agree. `maintain_copy` reads them before it deletes anything.
        let clocks_s = &[now_s; 2][..active_count.clamp(1, 2)];
        self.nodes[0].is_active
            && (active_count > 1 || may_write_alone)
            && (status.current_in != Some(self.tenure)
                || status.is_unconfirmed
                || status.is_standby_behind
                || copies < head.holders.len().max(active_count.min(STANDBYS + 1))
                || (copies == staying.len() && self.is_confined_to_zone(status))
                || is_expired(head, policies.get(&head.label.route).copied(), clocks_s, unused_for))
    }

    /// Returns whether a state's repair waits for an absent holder. Meanwhile the loss of another holder would stop the
    /// state.
    fn awaits(&self, holder: &NodeName) -> bool {
        match self.restarting.get(holder) {
            // A drain is no failure, so the state must still survive one, if the other nodes allow that.
            Some(Absence::Drained) => self.nodes.iter().filter(|peer| peer.is_active).count() <= STANDBYS,
            Some(Absence::Exited) => true,
            // A silent node's host may be gone. If the node returns, its servers renew their claims.
            Some(Absence::Silent) | None => false,
        }
    }

    /// Returns whether all holders are in this node's zone, although another zone could hold a copy.
    fn is_confined_to_zone(&self, status: &CopyStatus) -> bool {
        let is_in_zone =
            |peer: &StatePeer| zones::is_same_zone(self.nodes[0].zone.as_ref(), peer.zone.as_ref());
        holders(status, &self.nodes).all(is_in_zone)
            && self.nodes[0].zone.is_some()
            && self.nodes.iter().any(|peer| peer.is_active && !is_in_zone(peer))
    }
}

/// Returns the nodes that hold the copy's version, and have not restarted since.
fn holders<'a>(status: &'a CopyStatus, nodes: &'a [StatePeer]) -> impl Iterator<Item = &'a StatePeer> {
    nodes.iter().filter(|peer| status.holder_nodes.contains(&peer.node))
}

fn clean_up(states: &States, idle: Vec<StateId>) -> Result<()> {
    working::remove_abandoned(states.store());
    states.drop_unused_slots();
    for copy in idle.into_iter().map(|id| states.holder().copy(id)).filter(LocalCopy::close_unless_used) {
        let is_empty = |status: &CopyStatus| status.known_head().is_none() && !status.is_damaged;
        if let Some(stored) = copy.read_status(|status| is_empty(status).then(|| status.stored.clone())) {
            copy.remove(&stored)?;
            let id = copy.id;
            drop(copy);
            states.holder().remove_if_unused(id);
        }
    }
    Ok(())
}

pub fn update_gauges(states: &States) {
    let holder = states.holder();
    let nodes = states.client.live_nodes();
    let mut copies_min = None;
    holder.visit_statuses(|_, status| {
        if status.stored.has_data {
            let copies = holders(status, &nodes).count().max(1);
            copies_min = Some(copies.min(copies_min.unwrap_or(copies)));
        }
    });
    let unsaved = holder.ownerships().iter().filter_map(|ownership| *ownership.unsaved_since.locked()).min();

    holder.metrics.state_disk_slow.set(states.store().is_slow().into());
    holder.metrics.state_disk_down.set(states.store().is_down().into());
    holder.metrics.state_len.set(holder.folders_len().cast_signed());
    holder.metrics.state_dead_peers.set(holder.standing().dead_nodes().len() as i64);
    holder.metrics.state_copies_min.set(copies_min.unwrap_or(0) as i64);
    holder.metrics.state_unsaved.set(unsaved.map_or(0, |since| since.elapsed().as_secs().cast_signed()));
}
