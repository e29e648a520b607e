//! Simulates a node's work as the owner or next owner of sessions.

use super::event::Event;
use super::process::{Call, PendingOpen, PendingRecovery};
use super::requests::{
    ClientOp, Op, Outcome, Pid, Requester, RpcId, RpcRequest, RpcResponse, SessionKind, Uid,
};
use super::rules::NodeRule;
use super::world::{World, short_nonce};
use proto::id::{Birth, NodeRef, Nonce, RouteId, UpstreamBirth};
use proto::wire::{GoneReason, Phase, Reason, Record, RecordUpdate, Refusal};
use ringway_decisions::lease::{LeaseRule, Ms};
use ringway_decisions::placement;
use ringway_decisions::records::{RecordMessage, SessionHolding};
use ringway_decisions::recovery::RecoveryResult;
use ringway_decisions::ring::Position;
use ringway_decisions::routing::{Hop, RoutingDecision};
use std::sync::Arc;

/// How long opening a session waits for a standby's acknowledgement.
const COPY_TIMEOUT: Ms = 200;
const END_TIMEOUT: Ms = 1_000;
const RECALL_TIMEOUT: Ms = 1_000;
/// How long a view must be unchanged to count as settled.
const SETTLED_AFTER: Ms = 5_000;
const STREAM_TIMEOUT: Ms = 4_000;
/// Longer than any run, so that copies never expire.
const KEEP_S: u32 = 600;

impl World {
    pub(super) fn on_forwarded(&mut self, pid: Pid, requester: Requester, client_op: ClientOp) {
        if self.attach_to_call(pid, requester, &client_op) {
            return;
        }
        let decision = self.decide(pid, &client_op, Hop::Forwarded { same_view: false }, &[], None, &[]);
        self.execute_route(pid, requester, client_op, decision);
    }

    /// Executes a routing decision for a local or forwarded request.
    pub(super) fn execute_route(
        &mut self,
        pid: Pid,
        requester: Requester,
        client_op: ClientOp,
        decision: RoutingDecision,
    ) {
        let unreachable = Outcome::Refused(Refusal::not_run(Reason::UpstreamUnreachable));
        let is_leased = self.running(pid.host).is_some_and(|process| process.may_serve(self.now));
        match (decision, &client_op) {
            (RoutingDecision::Open, ClientOp::Open(kind)) if !self.reaches_server(pid.host, *kind) => {
                self.respond(pid, requester, unreachable)
            }
            (RoutingDecision::Here, ClientOp::Session { kind, .. })
                if !self.reaches_server(pid.host, *kind) =>
            {
                self.respond(pid, requester, unreachable)
            }
            (RoutingDecision::Here, ClientOp::Session { nonce, op, .. }) if !is_leased => {
                self.stand_in(pid, requester, *nonce, *op)
            }
            (RoutingDecision::StandIn(_), ClientOp::Session { nonce, op, .. }) => {
                self.stand_in(pid, requester, *nonce, *op)
            }
            (RoutingDecision::Open, ClientOp::Open(kind)) => self.open(pid, requester, *kind),
            (RoutingDecision::Here, ClientOp::Session { nonce, op, .. }) => {
                self.serve(pid, requester, *nonce, *op, &client_op)
            }
            (RoutingDecision::Recover, ClientOp::Session { nonce, .. }) => {
                self.recover(pid, requester, *nonce, client_op)
            }
            (RoutingDecision::NotHere(not_here), _) => {
                self.respond(pid, requester, Outcome::NotHere(not_here))
            }
            (RoutingDecision::Refuse(refusal), _) => self.respond(pid, requester, Outcome::Refused(refusal)),
            (
                RoutingDecision::Here
                | RoutingDecision::Open
                | RoutingDecision::Recover
                | RoutingDecision::StandIn(_)
                | RoutingDecision::There(_)
                | RoutingDecision::Wait(_),
                _,
            ) => {
                self.report_violation("I9", format!("{decision:?} is no answer to a forwarded request"));
            }
        }
    }

    pub(super) fn respond(&mut self, pid: Pid, requester: Requester, outcome: Outcome) {
        match requester {
            Requester::Remote(rpc) => self.reply(rpc, RpcResponse::Forwarded(outcome)),
            Requester::Local(request_id) => {
                let Some(me) = self.process(pid).map(|process| process.me()) else { return };
                self.on_outcome(request_id, me, outcome);
            }
        }
    }

    fn has_server(&self, host: usize, kind: SessionKind) -> bool {
        !(kind.has_child() && self.hosts[host].is_server_down)
    }

    /// Returns whether a node has a server for a session, or can use that of a peer in its view.
    fn reaches_server(&self, host: usize, kind: SessionKind) -> bool {
        let peers = self.running(host).into_iter().flat_map(|process| process.view.active());
        let mut hosts = peers.map(|info| self.by_tag[&info.node.tag]);
        let is_usable = |peer| self.has_server(peer, kind) && self.net.is_up_both_ways(host, peer, self.now);
        self.has_server(host, kind) || (self.rules.enforces(NodeRule::RemoteReplicas) && hosts.any(is_usable))
    }

    // --- opening ---

    fn open(&mut self, pid: Pid, requester: Requester, kind: SessionKind) {
        if let Requester::Remote(_) = requester {
            self.check_placement(pid);
        }
        let mut bytes = [0; 12];
        let now = self.now;
        let mut rng = self.rng.clone();
        let me = self.hosts[pid.host].process.as_ref().map(|process| process.me());
        let (Some(process), Some(me)) = (self.process(pid), me) else { return };
        let nonce = placement::draw_nonce(&process.ring, me, || {
            bytes[..8].copy_from_slice(&rng.next().to_be_bytes());
            bytes[8..].copy_from_slice(&rng.next().to_be_bytes()[..4]);
            Nonce(bytes)
        });
        let upstream = UpstreamBirth { url: "u".into(), session: "s".into() };
        let upstream = (kind == SessionKind::Reattached).then_some(upstream);
        let birth = Birth { upstream, ..Birth::new((now / 1_000) as u32, me, RouteId(1)) };
        let local = process.clock.read(now);
        process.records.insert_owned(new_record(nonce, &birth, 1), local);
        process.opening.insert(nonce, PendingOpen { requester, birth });
        self.rng = rng;
        self.counts.sessions += 1;
        self.checker.record_open(nonce, kind, me);
        self.trace(pid.host, format_args!("opens {kind:?} session {}", short_nonce(nonce)));
        if self.rules.lease().enforces(LeaseRule::CopiedBeforeAnswered) {
            self.events.schedule(now + COPY_TIMEOUT, Event::OpenDue { pid, nonce });
            self.send_record_messages(pid.host);
        } else {
            self.finish_open(pid, nonce, true);
        }
    }

    pub(super) fn finish_open(&mut self, pid: Pid, nonce: Nonce, copied: bool) {
        let Some(process) = self.process(pid) else { return };
        let Some(opening) = process.opening.remove(&nonce) else { return };
        let is_live = process.records.holding(nonce) == SessionHolding::Live;
        let outcome = if is_live {
            Outcome::Opened { nonce, birth: opening.birth }
        } else {
            Outcome::Refused(Refusal::not_run(Reason::OwnerLost))
        };
        if is_live {
            self.checker.record_open_response(nonce, copied);
        }
        self.respond(pid, opening.requester, outcome);
        if is_live && std::mem::take(&mut self.crash_at_next_opening) {
            // Crash only once the response is in flight.
            self.events.schedule(self.now + 5, Event::Crash { host: pid.host, for_good: false });
        }
    }

    // --- serving ---

    /// Attaches a retry to a call that is running or has run here. Returns whether there was one.
    pub(super) fn attach_to_call(&mut self, pid: Pid, requester: Requester, client_op: &ClientOp) -> bool {
        let ClientOp::Session { op: Op::Call { uid, .. }, .. } = client_op else { return false };
        let Some(call) = self.process(pid).and_then(|process| process.calls.get_mut(uid)) else {
            return false;
        };
        if call.done {
            self.respond(pid, requester, Outcome::Answered);
        } else {
            call.requesters.push(requester);
        }
        true
    }

    fn serve(&mut self, pid: Pid, requester: Requester, nonce: Nonce, op: Op, client_op: &ClientOp) {
        if self.attach_to_call(pid, requester, client_op) {
            return;
        }
        self.check_dispatch(pid, nonce, op);
        let now = self.now;
        let Some(process) = self.process(pid) else { return };
        let local = process.clock.read(now);
        match op {
            Op::Call { uid, .. } => {
                process.calls.insert(uid, Call { nonce, done: false, requesters: vec![requester] });
                self.check_new_call(pid, nonce);
                self.run_call(pid, uid);
            }
            Op::FollowUp(uid) => {
                let lost = Outcome::Refused(Refusal::maybe_run(Reason::OwnerLost));
                let outcome = if self.follow_up(pid, uid) { Outcome::Answered } else { lost };
                self.respond(pid, requester, outcome);
            }
            Op::Change(value) => {
                let text: Arc<str> = value.to_string().into();
                process.records.update(nonce, |record| record.log_level = Some(text.clone()), local);
                self.checker.record_setting(nonce, text);
                self.send_record_messages(pid.host);
                self.respond(pid, requester, Outcome::Answered);
            }
            Op::End => {
                process.records.end(nonce, GoneReason::Deleted, local);
                process.ending.entry(nonce).or_default().push(requester);
                self.checker.record_end(nonce);
                self.trace(pid.host, format_args!("ends {}", short_nonce(nonce)));
                self.events.schedule(now + END_TIMEOUT, Event::EndDue { pid, nonce });
                self.send_record_messages(pid.host);
            }
        }
    }

    pub(super) fn on_done(&mut self, pid: Pid, uid: Uid) {
        if self.resend_or_return(pid, uid) {
            return;
        }
        let Some(call) = self.process(pid).and_then(|process| process.calls.get_mut(&uid)) else { return };
        call.done = true;
        for requester in std::mem::take(&mut call.requesters) {
            self.respond(pid, requester, Outcome::Answered);
        }
    }

    pub(super) fn finish_end(&mut self, pid: Pid, nonce: Nonce, is_acked: bool) {
        let Some(requesters) = self.process(pid).and_then(|process| process.ending.remove(&nonce)) else {
            return;
        };
        if is_acked {
            let living: Vec<_> = self.past_copies(nonce).collect();
            self.checker.record_end_acked(nonce, living.into_iter());
        }
        for requester in requesters {
            self.respond(pid, requester, Outcome::Answered);
        }
    }

    /// Fails the running calls of sessions that this process no longer owns.
    pub(super) fn fail_lost_calls(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else { return };
        let records = &process.records;
        let lost: Vec<_> = process
            .calls
            .iter_mut()
            .filter(|(_, call)| !call.done && records.holding(call.nonce) != SessionHolding::Live)
            .flat_map(|(_, call)| std::mem::take(&mut call.requesters))
            .collect();
        let openings: Vec<_> = process.opening.keys().copied().collect();
        for requester in lost {
            self.respond(pid, requester, Outcome::Refused(Refusal::maybe_run(Reason::OwnerLost)));
        }
        for nonce in openings {
            self.finish_open(pid, nonce, false);
        }
    }

    // --- recovering ---

    fn recover(&mut self, pid: Pid, requester: Requester, nonce: Nonce, client_op: ClientOp) {
        let now = self.now;
        let Some(process) = self.process(pid) else { return };
        let me = process.me();
        let is_new = !process.recoveries.contains_key(&nonce);
        process.recoveries.entry(nonce).or_default().requesters.push((requester, client_op));
        if !is_new {
            return;
        }

        // Include nodes with a verdict: their processes may still run and hold copies.
        let current_incarnation = |(node, _): &(NodeRef, Phase)| {
            if process.lease.is_gone(*node) {
                process.lease.later_incarnation(*node) // possibly not in gossip yet
            } else {
                Some(*node)
            }
        };
        let others: Vec<_> =
            process.seen.iter().filter_map(current_incarnation).filter(|node| *node != me).collect();
        self.trace(pid.host, format_args!("asks for copies of {}", short_nonce(nonce)));
        for node in others {
            let rpc = self.send_rpc(pid, node, RpcRequest::Recall(nonce), RECALL_TIMEOUT * 2);
            if let Some(recovery) = self.process(pid).and_then(|process| process.recoveries.get_mut(&nonce)) {
                recovery.pending_rpcs.insert(rpc);
            }
        }
        self.events.schedule(now + RECALL_TIMEOUT, Event::RecallDue { pid, nonce });
        self.finish_recall_if_complete(pid, nonce);
    }

    /// Handles the response of `peer` to a recall. `item` is `None` if the request failed.
    pub(super) fn on_recalled(
        &mut self,
        pid: Pid,
        rpc: RpcId,
        peer: NodeRef,
        nonce: Nonce,
        item: Option<Option<RecordUpdate>>,
    ) {
        let refuses = self.refuses_connection(pid.host, self.by_tag[&peer.tag]);
        let Some(process) = self.process(pid) else { return };
        let is_gone =
            refuses || (process.lease.is_gone(peer) && process.lease.later_incarnation(peer).is_none());
        let Some(recovery) = process.recoveries.get_mut(&nonce) else { return };
        if !recovery.pending_rpcs.remove(&rpc) {
            return;
        }
        match item {
            None if is_gone => {}
            None => recovery.responses.add_missing_response(),
            Some(item) => recovery.responses.add_response(item),
        }
        self.finish_recall_if_complete(pid, nonce);
    }

    fn finish_recall_if_complete(&mut self, pid: Pid, nonce: Nonce) {
        let recovery = self.process(pid).and_then(|process| process.recoveries.get(&nonce));
        if recovery.is_some_and(|process| process.pending_rpcs.is_empty()) {
            self.finish_recall(pid, nonce);
        }
    }

    /// Concludes a recovery once all nodes have responded or the timeout has expired.
    pub(super) fn finish_recall(&mut self, pid: Pid, nonce: Nonce) {
        let now = self.now;
        let Some(recovery) = self.process(pid).and_then(|process| process.recoveries.remove(&nonce)) else {
            return;
        };
        let Some((_, client_op)) = recovery.requesters.first().cloned() else { return };
        let decision = self.decide(pid, &client_op, Hop::Forwarded { same_view: false }, &[], None, &[]);
        let (RoutingDecision::Recover, ClientOp::Session { birth, kind, .. }) = (decision, &client_op) else {
            return self.reroute_all(pid, recovery.requesters);
        };
        let has_met_seeds = self.are_seeds_identified(pid.host);
        let Some(process) = self.process(pid) else { return };

        // After a rebirth or a recent membership change, the node may not know all holders.
        let stable_for = now.saturating_sub(process.view_changed.max(process.reborn));
        let settled = has_met_seeds && stable_for >= SETTLED_AFTER && !process.lease.has_unlisted_peer();
        let epoch = process.lease.succession().owner(birth.opener, Position::for_session(nonce)).epoch;
        let mut responses = recovery.responses.clone();

        // A copy may have arrived after the verdict that made this node the owner.
        responses.add_response(process.records.best_known_record(nonce));
        if !recovery.pending_rpcs.is_empty() {
            responses.add_missing_response();
        }

        let me = process.me();
        let local = process.clock.read(now);
        let refusal = match responses.conclude(epoch, settled) {
            RecoveryResult::Record(record) => {
                process.records.insert_owned(*record, local);
                None
            }
            RecoveryResult::Ended(why) => {
                process.records.store_item(me, me, &RecordUpdate::Ended { nonce, why }, local);
                Some(Refusal::Gone(why))
            }
            RecoveryResult::Nothing | RecoveryResult::Unsure if *kind == SessionKind::Reattached => {
                process.records.insert_owned(new_record(nonce, birth, epoch), local);
                None
            }
            RecoveryResult::Nothing => Some(Refusal::Gone(GoneReason::LostOwner)),
            RecoveryResult::Unsure => Some(Refusal::not_run(Reason::OwnerUnreachable)),
        };
        if let Some(refusal) = refusal {
            return self.respond_to_all(pid, &recovery, Outcome::Refused(refusal));
        }

        self.counts.revivals += 1;
        self.trace(pid.host, format_args!("revives {} in epoch {epoch}", short_nonce(nonce)));
        self.send_record_messages(pid.host);
        self.reroute_all(pid, recovery.requesters);
    }

    fn respond_to_all(&mut self, pid: Pid, recovery: &PendingRecovery, outcome: Outcome) {
        for (requester, _) in &recovery.requesters {
            self.respond(pid, *requester, outcome.clone());
        }
    }

    fn reroute_all(&mut self, pid: Pid, requesters: Vec<(Requester, ClientOp)>) {
        for (requester, client_op) in requesters {
            // Treated as forwarded, so that an entry node that has lost its lease meanwhile routes the request again.
            self.on_forwarded(pid, requester, client_op);
        }
    }

    // --- copies ---

    pub(super) fn store_items(&mut self, pid: Pid, from: NodeRef, to: NodeRef, items: &[RecordUpdate]) {
        let now = self.now;
        for item in items {
            if self.is_tracing() {
                let text = describe_item(item);
                self.trace(pid.host, format_args!("is told to keep {text}"));
            }
            let Some(process) = self.process(pid) else { return };
            let local = process.clock.read(now);
            process.records.store_item(from, to, item, local);
            match item {
                RecordUpdate::Live(record) => self.check_copy(pid, record.nonce),
                RecordUpdate::Ended { .. } => {}
                RecordUpdate::Elsewhere { nonce, .. } => self.checker.record_dismissal(pid, *nonce),
            }
        }
    }

    pub(super) fn on_standby_ack(&mut self, pid: Pid, by: NodeRef, items: &[RecordUpdate]) {
        let now = self.now;
        let Some(process) = self.process(pid) else { return };
        let local = process.clock.read(now);
        process.records.on_standby_ack(by, items, local);
        for item in items {
            match item {
                RecordUpdate::Live(record) => {
                    let copied = self.process(pid).is_some_and(|process| {
                        let is_near = |node: &NodeRef| process.records.is_in_zone(*node);
                        let is_safe =
                            !is_near(&by) || process.records.standbys(record.nonce).iter().all(is_near);
                        is_safe && process.records.standby_count(record.nonce) > 0
                    });
                    if copied {
                        self.finish_open(pid, record.nonce, true);
                    }
                }
                RecordUpdate::Ended { .. } | RecordUpdate::Elsewhere { .. } => {
                    self.send_record_messages(pid.host)
                }
            }
        }

        let Some(process) = self.process(pid) else { return };
        let acked: Vec<_> =
            process.ending.keys().filter(|nonce| !process.records.is_end_unacked(**nonce)).copied().collect();
        for nonce in acked {
            self.finish_end(pid, nonce, true);
        }
    }

    pub(super) fn send_record_messages(&mut self, host: usize) {
        let now = self.now;
        let Some(process) = self.hosts[host].process.as_mut() else { return };
        let pid = process.pid;
        let from = process.me();
        let local = process.clock.read(now);
        for message in process.records.take_messages(local) {
            let (to, request) = match message {
                RecordMessage::Keep { to, items } => (to, RpcRequest::Keep { from, items }),
                RecordMessage::Give { to, record, expected } => {
                    self.checker.record_handover(record.nonce, from, record.epoch);
                    (to, RpcRequest::Give { record, expected })
                }
            };
            self.send_rpc(pid, to, request, STREAM_TIMEOUT);
        }
    }

    pub(super) fn accept_handover(&mut self, pid: Pid, from: Pid, to: NodeRef, record: &Arc<Record>) {
        let now = self.now;
        let Some(process) = self.process(pid) else { return };
        let local = process.clock.read(now);
        let taken = process.records.accept_handover(to, record, local).is_some();
        self.check_copy(pid, record.nonce);
        if taken {
            self.counts.given += 1;
            let nonce = short_nonce(record.nonce);
            let giver = self.names[from.host].clone();
            self.trace(pid.host, format_args!("takes {nonce} from {giver} in epoch {}", record.epoch));
            self.wake_all(pid);
            self.send_record_messages(pid.host);
        }
    }
}

fn describe_item(item: &RecordUpdate) -> String {
    match item {
        RecordUpdate::Live(record) => {
            format!("{} in version {:?}", short_nonce(record.nonce), record.version())
        }
        RecordUpdate::Ended { nonce, why } => format!("{} as ended ({why})", short_nonce(*nonce)),
        RecordUpdate::Elsewhere { nonce, version } => {
            format!("{} no more, up to version {version:?}", short_nonce(*nonce))
        }
    }
}

pub(super) fn new_record(nonce: Nonce, birth: &Birth, epoch: u32) -> Record {
    Record { epoch, ..Record::new(nonce, birth.clone(), b"{}".as_slice().into(), KEEP_S) }
}
