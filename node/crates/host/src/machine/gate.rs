//! The output gate: holds a server's results until the [saver](crate::saver) has saved the changes that precede them.

use super::calls::{Call, Class, Origin, Purpose, Stage, is_failure};
use super::{Machine, Scope};
use proto::wire::{Reason, ReplacementNotices, StateFailure};
use ringway_mcp::open_work::numeric_id;
use ringway_mcp::{Message, Method, RawObject};
use serde_json::{Value, json};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Saving {
    #[default]
    Off,
    /// Calls wait until the server has loaded its state.
    Unloaded,
    On,
}

#[derive(Default)]
pub(crate) struct Gate {
    /// Concerns the server's own state.
    pub(crate) saving: Saving,
    /// Whether results also wait for the caller's saved home, which says nothing about the server's memory.
    pub(crate) saves_home: bool,
    /// Whether new calls are blocked because the folder is being scanned.
    pub(crate) is_paused: bool,
    /// Whether new calls wait for a process at another node, because the disk hangs.
    pub(crate) is_diverting: bool,
    /// How often the node's lease has ended or begun, now and at the last check of the state's ownership. While the two
    /// differ, another node may own the state, so new work waits.
    pub(crate) lease_changes: u64,
    pub(crate) checked_lease_changes: u64,
    pub(crate) is_serial: bool,
    /// Whether the state's disk was nearly full when it was last measured.
    pub(crate) is_space_low: bool,
    /// Until this time, results are forwarded without waiting for a save (`max_state_lag`).
    pub(crate) may_lag_until: Option<Instant>,
    /// When the first unsaved result was forwarded.
    pub(crate) lagging_since: Option<Instant>,
    /// Whether the latest save has failed.
    pub(crate) is_failing: bool,
    /// Whether the next tool call must fail, to report lost changes to the model.
    pub(crate) is_loss_unreported: bool,
    /// Whether the next tool call must fail, to report an import or a restore to the model.
    pub(crate) is_replacement_unreported: bool,
    /// For a shared state, the same holds for each user's next tool call.
    pub(crate) replacement_notices: Option<ReplacementNotices>,
    pub(crate) offers_state: bool,
    /// The id under which a state that `initialize` offers is saved, if a stub has chosen one.
    pub(crate) offer_id: Option<proto::wire::StateId>,
    /// Whether the server has received a call that may have changed its state.
    pub(crate) is_used: bool,
    /// The response to [`Machine::request_state`].
    pub(crate) state_response: Option<Message>,
}

impl Gate {
    pub(super) fn is_open_for_calls(&self) -> bool {
        self.saving != Saving::Unloaded
    }

    pub(super) fn holds_results(&self) -> bool {
        self.saving == Saving::On || self.saves_home
    }

    pub(super) fn may_be_fenced(&self) -> bool {
        self.lease_changes != self.checked_lease_changes
    }

    pub(super) fn is_saved(&self) -> bool {
        !self.is_failing && self.lagging_since.is_none()
    }
}

impl Machine {
    pub(super) fn hold_or_finish(&mut self, mut call: Call, response: Message) {
        let (gate, now) = (&mut self.gate, self.timers.now);
        gate.offers_state |=
            call.class == Class::Handshake && !gate.is_used && ringway_mcp::supports_session_state(&response);
        if gate.offers_state
            && gate.offer_id.is_some()
            && gate.saving == Saving::Off
            && call.method == Method::Initialize
        {
            gate.saving = Saving::Unloaded;
        }
        if gate.holds_results() && call.class.needs_save() {
            // A failed call may have truncated a file on a full disk, so its result waits for the scan.
            if gate.may_lag_until.is_none_or(|until| until <= now) || is_failure(&response) {
                call.stage = Stage::Held(response);
                return self.calls.push(call);
            }
            gate.lagging_since.get_or_insert(now);
        }
        self.finish(call, response, None);
    }

    /// Forwards the `count` oldest held results, or an error with the explanation of a failed save.
    pub(crate) fn release(&mut self, count: usize, failure: Option<&str>) {
        self.gate.is_failing = failure.is_some();
        let held = self.calls.extract_if(.., |call| call.held_response().is_some());
        for mut call in Vec::from_iter(held.take(count)) {
            if let Stage::Held(response) = std::mem::replace(&mut call.stage, Stage::Running) {
                self.finish(call, response, failure);
            }
        }
    }

    /// Fails the calls whose changes are about to be discarded. Queued calls go to the next process, if they can.
    pub(crate) fn roll_back(&mut self, explanation: &str) {
        self.life.is_input_closed = true;
        let can_requeue = self.policy.scope != Scope::Session;
        let is_lost = |call: &Call| if call.is_queued() { !can_requeue } else { call.class.needs_save() };
        while let Some(call) = self.calls.take(|call| is_lost(call) && call.task().is_none()) {
            self.work.on_cancel(&numeric_id(call.number), self.timers.now);
            self.fail(&call, explanation, call.held_response().filter(|response| is_failure(response)));
        }
    }

    pub(crate) fn needs_ownership_check(&self) -> bool {
        self.gate.may_be_fenced() && !self.life.is_ending() && self.calls.iter().any(Call::is_queued)
    }

    /// Returns whether a client waits for a call, or would lose its next call in a stop.
    pub(crate) fn needs_disk(&self) -> bool {
        let is_waiting = |call: &Call| call.is_queued() && call.owner().is_some();
        !self.has_stubs() || self.calls.iter().any(is_waiting) || self.calls.awaited().next().is_some()
    }

    /// Returns whether a call waits for the server to load its state.
    pub(crate) fn needs_load(&self) -> bool {
        !self.gate.is_open_for_calls()
            && !self.life.is_ending()
            && !self.era.is_handshaking()
            && !self.awaits_initialize()
            && self.calls.iter().any(|call| self.waits_for_load(call))
    }

    /// Fails the oldest call that waits for the state. The next call makes another attempt.
    pub(crate) fn fail_load(&mut self, explanation: &str) {
        if self.needs_load()
            && let Some(position) = self.calls.iter().position(|call| self.waits_for_load(call))
        {
            let call = self.calls.remove(position);
            self.fail(&call, explanation, None);
        }
    }

    fn waits_for_load(&self, call: &Call) -> bool {
        call.is_queued() && call.class != Class::Handshake && !self.needs_other_process(call)
    }

    /// Asks the server to save or load its state, and forgets the previous such request.
    pub(crate) fn request_state(&mut self, method: &str, params: &RawObject<'_>) {
        self.calls.retain(|call| call.origin != Origin::Host(Purpose::State));
        self.gate.state_response = None;
        self.send_own_request(Purpose::State, method, params);
    }

    /// Fails a call with an error for the model. `response` is the server's result, if that is still true.
    pub(super) fn fail(&mut self, call: &Call, explanation: &str, response: Option<&Message>) {
        if call.method != Method::CallTool || call.expects_task {
            let reason = Reason::StateUnavailable(StateFailure::Other);
            let error = Message::not_served(&call.client_id, explanation, reason, response.is_some());
            return self.respond(call, error);
        }

        let mut content = vec![json!({ "type": "text", "text": explanation })];
        let server_content = response.and_then(|response| response.get::<Vec<Value>>(&["result", "content"]));
        content.extend(server_content.unwrap_or_default());
        let mut result = json!({ "content": content, "isError": true });
        if call.owner().is_some_and(|owner| self.is_sessionless(owner.session)) {
            result["resultType"] = "complete".into();
        }
        self.respond(call, Message::result(&call.client_id, result));
    }
}
