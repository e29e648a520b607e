//! Decides when a queued call starts, and when a cancelled call gives up its turn.
//!
//! With `serial_calls`, a shared server's work that may write keeps its turn until the server reports its end, or the
//! process is stopped. The server is not told that such a call was cancelled: many servers then keep working, and only
//! omit the response.

use super::calls::{Call, Class, Interest, Stage};
use super::hangs::Inquiry;
use super::{Leave, Machine, Scope};
use crate::timers::{CANCEL_DELAY, CANCELLED_LINGER, CANCELLED_WRITES};
use ringway_mcp::open_work::numeric_id;
use ringway_mcp::{Message, Method};

impl Machine {
    pub(super) fn start_calls(&mut self) {
        self.settle_losses();
        while let Some(position) = self.next_to_start() {
            let mut call = self.calls.remove(position);
            if let Stage::Queued(request) = std::mem::replace(&mut call.stage, Stage::Running) {
                self.start_call(call, request);
            }
        }
        if self.calls.iter().any(|call| self.needs_other_process(call)) {
            self.era.is_outgrown = true;
            self.leave(Leave::Displaced);
        }
    }

    fn next_to_start(&self) -> Option<usize> {
        // A closing process serves lookups only while it waits for a call anyway, so that they can't keep it open.
        let is_closing = self.life.is_closing;
        if self.era.is_handshaking() || (is_closing && !self.calls.iter().any(Call::has_turn)) {
            return None;
        }

        let is_gate_open = self.gate.is_open_for_calls() && !self.gate.is_paused && !self.gate.is_diverting;
        let holds_work = is_closing || self.is_in_doubt() || self.gate.may_be_fenced();
        let waits_for_turn = self.waits_for_turn();
        self.calls.iter().position(|call| {
            let must_wait = waits_for_turn(call) || (holds_work && call.class == Class::Work);
            call.is_queued()
                && (is_gate_open || call.class == Class::Handshake)
                && !must_wait
                && !self.may_be_refused(call)
                && (call.method == Method::Initialize || !self.awaits_initialize())
                && !self.needs_other_process(call)
        })
    }

    /// Returns a test for the queued calls that `serial_calls` holds back.
    pub(super) fn waits_for_turn(&self) -> impl Fn(&Call) -> bool + use<> {
        let is_shared = self.is_shared();
        let is_taken = self.gate.is_serial
            && if is_shared {
                self.calls.iter().any(Call::has_turn)
            } else {
                self.calls.writing().any(|call| call.method == Method::CallTool)
            };
        let needs_turn = move |call: &Call| is_shared || call.method == Method::CallTool;
        move |call| is_taken && call.is_queued() && call.class == Class::Work && needs_turn(call)
    }

    /// Handles calls that their clients no longer wait for.
    pub(super) fn cancel(&mut self, is_selected: impl Fn(&Call) -> bool) {
        self.calls.retain(|call| !(call.is_queued() && is_selected(call)));
        for position in 0..self.calls.len() {
            let call = &self.calls[position];
            if !is_selected(call) || call.interest != Interest::Awaited || call.task().is_some() {
                continue;
            }
            if self.is_shared() && call.class != Class::Stream {
                self.abandon(position);
            } else {
                self.send_cancellation(position);
            }
        }
    }

    fn abandon(&mut self, position: usize) {
        let call = &mut self.calls[position];
        call.is_exclusive = self.gate.is_serial && self.lists.may_write(call);
        call.interest = Interest::Abandoned(self.timers.now);

        // Fail the server's open requests, because the call can't finish while it waits for an answer.
        let Some(owner) = call.owner().filter(|_| call.has_turn()) else { return };
        let may_ask = |call: &Call| call.interest == Interest::Awaited && call.class == Class::Work;
        if !self.calls.started().any(|(call, other)| other == owner && may_ask(call)) {
            self.fail_questions(|question| question.session == owner.session);
        }
    }

    fn send_cancellation(&mut self, position: usize) {
        let (call, now) = (&mut self.calls[position], self.timers.now);
        call.interest = Interest::Cancelled(now);
        let is_running = call.is_running();
        // A server must get no other request before its handshake, which `start_timeout` covers.
        let has_begun = self.life.first_response.is_some() || call.class == Class::Work;
        if is_running && call.class != Class::Stream && has_begun {
            self.inquiry.get_or_insert(Inquiry::after(call.method)).has_cancellation = true;
        }
        // A session's own process gets the client's notification.
        if is_running && self.policy.scope != Scope::Session {
            self.to_server.push_back(Message::cancellation(call.number));
            self.work.on_cancel(&numeric_id(call.number), now);
        }
        if is_running && self.calls.awaited().next().is_none() {
            self.work.on_last_call_cancelled(now);
        }
    }

    /// Moves the calls that nobody waits for toward their removal.
    pub(super) fn expire_calls(&mut self) {
        let mut position = 0;
        while let Some(call) = self.calls.get(position) {
            match call.interest {
                _ if call.is_exclusive || call.held_response().is_some() => position += 1,
                Interest::Abandoned(since) if self.timers.has_passed(since, CANCEL_DELAY) => {
                    self.send_cancellation(position);
                }
                Interest::Cancelled(since) if self.timers.has_passed(since, CANCELLED_WRITES) => {
                    self.calls[position].interest = Interest::Fading(self.timers.now);
                }
                Interest::Fading(since)
                    if !self.is_shared() || self.timers.has_passed(since, CANCELLED_LINGER) =>
                {
                    self.calls.remove(position);
                }
                Interest::Awaited | Interest::Abandoned(_) | Interest::Cancelled(_) | Interest::Fading(_) => {
                    position += 1;
                }
            }
        }
    }
}
