//! Saves a server's state, and releases the results that waited for it.

use super::rewrites::{self, ScanOutcome};
use super::space::{SpaceMonitor, holds_failed_call, is_failure};
use super::state::{Gate, GateState};
use super::text::TextState;
use crate::process::ChildControl;
use ringway_state::{Checkout, Result, StateError};
use std::io;
use std::mem::take;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How often the folder is checked for changes outside calls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the server's state text is requested outside calls.
const TEXT_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Upper bound for the poll interval, which grows for large states so that polling takes about a tenth of the time.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(8);

pub(super) struct Saver<'a> {
    gate: &'a Gate,
    text: &'a TextState<'a>,
    space: &'a SpaceMonitor<'a>,
    checkout: Checkout,
    control: ChildControl,
    next_poll: Instant,
    next_text_poll: Instant,
    /// When saves started to fail.
    failing_since: Option<Instant>,
    /// When a version was last saved while a running call may have been rewriting its files.
    torn_at: Option<Instant>,
}

impl<'a> Saver<'a> {
    pub(super) fn new(
        gate: &'a Gate,
        text: &'a TextState<'a>,
        space: &'a SpaceMonitor<'a>,
        checkout: Checkout,
        control: ChildControl,
    ) -> Self {
        if checkout.is_incomplete {
            checkout.count_outcome("lost");
            tracing::warn!(route = checkout.route, state = %checkout.volume.id, "acknowledged changes of a state may be lost");
        }

        let next_poll = Instant::now() + POLL_INTERVAL;
        Self {
            gate,
            text,
            space,
            checkout,
            control,
            next_poll,
            next_text_poll: next_poll,
            failing_since: None,
            torn_at: None,
        }
    }

    /// Runs until the server's processes have exited and the final save is done.
    pub(super) async fn run(mut self) {
        let is_intact = self.serve().await.is_continue();
        if !is_intact {
            self.control.processes.kill();
        }

        self.gate.update(|state| {
            state.to_server = None;
            state.may_lag_until = None;
            state.to_client.take_if(|_| !is_intact || state.held.is_empty());
        });
        self.control.ended.cancelled().await;
        if is_intact {
            self.gate.wait_until(|state| state.has_ended).await;
            self.save_after_exit().await;
        }
    }

    /// Saves and releases results until the server stops. Returns `Break` if its changes must be discarded.
    async fn serve(&mut self) -> ControlFlow<()> {
        let gate = self.gate;
        loop {
            let is_done = |state: &GateState| state.stopping_since.is_some() && state.running.is_empty();
            let has_work = |state: &GateState| state.has_ended || is_done(state) || !state.held.is_empty();
            let is_last = tokio::select! {
                biased;
                () = gate.wait_stop_timeout() => true,
                _ = timeout_at(self.next_poll, gate.wait_until(has_work)) => gate.read(is_done),
            };
            if gate.read(|state| state.has_ended) {
                return ControlFlow::Continue(());
            }

            let began = Instant::now();
            self.save_and_release(is_last).await?;
            if is_last {
                return ControlFlow::Continue(());
            }

            if self.next_poll <= began {
                self.schedule_poll_and_maintain(began.elapsed()).await;
            }
        }
    }

    async fn schedule_poll_and_maintain(&mut self, last_save: Duration) {
        let policy = self.checkout.policy();
        let pause = if self.failing_since.is_some() {
            POLL_INTERVAL
        } else {
            (last_save * 10).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)
        };

        self.gate.update(|state| {
            state.is_serial = policy.is_serial;
            state.running.retain(|_, call| !call.is_cancelled || call.since.elapsed() < POLL_INTERVAL);
            self.next_poll = Instant::now()
                + if state.may_lag_until.is_some() { pause.min(policy.lag / 2) } else { pause };
        });
        if self.failing_since.is_none() {
            self.checkout.watch_files().await;
            let _ = self.checkout.maintain(false).await; // the next save reports any failure
        }
    }

    async fn save_and_release(&mut self, is_last: bool) -> ControlFlow<()> {
        let gate = self.gate;
        let began = Instant::now();
        let lagging_since = gate.update(|state| state.lagging_since.take());
        gate.update(|state| state.is_loss_unreported |= self.checkout.volume.take_lost_changes_flag());
        let mut covered = gate.read(|state| state.held.len());
        let has_results = covered > 0 || lagging_since.is_some();
        self.checkout
            .set_unsaved_since(self.failing_since.or(lagging_since).or(has_results.then_some(began)));
        let saved = self.save(&mut covered, has_results, is_last).await;
        gate.update(|state| state.is_paused = false);

        let failure_text = match saved {
            Ok(()) => {
                self.failing_since = None;
                None
            }
            Err(error) => {
                gate.update(|state| {
                    state.may_lag_until = None;
                    state.lagging_since = lagging_since.or(state.lagging_since);
                });
                self.handle_failure(&error, lagging_since.unwrap_or(began)).await?;
                Some(format!("The call has run, but its changes are not saved and may be lost: {error}."))
            }
        };

        self.checkout.set_unsaved_since(self.failing_since);
        for (call, response) in gate.read(|state| state.held[..covered].to_vec()) {
            match &failure_text {
                None => gate.send_to_client(response).await,
                Some(failure_text) => gate.fail(call, failure_text, Some(&response)).await,
            }
        }
        gate.update(|state| drop(state.held.drain(..covered)));
        ControlFlow::Continue(())
    }

    /// Saves the state, and sets `covered` to the number of held results whose changes it includes.
    async fn save(&mut self, covered: &mut usize, has_results: bool, is_last: bool) -> Result<()> {
        let gate = self.gate;
        let began = Instant::now();
        let text = self.request_text(has_results, is_last).await?;
        let lag = self.checkout.policy().lag;
        let is_folder_due = self.checkout.may_have_changed().await;
        let mut save = self.checkout.begin_save().await;
        if is_folder_due {
            let is_optional = !has_results && self.failing_since.is_none();
            let (outcome, held) =
                rewrites::scan(gate, self.space, &mut save, &self.control.processes, is_optional).await?;
            match outcome {
                ScanOutcome::Skipped => return Ok(()),
                ScanOutcome::MayBeTorn => self.torn_at = Some(Instant::now()),
                ScanOutcome::Consistent => {}
            }
            if !self.text.is_in_use() {
                *covered = held;
            }
            if gate.read(|state| state.has_ended && !state.running.is_empty()) {
                return Err(io::Error::other("the server has exited during another call").into());
            }
        }

        // Unsaved results may be forwarded only while the saved version is marked incomplete.
        let may_lag = !lag.is_zero() && has_results && !is_last && save.has_changed(text.as_ref());
        let is_incomplete = gate.update(|state| {
            state.is_paused = false;
            state.may_lag_until.take_if(|_| !may_lag);
            self.torn_at.take_if(|torn_at| state.running.values().all(|call| call.since > *torn_at));
            may_lag || state.is_loss_unreported || state.lagging_since.is_some() || self.torn_at.is_some()
        });

        if !gate.read(|state| state.is_replacement_unreported) {
            save.mark_replacement_reported();
        }
        save.commit(text, is_incomplete).await?;
        if may_lag {
            gate.update(|state| state.may_lag_until = began.checked_add(lag));
            self.next_poll = self.next_poll.min(began + POLL_INTERVAL_MAX.min(lag / 2));
        }
        Ok(())
    }

    async fn request_text(&mut self, has_results: bool, is_last: bool) -> Result<Option<Arc<str>>> {
        let began = Instant::now();
        let is_idle = self.gate.read(|state| state.running.is_empty() && !state.has_ended);
        let is_due = is_last || self.failing_since.is_some() || self.next_text_poll <= began;
        if !(self.text.is_in_use() && (has_results || (is_idle && is_due))) {
            return Ok(None);
        }
        let text = self.text.save().await.map_err(io::Error::other)?;
        self.next_text_poll =
            Instant::now() + (began.elapsed() * 10).clamp(TEXT_POLL_INTERVAL, POLL_INTERVAL_MAX);
        Ok(Some(text))
    }

    /// Handles a failed save. Returns `Break` if the server must be rolled back to its saved state.
    async fn handle_failure(&mut self, error: &StateError, unsaved_since: Instant) -> ControlFlow<()> {
        if matches!(error, StateError::Fenced | StateError::DiskDown) {
            self.checkout.volume.retire();
            return ControlFlow::Break(());
        }

        let gate = self.gate;
        let (has_calls, is_lagging) =
            gate.read(|state| (state.held.len() + state.running.len() > 0, state.lagging_since.is_some()));

        // On a full disk the server's own write may have failed halfway.
        let may_be_torn = (has_calls && !is_lagging) || holds_failed_call(gate);
        let is_undone =
            matches!(error, StateError::TooLarge(_) | StateError::NodeFull | StateError::FolderGone)
                || (error.is_disk_full() && may_be_torn);
        if is_undone || self.failing_since.is_none() {
            self.checkout.count_outcome("refused");
            tracing::warn!(route = self.checkout.route, state = %self.checkout.volume.id, %error, is_undone, "can't save a state");
        }

        self.failing_since.get_or_insert(unsaved_since);
        if !is_undone {
            return ControlFlow::Continue(());
        }

        gate.update(|state| state.is_paused = true);
        if is_lagging || !has_calls {
            let _ = self.checkout.begin_save().await.commit(None, true).await; // no failed call reports this loss
        }

        let failure_text = format!(
            "The call failed, because the server's state can't be saved: {error}. The server is back at its last saved state."
        );
        let (held, running, queued) =
            gate.update(|state| (take(&mut state.held), take(&mut state.running), take(&mut state.queued)));

        for (call, response) in held {
            gate.fail(call, &failure_text, Some(&response[..]).filter(|response| is_failure(response))).await;
        }
        for call in queued.into_iter().map(|(call, _)| call).chain(running.into_values()) {
            gate.fail(call, &failure_text, None).await;
        }
        ControlFlow::Break(())
    }

    /// Saves the folder after the server's exit, unless it died during a call and may have left files half written.
    async fn save_after_exit(&mut self) {
        let gate = self.gate;
        let is_lagging = || gate.read(|state| state.lagging_since.is_some());
        if gate.read(|state| state.running.is_empty() && !state.interrupted.is_cancelled()) {
            while self.save_and_release(true).await.is_continue() && is_lagging() && !self.text.is_in_use() {
                if self.checkout.is_node_stopping() {
                    break;
                }
                gate.update(|state| state.to_client = None);
                sleep(POLL_INTERVAL).await;
            }
        }

        gate.update(|state| state.to_client = None);
        if self.failing_since.is_none() {
            let _ = self.checkout.maintain(true).await;
        } else if self.checkout.is_node_leaving() {
            self.checkout.preserve_unsaved_folder().await;
        }
    }
}
