//! The simulator's liveness invariants, checked after all faults have healed.

use crate::plan::Scenario;
use crate::requests::{ClientOp, ClientResponse, Op, PendingRequest, SessionKind};
use crate::world::{World, short_nonce};
use proto::id::Nonce;
use ringway_decisions::lease::Ms;
use ringway_decisions::records::SessionHolding;

/// The deadline of a probe request, which is sent well after healing.
const PROBE_TIMEOUT: Ms = 7_000;

impl World {
    /// Checks I10: after healing, every session is served through every node.
    pub(crate) fn probe_all_sessions(&mut self) {
        let entries: Vec<_> = (0..self.hosts.len())
            .filter_map(|host| self.running(host))
            .filter(|process| process.drain.is_none())
            .map(|process| process.pid)
            .collect();
        let known: Vec<_> = self.clients.iter().flat_map(|client| client.sessions.clone()).collect();
        let is_asked_for_all = self.plan.scenario == Scenario::Lost;
        for (nonce, birth, kind) in known {
            if self.is_lost(nonce) && !is_asked_for_all {
                continue;
            }
            for entry in &entries {
                let op = Op::Call { uid: self.rng.next(), safe: true };
                let client_op = ClientOp::Session { nonce, birth: birth.clone(), kind, op };
                self.start_request_within(None, *entry, client_op, PROBE_TIMEOUT);
            }
        }
    }

    fn is_lost(&self, nonce: Nonce) -> bool {
        let Some(truth) = self.checker.sessions.get(&nonce) else { return true };
        let unheld = truth.kind != SessionKind::Reattached && self.holders(nonce).is_empty();
        truth.ended
            || unheld
            || (truth.kind == SessionKind::Expiring && self.checker.verdicts.contains_key(&truth.opener))
    }

    pub(crate) fn on_probe_result(&mut self, request: &PendingRequest, response: &ClientResponse) {
        if !self.is_healed {
            return;
        }
        if let (ClientOp::Session { nonce, .. }, false) =
            (&request.client_op, *response == ClientResponse::Answered)
            && !self.is_lost(*nonce)
        {
            let entry = self.names[request.pid.host].clone();
            let text = format!("{} is not served from {entry}: {response:?}", short_nonce(*nonce));
            self.report_violation("I10", text);
        } else if let (ClientOp::Session { nonce, .. }, ClientResponse::Failed { .. }) =
            (&request.client_op, response)
        {
            // Without a 404, the client would retry forever and never open a new session.
            let entry = self.names[request.pid.host].clone();
            let text = format!("{} is lost, and {entry} does not say so", short_nonce(*nonce));
            self.report_violation("I10", text);
        }
    }

    pub(crate) fn check_at_rest(&mut self) {
        if let Some((id, request)) = self.requests.iter().next() {
            let text = format!("request {id} never ends: {:?}", request.client_op);
            return self.report_violation("I6", text);
        }
        for host in 0..self.hosts.len() {
            let Some(process) = self.hosts[host].process.as_ref() else { continue };
            let name = &self.names[host];
            if process.drain.is_some() {
                return self.report_violation("I10", format!("{name} still drains"));
            }
            if !process.may_serve(self.now) {
                return self.report_violation("I10", format!("{name} is parked"));
            }
            let deciding = process.lease.pending_verdicts().next();
            if let Some(over) = deciding {
                let text = format!("{name} still tries to end {}", self.node_label(over));
                return self.report_violation("I10", text);
            }
            let sizes = self.running(host).map_or([0; 3], |process| process.lease.table_sizes());
            if sizes.iter().any(|size| *size > 400) {
                return self.report_violation(
                    "I17",
                    format!("{name} tracks {sizes:?} peers, proposals and verdicts"),
                );
            }
        }

        for nonce in self.checker.sessions.keys().copied().collect::<Vec<_>>() {
            self.check_session_at_rest(nonce);
        }
    }

    fn check_session_at_rest(&mut self, nonce: Nonce) {
        let owns = |host| {
            self.running(host).is_some_and(|process| process.records.holding(nonce) == SessionHolding::Live)
        };
        let owners: Vec<_> = (0..self.hosts.len()).filter(|host| owns(*host)).collect();
        let name = short_nonce(nonce);
        let truth = &self.checker.sessions[&nonce];
        let is_open = truth.opened.is_some() && !truth.ended;
        let ended = truth.has_ended_for_all(self.checker.ends);
        if owners.len() > 1 || (ended && !owners.is_empty()) {
            let names: Vec<_> = owners.iter().map(|host| self.names[*host].as_str()).collect();
            return self.report_violation("I10", format!("{name} is owned by {}", names.join(", ")));
        }

        let Some(owner) = owners.first().and_then(|host| self.running(*host)) else { return };
        let Some(record) = owner.records.record(nonce) else { return };
        let knows_end = |host: &usize| {
            self.running(*host)
                .is_some_and(|process| matches!(process.records.holding(nonce), SessionHolding::Ended(_)))
        };
        if let Some(knows) = (0..self.hosts.len()).find(knows_end) {
            let owner_label = self.node_label(owner.me());
            let text = format!("{name} has ended, as {} knows, and {owner_label} owns it", self.names[knows]);
            return self.report_violation("I15", text);
        }

        let age = truth.setting_index(record.log_level.as_ref());
        let later =
            self.checker.settings.iter().find(|((_, session), latest)| *session == nonce && **latest > age);
        if let Some(((pid, _), latest)) = later {
            let text = format!(
                "{name} is at {} by its setting {age}, and {} has had setting {latest}",
                self.node_label(owner.me()),
                self.names[pid.host]
            );
            return self.report_violation("I15", text);
        }

        for standby in owner.records.standbys(nonce) {
            let standby_process =
                self.running(self.by_tag[&standby.tag]).filter(|process| process.me() == standby);
            let copy =
                standby_process.and_then(|process| process.records.copies().find(|copy| copy.nonce == nonce));
            if is_open && copy.map(|copy| copy.version()) != Some(record.version()) {
                let text = format!(
                    "{name} is in version {:?} at {}, and {:?} at its standby {}",
                    record.version(),
                    self.node_label(owner.me()),
                    copy.map(|copy| copy.version()),
                    self.node_label(standby)
                );
                return self.report_violation("I10", text);
            }
        }
    }

    pub(crate) fn on_probe_aborted(&mut self, request: &PendingRequest) {
        let text = format!("an entry node went away while probed: {:?}", request.client_op);
        self.report_violation("I10", text);
    }
}
