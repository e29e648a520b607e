//! A simulated node process: the production state machines and their surrounding state.

use super::event::Event;
use super::gossip_state::GossipEntry;
use super::requests::{ClientOp, Pid, RequestId, Requester, RpcId, Uid};
use proto::id::{Birth, NodeRef, Nonce, Tag};
use proto::wire::{Phase, RecordUpdate};
use ringway_decisions::lease::{Lease, LeaseRules, Ms};
use ringway_decisions::records::{RecordStore, SessionHolding};
use ringway_decisions::recovery::RecordRecovery;
use ringway_decisions::ring::Ring;
use ringway_decisions::view::View;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A local clock with an arbitrary zero, up to 5 % fast or slow, so that two differ by up to 10 %.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    pub(super) zero: Ms,
    pub(super) permille: u64,
}

impl Clock {
    pub(super) fn read(self, now: Ms) -> Ms {
        self.zero + now * self.permille / 1_000
    }
}

/// A call that this process has started.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) nonce: Nonce,
    pub(super) done: bool,
    pub(super) requesters: Vec<Requester>,
}

/// A new session whose client has not received the response yet.
#[derive(Clone, Debug)]
pub(super) struct PendingOpen {
    pub(super) requester: Requester,
    pub(super) birth: Birth,
}

/// The pending recovery of a session that this node owns without a record.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingRecovery {
    pub(super) requesters: Vec<(Requester, ClientOp)>,
    pub(super) pending_rpcs: BTreeSet<RpcId>,
    pub(super) responses: RecordRecovery,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Drain {
    pub(super) me: NodeRef,
    pub(super) since: Ms,
    pub(super) deadline: Ms,
    pub(super) resigned: Option<Ms>,
}

/// The best form in which a session survives in a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SessionPresence {
    Nowhere,
    Copied,
    Owned,
}

#[derive(Debug)]
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) lease: Lease,
    pub(super) records: RecordStore,
    pub(super) phase: Phase,
    pub(super) began: Ms,
    /// The process's first incarnation.
    pub(super) began_as: NodeRef,
    pub(super) clock: Clock,
    pub(super) gossip: BTreeMap<Tag, GossipEntry>,
    pub(super) beat: u64,
    /// A live node that this process wrongly considers dead, and until when.
    pub(super) flap: Option<(Tag, Ms)>,
    /// The process receives no gossip until this time.
    pub(super) deaf_until: Ms,
    /// Processes to which this one has established a lifeline.
    pub(super) reached: BTreeSet<NodeRef>,
    /// Requests waiting for a liveness probe of their target node.
    pub(super) waiting: BTreeSet<RequestId>,
    pub(super) view: View,
    pub(super) ring: Arc<Ring>,
    pub(super) seen: Vec<(NodeRef, Phase)>,
    pub(super) view_changed: Ms,
    /// When the current incarnation started.
    pub(super) reborn: Ms,
    pub(super) frozen_since: Option<Ms>,
    pub(super) frozen_total: Ms,
    pub(super) thawed: Ms,
    pub(super) inbox: Vec<Event>,
    pub(super) drain: Option<Drain>,
    pub(super) calls: BTreeMap<Uid, Call>,
    /// The uncollected tasks of this process's children, with their sessions.
    pub(super) tasks: BTreeMap<Uid, Nonce>,
    /// How long the process has been running without a lease.
    pub(super) parked_for: Ms,
    pub(super) is_port_closed: bool,
    pub(super) opening: BTreeMap<Nonce, PendingOpen>,
    pub(super) ending: BTreeMap<Nonce, Vec<Requester>>,
    pub(super) recoveries: BTreeMap<Nonce, PendingRecovery>,
    pub(super) loads: BTreeMap<NodeRef, u32>,
}

impl Process {
    pub(super) fn new(pid: Pid, me: NodeRef, clock: Clock, now: Ms, rules: LeaseRules) -> Self {
        Self {
            pid,
            lease: Lease::new(me, clock.read(now), rules),
            records: RecordStore::new(me, rules),
            phase: Phase::Joining,
            began: now,
            began_as: me,
            clock,
            gossip: BTreeMap::new(),
            beat: 0,
            flap: None,
            deaf_until: 0,
            reached: BTreeSet::new(),
            waiting: BTreeSet::new(),
            view: View::new(Vec::new()),
            ring: Ring::from_nodes(Vec::new()).into(),
            seen: Vec::new(),
            view_changed: now,
            reborn: now,
            frozen_since: None,
            frozen_total: 0,
            thawed: 0,
            inbox: Vec::new(),
            drain: None,
            calls: BTreeMap::new(),
            tasks: BTreeMap::new(),
            parked_for: 0,
            is_port_closed: false,
            opening: BTreeMap::new(),
            ending: BTreeMap::new(),
            recoveries: BTreeMap::new(),
            loads: BTreeMap::new(),
        }
    }

    pub(super) fn me(&self) -> NodeRef {
        self.lease.me()
    }

    /// Takes one step of the application for a seat. Returns whether the process has become active.
    pub(super) fn apply_for_seat(&mut self, now: Ms) -> bool {
        self.lease.apply_for_seat(self.clock.read(now));
        let has_applied = self.lease.has_applied();
        if has_applied {
            self.phase = Phase::Active;
        }
        has_applied
    }

    pub(super) fn is_in_contact(&self, now: Ms) -> bool {
        self.clock.read(now) < self.lease.in_contact_until()
    }

    pub(super) fn may_serve(&self, now: Ms) -> bool {
        self.lease.may_serve(self.clock.read(now))
    }

    pub(super) fn presence(&self, nonce: Nonce) -> SessionPresence {
        match self.records.best_known_record(nonce) {
            _ if self.records.holding(nonce) == SessionHolding::Live => SessionPresence::Owned,
            Some(RecordUpdate::Live(_)) => SessionPresence::Copied,
            Some(RecordUpdate::Ended { .. } | RecordUpdate::Elsewhere { .. }) | None => {
                SessionPresence::Nowhere
            }
        }
    }

    pub(super) fn has_running_call(&self, nonce: Nonce) -> bool {
        self.calls.values().any(|call| call.nonce == nonce && !call.done)
    }
}
