//! Hands over a draining node's sessions.
//!
//! A session at a server that its next owner reaches too moves at once. This node keeps proxying its running calls,
//! whose cancellations and answers reach the server through the new owner. Any other session moves between two calls.
//!
//! A merged session's *followers* are the members that share its host. They move with it, once none of them has work.

use super::live::LiveSession;
use super::live_sessions::LiveSessions;
use super::state::is_settled;
use super::{SessionTable, TableEntries};
use crate::sessions::table::RemainingSessions;
use proto::id::{NodeRef, Nonce};
use ringway_decisions::records::RecordStore;
use ringway_decisions::succession::Succession;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Limit on concurrent handovers, so that each waits only a few milliseconds for its new owner rather than behind
/// hundreds of others.
const HANDOVERS_MAX: usize = 128;
/// Above this many sessions, busy ones are counted only once per interval (in ms): scanning 200,000 takes about 10 ms.
const COUNTED_MAX: usize = 10_000;
const COUNT_EVERY: u64 = 500;

/// The progress of drains, which requests read without the table's lock.
#[derive(Debug, Default)]
pub(in crate::sessions) struct DrainState {
    /// Whether new calls are held, so that busy sessions become idle and can be handed over.
    holds_new_calls: AtomicBool,
    /// The time until a drain cuts off running calls, in milliseconds; `u32::MAX` unless that is near.
    cutoff_in_ms: AtomicU32,
    /// Signals a new cutoff or a round of handovers.
    progress: watch::Sender<()>,
    /// Whether sessions are being handed over.
    is_handing_over: AtomicBool,
    /// Whether another node is draining, and may still proxy calls of the sessions that it has handed over.
    is_peer_draining: AtomicBool,
}

impl DrainState {
    pub(super) fn new() -> Self {
        Self { cutoff_in_ms: AtomicU32::new(u32::MAX), ..Self::default() }
    }

    pub(in crate::sessions) fn holds_new_calls(&self) -> bool {
        self.holds_new_calls.load(Ordering::Relaxed)
    }

    pub(in crate::sessions) fn hold_new_calls(&self, holds_new_calls: bool) {
        self.holds_new_calls.store(holds_new_calls, Ordering::Relaxed);
    }

    /// Returns whether a session's new calls must wait for its next owner.
    pub(in crate::sessions) fn holds_calls_of(&self, live: &LiveSession) -> bool {
        self.is_handing_over.load(Ordering::Relaxed) && is_leaving(live)
    }

    /// Sets the time until the drain cuts off running calls, or `None` unless that is near.
    pub(in crate::sessions) fn set_cutoff_in(&self, time: Option<Duration>) {
        let ms = time.and_then(|time| time.as_millis().try_into().ok());
        self.cutoff_in_ms.store(ms.unwrap_or(u32::MAX), Ordering::Relaxed);
        self.progress.send_replace(());
    }

    /// Sets whether there is a node to hand sessions over to.
    pub(in crate::sessions) fn set_handing_over(&self, is_handing_over: bool) {
        self.is_handing_over.store(is_handing_over, Ordering::Relaxed);
    }

    /// Sets whether another node is draining. Meanwhile the sessions that were in use at their handover do not expire.
    pub(in crate::sessions) fn set_peer_draining(&self, is_draining: bool) {
        self.is_peer_draining.store(is_draining, Ordering::Relaxed);
    }

    /// Returns whether a former owner may be proxying a call of the session.
    pub(in crate::sessions) fn may_proxy_calls_of(&self, live: &LiveSession) -> bool {
        live.may_be_proxied.load(Ordering::Relaxed) && self.is_peer_draining.load(Ordering::Relaxed)
    }
}

impl SessionTable {
    /// Returns whether a drain might cut off a new call, assuming that the call takes twice as long as the session's
    /// longest call so far.
    pub(in crate::sessions) fn is_too_late_for_call(&self, nonce: Nonce) -> bool {
        let left_ms = self.drain.cutoff_in_ms.load(Ordering::Relaxed);
        if left_ms == u32::MAX {
            return false;
        }
        let longest_s =
            self.entries.locked().live.get(nonce).map(|live| live.longest_call_s.load(Ordering::Relaxed));
        longest_s.is_some_and(|longest_s| left_ms / 1_000 < 2 * (u32::from(longest_s) + 1))
    }

    /// Holds a call that is [too late](Self::is_too_late_for_call) until its session has moved or the time is up.
    pub(in crate::sessions) async fn hold_late_call(&self, nonce: Nonce) {
        let mut progress = self.drain.progress.subscribe();
        while self.is_too_late_for_call(nonce) && self.drain.cutoff_in_ms.load(Ordering::Relaxed) > 0 {
            let _ = progress.changed().await;
        }
    }

    /// Returns whether a task or a pending server request keeps a session at this node, so that holding its calls would
    /// not help.
    pub(in crate::sessions) fn has_open_work(&self, nonce: Nonce) -> bool {
        self.entries.locked().live.get(nonce).is_some_and(|live| live.has_open_work())
    }

    /// Returns whether a session moves only with its merged session.
    pub(in crate::sessions) fn is_follower(&self, nonce: Nonce) -> bool {
        let entries = self.entries.locked();
        leader_of(nonce, &entries.records, &entries.live).is_some()
    }

    /// Moves a session to the front of the queue, because a call waits for its handover.
    pub(in crate::sessions) fn hand_over_first(&self, nonce: Nonce) {
        self.entries.locked().awaited.insert(nonce);
    }

    /// Hands over the sessions that can move now. `is_one_host` means that all nodes run on this host.
    pub(in crate::sessions) fn hand_over(
        &self,
        succession: &Succession,
        is_one_host: bool,
    ) -> RemainingSessions {
        let mut entries = self.entries.locked();
        let TableEntries { records, live, awaited, handed_over_idle, .. } = &mut *entries;
        let mut capacity = HANDOVERS_MAX.saturating_sub(records.unacked_handovers());
        let mut handed_over = Vec::new();
        let first = std::iter::from_fn(|| awaited.pop_first()).filter_map(|nonce| live.get(nonce));
        let followers = followers_by_leader(records, live);
        let can_move = |live: &LiveSession| !live.has_work() || can_move_while_busy(live, is_one_host);
        let mut ready = first.chain(live.iter()).filter(|live| can_move(live));
        while capacity > 0
            && let Some(next) = ready.next()
        {
            let group = followers.get(&next.nonce).map_or(&[][..], Vec::as_slice);
            let must_stay = !is_settled(records, next)
                || leader_of(next.nonce, records, live).is_some()
                || !group.iter().all(|follower| can_move(follower));
            if must_stay {
                continue;
            }
            for live in [&**next].into_iter().chain(group.iter().copied()) {
                let Some(to) = records.hand_over(live.nonce, succession, clock::now()) else { break };
                capacity = capacity.saturating_sub(1);
                handed_over.push(live.nonce);
                match self.certain_idle_ms(live) {
                    Some(idle_ms) => handed_over_idle.insert(live.nonce, (to, idle_ms)),
                    None => handed_over_idle.remove(&live.nonce),
                };
            }
        }

        drop(ready);
        for nonce in handed_over {
            entries.forget(nonce);
        }
        self.changed.notify_one();
        self.drain.progress.send_replace(());
        entries.remaining()
    }

    /// Returns the idle time to send with a handover. Only the first recipient gets it: if that node has ended, it may
    /// have served the session.
    pub(in crate::sessions) fn idle_ms_at_handover(&self, nonce: Nonce, to: NodeRef) -> Option<u64> {
        let (first_recipient, idle_ms) = *self.entries.locked().handed_over_idle.get(&nonce)?;
        (first_recipient == to).then_some(idle_ms)
    }

    fn certain_idle_ms(&self, live: &LiveSession) -> Option<u64> {
        let is_unused =
            self.is_idle(live, Duration::ZERO) && !live.has_work() && !self.drain.may_proxy_calls_of(live);
        self.idle_for(live).as_millis().try_into().ok().filter(|_| is_unused)
    }

    pub(in crate::sessions) fn remaining(&self) -> RemainingSessions {
        self.entries.locked().remaining()
    }
}

/// Returns the merged session at this node that a session follows. A member whose server exports state moves alone.
fn leader_of(nonce: Nonce, records: &RecordStore, live: &LiveSessions) -> Option<Nonce> {
    let record = records.record(nonce)?;
    record.leader().filter(|leader| live.get(*leader).is_some() && !record.has_state())
}

fn followers_by_leader<'a>(
    records: &RecordStore,
    live: &'a LiveSessions,
) -> HashMap<Nonce, Vec<&'a LiveSession>> {
    let mut followers = HashMap::<_, Vec<_>>::new();
    for session in live.stdio_sessions() {
        if let Some(leader) = leader_of(session.nonce, records, live) {
            followers.entry(leader).or_default().push(&**session);
        }
    }
    followers
}

fn is_leaving(live: &LiveSession) -> bool {
    live.recovery.get().is_some_and(|recovery| recovery.is_leaving.load(Ordering::Relaxed))
}

/// Returns whether a session's work in progress would survive a change of its owner.
fn can_move_while_busy(live: &LiveSession, is_one_host: bool) -> bool {
    let Some(replica) = live.replica() else { return false };
    let is_external = !live.is_bridged() && (is_one_host || !replica.is_local);
    // A session that has to leave its replica must not move while busy: the next owner would detach it and end it at that
    // replica.
    let may_stay = replica.keeps_users() && !replica.is_abandoned();
    // A session of an HTTP+SSE client can't move while busy, because its responses pass through the owner's outbox.
    is_external && may_stay && live.outbox.get().is_none() && live.pinned_calls.load(Ordering::Acquire) == 0
}

impl TableEntries {
    fn remaining(&mut self) -> RemainingSessions {
        let now = clock::now();
        let (counted_at, _) = self.busy;
        if self.live.len() <= COUNTED_MAX || now.saturating_sub(counted_at) >= COUNT_EVERY {
            let is_busy = |live: &LiveSession| {
                live.has_work() || (is_leaving(live) && !is_settled(&self.records, live))
            };
            self.busy = (now, self.live.iter().filter(|live| is_busy(live)).count());
        }
        let pending_takeovers = usize::from(self.records.has_backlog());
        RemainingSessions {
            busy: self.busy.1,
            all: self.live.len() + self.records.unacked_handovers() + pending_takeovers,
        }
    }
}
