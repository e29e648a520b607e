//! Attaches sessions to a process, and decides when the process stops.

use super::calls::{Call, Class, Interest};
use super::{Machine, Output, Saving, Scope, Session, SessionNumber};
use crate::permits::{Clients, Durability, ServerFacts};
use crate::process::Overrun;
use crate::timers::{LINGER, RESTART_DELAY, SERVE_TIME_MIN, WORK_POLL};
use proto::id::Principal;
use proto::wire::{Reason, StartFailure};
use ringway_mcp::channel::Usage;
use ringway_mcp::{Message, Method};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// How a session's attachment to a process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The session's pending requests have not run, and can be sent to the next process.
    Released,
    /// Like `Released`, and the next process should start now, at another node.
    Moved,
    /// The session's pending requests may have run.
    Broken,
    /// A shared server did not start.
    NotStarted(Option<StartFailure>),
}

/// Why a process must make way, once its calls and open work have finished.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leave {
    /// A client needs a process with other settings.
    Displaced,
    /// The node drains, or the process is outdated or broken. Nobody would wait for a slow start.
    Retired,
}

#[derive(Default)]
pub(crate) struct Lifecycle {
    pub(super) first_request: Option<Instant>,
    /// The end of the start.
    pub(super) first_response: Option<Instant>,
    pub(super) last_task_end: Option<Instant>,
    leaving: Option<(Leave, Instant)>,
    /// Whether new calls wait for the next process. A running call that creates open work ends this.
    pub(super) is_closing: bool,
    /// Whether the process is stopped to start at another node.
    pub(crate) is_moving: bool,
    pub(crate) stopping_since: Option<Instant>,
    /// Whether the process is stopped during work that no running call shows. Its last changes are then not saved.
    pub(crate) is_interrupted: bool,
    /// Closing the server's input makes the process exit.
    pub(crate) is_input_closed: bool,
    /// Whether the server has closed its output.
    pub(crate) has_ended: bool,
}

impl Lifecycle {
    pub(crate) fn is_ending(&self) -> bool {
        self.stopping_since.is_some() || self.is_input_closed || self.has_ended
    }

    pub(crate) fn has_crashed(&self) -> bool {
        self.has_ended && self.stopping_since.is_none()
    }
}

impl Machine {
    /// Returns `None` if the process is stopping.
    pub(crate) fn attach(&mut self, caller: Principal) -> Option<SessionNumber> {
        if self.life.is_ending() {
            return None;
        }
        self.last_session += 1;
        self.life.is_closing &= self.life.leaving.is_some();
        self.sessions.insert(self.last_session, Session { caller, ..Session::default() });
        Some(self.last_session)
    }

    /// Handles a session that sends no more messages.
    pub(crate) fn detach(&mut self, session: SessionNumber) {
        if self.policy.scope == Scope::Session {
            return self.stop();
        }
        self.sessions.remove(&session);
        self.to_sessions.push_back((session, Output::End(Ending::Broken)));
        self.fail_questions(|question| question.session == session);
        self.cancel(|call| call.is_from(session));
        if self.policy.command.sleep_after.is_none() {
            self.last_used = self.timers.now;
        }
    }

    pub(crate) fn has_sessions(&self) -> bool {
        !self.sessions.is_empty()
    }

    pub(crate) fn leave(&mut self, why: Leave) {
        let is_newly_displaced = why == Leave::Displaced && self.life.leaving.is_none();
        if is_newly_displaced && self.gate.is_used && !self.life.is_ending() {
            tracing::warn!(
                route = self.policy.route,
                "restarting a caller's server, because a client needs another revision, capability or setting; \
                 the server's unsaved memory is lost"
            );
        }
        if self.life.leaving.is_none_or(|(earlier, _)| earlier != why && why == Leave::Retired) {
            self.life.leaving = Some((why, self.timers.now));
        }
    }

    /// Starts no more calls. The running ones get a moment to finish.
    pub(crate) fn stop(&mut self) {
        self.life.stopping_since.get_or_insert(self.timers.now);
        self.life.is_interrupted |= self.calls.iter().any(|call| call.task().is_some());
    }

    /// Returns how long the process has been idle, if it has no work and its stubs could continue without it.
    pub(crate) fn idle_time(&self, now: Instant) -> Option<Duration> {
        let is_over =
            |call: &Call| call.class == Class::Stream || call.is_cancelled() || call.owner().is_none();
        let is_idle = self.calls.iter().all(is_over) && !self.has_open_work(now);
        let ends_sessions = self.policy.command.ends_sessions && self.has_sessions();
        let stubs_continue = self.has_stubs() && !self.loses_state() && !ends_sessions;
        (is_idle && stubs_continue && self.gate.is_saved() && !self.life.is_ending())
            .then(|| now - self.last_used)
    }

    pub(crate) fn facts(&self) -> ServerFacts {
        let clients = match self.sessions.values().any(|session| session.capabilities.is_some()) {
            true => Clients::Sessions,
            false if self.has_sessions() => Clients::OnlySessionless,
            false => Clients::None,
        };
        ServerFacts {
            is_saved: self.gate.saving != Saving::Off,
            has_helpers: *self.policy.has_helpers.borrow(),
            is_renewable: self.policy.is_renewable.get(),
            usage: Usage::of(self.gate.is_used, Some(&self.policy.has_only_read)),
            clients,
            // Only a session's owner sees the session's stream.
            has_stream: clients == Clients::Sessions
                || self.calls.iter().any(|call| call.class == Class::Stream),
        }
    }

    pub(super) fn durability(&self) -> Durability {
        Durability::of(&self.policy.command, self.facts())
    }

    /// Returns whether a full disk is reason enough for a move. A server that would lose memory stays until a save fails.
    pub(crate) fn leaves_full_disk(&self) -> bool {
        self.gate.saving != super::Saving::Off
            && (self.durability().loss().is_none() || !self.gate.is_saved())
    }

    /// Returns whether a session's own process has state whose loss the session's owner must handle.
    pub(super) fn loses_state(&self) -> bool {
        self.policy.scope == Scope::Session && self.durability() == Durability::Unsaved
    }

    /// Stops the process, and leaves the sessions to the next one.
    pub(crate) fn sleep(&mut self) {
        self.stop();
        for (capability, changed) in Method::LIST_CHANGES {
            // The next process may run another command. An idle one says nothing, or its clients would wake it.
            if self.is_shared() && self.life.leaving.is_some() && self.era.offers(capability) {
                self.broadcast(&Message::signal(changed));
            }
        }
        self.end_sessions();
    }

    pub(crate) fn handle_exit(&mut self) {
        self.life.has_ended = true;
        if let Some(overrun) = self.policy.overrun.get() {
            self.report_overrun(*overrun);
        }
        if !self.calls.has_held() {
            self.end_sessions(); // without waiting for the last save
        }
    }

    /// Answers the interrupted calls. A call with an answer is not repeated, and so can't exhaust another node.
    fn report_overrun(&mut self, overrun: Overrun) {
        let text = format!("The server was stopped, because {overrun}");
        let has_started = self.life.first_response.is_some();
        let is_interrupted = |call: &Call| {
            let is_awaited = call.owner().is_some() && call.interest == Interest::Awaited;
            is_awaited
                && call.class != Class::Stream
                && (call.is_running() || (call.is_queued() && !has_started))
        };
        while let Some(call) = self.calls.take(is_interrupted) {
            self.interrupt(call, &text, overrun.reason());
        }
    }

    pub(crate) fn end_sessions(&mut self) {
        let is_planned = self.life.stopping_since.is_some();
        let has_failed_start = self.is_starting() && (!is_planned || self.is_start_overdue());
        let is_discovering = |call: &Call| call.method == Method::Discover && call.is_running();
        if has_failed_start && self.calls.iter().any(is_discovering) {
            self.policy.support.lacks_discover.store(true, Relaxed); // some servers exit or hang unless `initialize` comes first
        }
        let is_repeatable =
            |call: &Call| is_planned && call.class != Class::Work && call.method != Method::Other;
        let loses_state = self.loses_state();
        for session in std::mem::take(&mut self.sessions).into_keys() {
            // After a crash, a released session starts the next process at once. That must not become a loop.
            let is_waiting =
                self.gate.is_used && self.calls.iter().any(|call| call.is_queued() && call.is_from(session));
            let is_interrupted = |call: &Call| call.is_from(session) && !is_repeatable(call);
            if is_waiting && self.has_stubs() && !loses_state {
                // An ending applies to all of a session's calls, and the waiting ones must reach the next process.
                self.fail_interrupted(is_interrupted);
            }
            let may_have_run = self.calls.awaited().any(is_interrupted);
            let ending = match has_failed_start {
                true if self.is_shared() => Ending::NotStarted(None),
                _ if loses_state => Ending::Broken,
                _ if self.life.is_moving => Ending::Moved,
                false if (is_planned || is_waiting) && !may_have_run => Ending::Released,
                true | false => Ending::Broken,
            };
            if is_waiting && (ending == Ending::Broken || !self.has_stubs()) {
                self.fail_unsent(session);
            }
            self.to_sessions.push_back((session, Output::End(ending)));
        }
    }

    /// Answers the waiting calls that no stub takes to the next process.
    fn fail_unsent(&mut self, session: SessionNumber) {
        let text = "The request has not run, because the server ended first. Send it again";
        let is_unsent = |call: &Call| call.is_queued() && call.is_from(session) && call.class == Class::Work;
        while let Some(call) = self.calls.take(is_unsent) {
            self.respond(&call, Message::not_served(&call.client_id, text, Reason::UpstreamBroke, false));
        }
    }

    /// Answers started calls that will get no result.
    fn fail_interrupted(&mut self, is_selected: impl Fn(&Call) -> bool) {
        let text = "The server ended before it responded; the request may have run";
        let selected = self.calls.awaited().filter(|call| is_selected(call));
        for number in Vec::from_iter(selected.map(|call| call.number)) {
            if let Some(call) = self.calls.take(|call| call.number == number) {
                self.interrupt(call, text, Reason::UpstreamBroke);
            }
        }
    }

    /// Fails a call of a process that has ended. The call stays, so that the saver discards its unfinished writes.
    fn interrupt(&mut self, mut call: Call, text: &str, reason: Reason) {
        self.respond(&call, Message::not_served(&call.client_id, text, reason, !call.is_queued()));
        call.interest = Interest::Cancelled(self.timers.now);
        self.calls.push(call);
    }

    pub(super) fn advance_lifecycle(&mut self) {
        let should_close = self.should_close();
        if std::mem::replace(&mut self.life.is_closing, should_close) && !should_close {
            self.start_calls();
        }
        self.fail_blocking_questions();
        self.fail_overdue_for_other_process();

        let has_failed_start = self.is_starting() && self.is_start_overdue();
        let has_closed = should_close && self.calls.awaited().next().is_none();
        if has_failed_start || has_closed || self.check_restart() {
            self.sleep();
        }
    }

    fn should_close(&self) -> bool {
        let Lifecycle { leaving, first_request, first_response, .. } = self.life;
        if leaving.is_none() && (self.has_sessions() || self.is_lingering()) {
            return false;
        }
        if self.loses_state() && self.calls.awaited().next().is_some() {
            return false; // no next process would take the calls that wait
        }
        if (self.has_sessions() || leaving.is_none()) && self.has_open_work(self.timers.now) {
            self.timers.wake_after(WORK_POLL);
            return false;
        }

        // A slow start continues after its client has left, so that the client's next attempt can use the process.
        let hurried = leaving.filter(|(why, _)| *why == Leave::Retired || first_request.is_none());
        match first_response.or(hurried.map(|(_, since)| since)) {
            Some(since) => self.timers.has_passed(since, SERVE_TIME_MIN) && !self.needs_load(),
            None => self.timers.has_passed(self.last_used, self.policy.command.start_timeout),
        }
    }

    /// Returns whether a process without sessions waits for the next one.
    fn is_lingering(&self) -> bool {
        let command = &self.policy.command;
        // A state does not expire while its process runs.
        let linger =
            command.sleep_after.unwrap_or(LINGER).min(command.state.retention.unwrap_or(Duration::MAX));
        (self.gate.is_used || self.era.has_session()) && !self.timers.has_passed(self.last_used, linger)
    }

    /// Returns whether stopping the process would lose work that a client still wants.
    pub(super) fn has_open_work(&self, now: Instant) -> bool {
        let open = self.work.open(now);
        open.questions > 0 || (open.tasks > 0 && (!self.is_shared() || self.has_active_task(now)))
    }

    /// Returns whether the server has sent no response yet, and has got no call that may take long.
    fn is_starting(&self) -> bool {
        self.life.first_response.is_none() && !self.calls.started().any(|(call, _)| call.class == Class::Work)
    }

    pub(super) fn is_start_overdue(&self) -> bool {
        let timeout = self.policy.command.start_timeout;
        self.life.first_request.is_some_and(|since| self.timers.has_passed(since, timeout))
    }

    /// Returns whether the process must stop to end abandoned work, and logs the reason if so.
    fn check_restart(&mut self) -> bool {
        let is_overdue = |call: &&Call| {
            call.is_exclusive
                && call.held_response().is_none()
                && matches!(call.interest, Interest::Abandoned(since) if self.timers.has_passed(since, RESTART_DELAY))
        };
        let Some(call) = self.calls.iter().find(is_overdue) else { return false };
        tracing::warn!(
            route = self.policy.route,
            call = format!("{:.100}", call.subject.as_deref().unwrap_or(call.method.name())),
            is_task = call.task().is_some(),
            "restarting a shared server, because a cancelled or abandoned call may still write"
        );
        self.leave(Leave::Retired);
        true
    }
}
