//! Simulated RPCs over streams. A message arrives whole and once, or the stream breaks and the requester can't tell
//! whether it arrived.

use super::event::Event;
use super::requests::{Pid, Requester, Rpc, RpcId, RpcRequest, RpcResponse};
use super::world::World;
use proto::id::NodeRef;
use ringway_decisions::lease::Ms;

impl World {
    pub(super) fn send_rpc(&mut self, from: Pid, to: NodeRef, request: RpcRequest, timeout: Ms) -> RpcId {
        self.last_rpc += 1;
        let id = self.last_rpc;
        let host = self.by_tag[&to.tag];
        // A process from another start of the node is rejected at the greeting.
        let is_addressee =
            |process: &&super::process::Process| (process.began_as..=process.me()).contains(&to);
        let peer = self.hosts[host].process.as_ref().filter(is_addressee).map(|process| process.pid);
        self.rpcs
            .insert(id, Rpc { from, to, host, peer, request, sent: false, served: false, abandoned: false });
        let delay = self.net.stream_delay(from.host, host, self.now, &mut self.rng);
        self.events.schedule(self.now + delay, Event::Request(id));
        self.events.schedule(self.now + timeout, Event::Broken(id));
        id
    }

    /// Delivers a request to its host, or retries while the link is down.
    pub(super) fn on_request(&mut self, id: RpcId) {
        let Some(rpc) = self.rpcs.get_mut(&id) else { return };
        let from = rpc.from;
        let host = rpc.host;
        if !self.net.is_up(from.host, host, self.now) {
            let again = self.now + self.rng.between(60, 220);
            return self.events.schedule(again, Event::Request(id));
        }

        let listener = self.hosts[host].process.as_ref().map(|process| process.pid);
        if listener.is_none() || listener != rpc.peer {
            // Refused: no process is listening, or not the intended one.
            if self.net.is_up(host, from.host, self.now) {
                let soon = self.now + self.rng.between(1, 6);
                self.events.schedule(soon, Event::Broken(id));
            }
            return;
        }

        rpc.sent = true;
        if self.hosts[host].process.as_ref().is_some_and(|process| process.frozen_since.is_some()) {
            return self.defer(host, Event::Request(id));
        }
        let Some(rpc) = self.rpcs.get_mut(&id) else { return };
        rpc.served = true;
        let (request, Some(pid)) = (rpc.request.clone(), listener) else { return };
        self.serve_rpc(pid, id, request);
    }

    fn serve_rpc(&mut self, pid: Pid, id: RpcId, request: RpcRequest) {
        let Some((from, to)) = self.rpcs.get(&id).map(|rpc| (rpc.from, rpc.to)) else { return };
        let is_addressee = self.process(pid).is_some_and(|process| process.me() == to);
        match request {
            RpcRequest::Keep { from, items } => {
                self.store_items(pid, from, to, &items);
                self.reply(id, if is_addressee { RpcResponse::Kept } else { RpcResponse::Misaddressed });
            }
            RpcRequest::Give { record, expected } => {
                if let Some(process) = self.process(pid) {
                    process.records.expect_verdicts(&expected);
                }
                self.accept_handover(pid, from, to, &record);
                self.reply(id, if is_addressee { RpcResponse::Taken } else { RpcResponse::Misaddressed });
            }
            RpcRequest::Recall(nonce) => {
                let item = self.process(pid).and_then(|process| process.records.best_known_record(nonce));
                self.reply(id, RpcResponse::Recalled(item));
            }
            RpcRequest::Forward { client_op, .. } => self.on_forwarded(pid, Requester::Remote(id), client_op),
        }
    }

    pub(super) fn reply(&mut self, id: RpcId, reply: RpcResponse) {
        let Some(rpc) = self.rpcs.get(&id) else { return };
        let delay = self.net.stream_delay(rpc.host, rpc.from.host, self.now, &mut self.rng);
        self.events.schedule(self.now + delay, Event::Reply(id, Box::new(reply)));
    }

    pub(super) fn on_reply(&mut self, id: RpcId, reply: RpcResponse) {
        let Some(rpc) = self.rpcs.get(&id) else { return };
        let from = rpc.from;
        let host = rpc.host;
        if !self.net.is_up(host, from.host, self.now) {
            if self.hosts[host].pid() == rpc.peer {
                let again = self.now + self.rng.between(60, 220);
                self.events.schedule(again, Event::Reply(id, Box::new(reply)));
            }
            return;
        }
        if self.is_frozen(from) {
            return self.defer(from.host, Event::Reply(id, Box::new(reply)));
        }

        let Some(rpc) = self.rpcs.remove(&id) else { return };
        if rpc.abandoned || self.process(from).is_none() {
            return;
        }
        match (rpc.request, reply) {
            (RpcRequest::Keep { items, .. }, RpcResponse::Kept) => self.on_standby_ack(from, rpc.to, &items),
            (RpcRequest::Give { record, .. }, RpcResponse::Taken) => {
                if let Some(process) = self.process(from) {
                    process.records.on_handover_ack(rpc.to, record.nonce);
                }
            }
            (RpcRequest::Recall(nonce), RpcResponse::Recalled(item)) => {
                self.on_recalled(from, id, rpc.to, nonce, Some(item))
            }
            (RpcRequest::Forward { request_id, .. }, RpcResponse::Forwarded(outcome)) => {
                self.on_outcome(request_id, rpc.to, outcome);
            }
            (_, RpcResponse::Misaddressed) => {} // the record store retransmits
            (request, reply) => unreachable!("{reply:?} to {request:?}"),
        }
    }

    pub(super) fn on_broken(&mut self, id: RpcId) {
        let Some(rpc) = self.rpcs.get_mut(&id).filter(|rpc| !rpc.abandoned) else { return };
        let from = rpc.from;
        let to = rpc.to;
        let request = rpc.request.clone();
        let sent = rpc.sent;
        if self.is_frozen(from) {
            return self.defer(from.host, Event::Broken(id));
        }

        // A frozen process still reads its buffered requests later, even if the requester has given up.
        match self.rpcs.get_mut(&id).filter(|rpc| rpc.sent && !rpc.served) {
            Some(unread) => unread.abandoned = true,
            None => drop(self.rpcs.remove(&id)),
        }
        if self.process(from).is_none() {
            return;
        }

        match request {
            RpcRequest::Keep { .. } | RpcRequest::Give { .. } => {} // the record store retransmits these
            RpcRequest::Recall(nonce) => self.on_recalled(from, id, to, nonce, None),
            RpcRequest::Forward { request_id, .. } => self.on_broken_hop(request_id, to, sent),
        }
    }

    /// Breaks a process's pending RPCs to a node that it knows to be gone.
    pub(super) fn break_rpcs_to(&mut self, host: usize, gone: NodeRef) {
        let waits = |rpc: &Rpc| rpc.from.host == host && rpc.to == gone;
        let broken: Vec<_> = self.rpcs.iter().filter(|(_, rpc)| waits(rpc)).map(|(id, _)| *id).collect();
        for id in broken {
            self.events.schedule(self.now, Event::Broken(id));
        }
    }

    /// Breaks the streams of a crashed process, where the network lets its peers notice.
    pub(super) fn break_streams(&mut self, gone: Pid) {
        let now = self.now;
        self.rpcs.retain(|_, rpc| rpc.from != gone || rpc.sent);
        let broken: Vec<_> = self
            .rpcs
            .iter()
            .filter(|(_, rpc)| rpc.peer == Some(gone) && self.net.is_up(gone.host, rpc.from.host, now))
            .map(|(id, _)| *id)
            .collect();
        for id in broken {
            let soon = now + self.rng.between(1, 60);
            self.events.schedule(soon, Event::Broken(id));
        }
    }
}
