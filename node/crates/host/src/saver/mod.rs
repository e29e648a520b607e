//! Saves a server's state, and releases the results that waited for it.

mod rewrites;
mod sharing;
mod space;
#[cfg(test)]
mod tests;
mod text;

pub(crate) use sharing::{AllProcesses, Sharing};

use crate::actor::Actor;
use crate::machine::{Machine, Saving};
use crate::process::ChildControl;
use crate::timers::{FOLDER_POLL, SILENCE_WAIT, STATE_POLL_MAX, STOP_TIMEOUT, TEXT_POLL};
use proto::wire::{StateId, StateLabel};
use rewrites::ScanOutcome;
use ringway_config::ChildCommand;
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::{Checkout, OpenMode, Result, StateError, States};
use space::{MeasureSpace, SpaceMonitor, holds_failed_call};
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use text::TextState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// A process whose state may have to be saved.
pub(crate) struct SavedProcess {
    pub(crate) actor: Arc<Actor>,
    pub(crate) control: ChildControl,
    /// The route's current settings, which a reload may change.
    pub(crate) configured: watch::Receiver<Arc<ChildCommand>>,
    pub(crate) measure: MeasureSpace,
}

impl SavedProcess {
    /// Returns the saver for [`Actor::spawn`]. `opening` yields the server's own state, once it has one.
    pub(crate) fn save(
        self,
        home: Option<Arc<Sharing>>,
        opening: BoxFuture<'static, Option<Checkout>>,
    ) -> BoxFuture<'static, ()> {
        boxed(async move {
            if let Some(home) = home {
                boxed(self.run(home, Some(opening))).await;
            } else if let Some(checkout) = opening.await {
                boxed(self.run(Sharing::new(checkout), None)).await;
            }
        })
    }

    /// Saves the state of `sharing`. With `text_opening`, that is a home, and the server's text has a state of its own.
    async fn run(self, sharing: Arc<Sharing>, text_opening: Option<BoxFuture<'static, Option<Checkout>>>) {
        let Self { ref actor, control, configured, measure } = self;
        let checkout = &sharing.checkout;
        let _membership = sharing.join(actor, &control.processes);

        let text = &TextState::new(actor, configured, checkout);
        let text_checkout = &OnceLock::new();
        let load_text = async {
            let Some(opening) = text_opening else {
                return text.load_on_demand(checkout.text().as_deref()).await;
            };
            let Some(own) = opening.await else { return };
            let own = text_checkout.get_or_init(|| own);
            actor.update(|machine| {
                machine.gate.is_loss_unreported |= own.is_incomplete;
                machine.gate.is_replacement_unreported |= own.is_replaced;
            });
            let inherited = own.text();
            let stop_on_eviction = async {
                own.evicted().await;
                actor.update(Machine::stop);
            };
            tokio::join!(text.load_on_demand(inherited.as_deref()), stop_on_eviction);
        };

        let space =
            &SpaceMonitor { actor, folder: checkout.path().map(|path| Path::new(path).into()), measure };
        let stop_on_eviction = async {
            tokio::select! {
                biased;
                () = checkout.evicted() => {}
                () = wait_for_move(actor, checkout.should_move()) => {}
            }
            actor.update(Machine::stop);
            std::future::pending::<()>().await;
        };
        let next_poll = Instant::now() + FOLDER_POLL;
        let saver = Saver {
            actor,
            text,
            space,
            sharing: &sharing,
            checkout,
            text_checkout,
            control,
            next_poll,
            next_text_poll: next_poll,
            failing_since: None,
        };
        tokio::select! {
            biased;
            _ = async { tokio::join!(stop_on_eviction, load_text, space.run()) } => {}
            () = Box::pin(saver.run()) => {}
        }
    }

    /// Creates a state for the server only if saving is turned on.
    pub(crate) fn open_on_demand(
        &self,
        states: Arc<States>,
        id: StateId,
        label: StateLabel,
    ) -> BoxFuture<'static, Option<Checkout>> {
        let actor = self.actor.clone();
        boxed(async move {
            let is_off = |machine: &Machine| machine.gate.saving == Saving::Off;
            actor.wait_until(|machine| !is_off(machine) || machine.life.is_ending()).await;
            if actor.read(is_off) {
                return None;
            }
            let id = actor.read(|machine| machine.gate.offer_id).unwrap_or(id);
            let opening =
                async { Checkout::new(&states, states.open(id, OpenMode::New(&label)).await?).await };
            let opened = boxed(opening).await;
            if let Err(error) = &opened {
                tracing::warn!(%error, "can't open the state of a server");
                actor.update(Machine::sleep);
            }
            opened.ok()
        })
    }
}

/// Resolves when a call needs a state that should leave a hanging disk. Until then, the disk may return.
async fn wait_for_move(actor: &Actor, mut should_move: watch::Receiver<bool>) {
    while should_move.wait_for(|should_move| *should_move).await.is_ok() {
        actor.update(|machine| machine.gate.is_diverting = true);
        tokio::select! {
            biased;
            _ = should_move.wait_for(|should_move| !should_move) => {}
            () = actor.wait_until(Machine::needs_disk) => return,
        }
        actor.update(|machine| machine.gate.is_diverting = false);
    }
}

/// Resolves [`STOP_TIMEOUT`] after the server was requested to stop.
async fn wait_stop_timeout(actor: &Actor) {
    actor.wait_until(|machine| machine.life.stopping_since.is_some()).await;
    let since = actor.read(|machine| machine.life.stopping_since);
    sleep_until(since.unwrap_or_else(Instant::now) + STOP_TIMEOUT).await;
}

struct Saver<'a> {
    actor: &'a Actor,
    text: &'a TextState<'a>,
    space: &'a SpaceMonitor<'a>,
    sharing: &'a Sharing,
    /// That of `sharing`.
    checkout: &'a Checkout,
    /// Set if the server's text does not belong in `checkout`.
    text_checkout: &'a OnceLock<Checkout>,
    control: ChildControl,
    next_poll: Instant,
    next_text_poll: Instant,
    /// When saves started to fail.
    failing_since: Option<Instant>,
}

impl Saver<'_> {
    /// Runs until the server's processes have exited and the final save is done.
    pub(super) async fn run(mut self) {
        let is_intact = self.serve().await.is_continue();
        if !is_intact {
            self.sharing.discard(self.actor);
            self.control.processes.kill();
        }

        self.actor.update(|machine| {
            machine.life.is_input_closed = true;
            machine.gate.may_lag_until = None;
            if !is_intact || !machine.calls.has_held() {
                machine.end_sessions();
            }
        });
        self.control.ended.cancelled().await;
        if is_intact {
            self.actor.wait_until(|machine| machine.life.has_ended).await;
            self.save_after_exit().await;
        }
    }

    /// Saves and releases results until the server stops. Returns `Break` if its changes must be discarded.
    async fn serve(&mut self) -> ControlFlow<()> {
        let actor = self.actor;
        loop {
            let is_done =
                |machine: &Machine| machine.life.stopping_since.is_some() && !machine.calls.is_writing();
            let has_work = |machine: &Machine| {
                machine.life.has_ended
                    || is_done(machine)
                    || machine.calls.has_held()
                    || machine.needs_ownership_check()
            };
            let is_last = tokio::select! {
                biased;
                () = wait_stop_timeout(actor) => true,
                _ = timeout_at(self.next_poll, actor.wait_until(has_work)) => actor.read(is_done),
            };
            if actor.read(|machine| machine.life.has_ended) {
                return ControlFlow::Continue(());
            }

            if actor.read(Machine::needs_ownership_check) {
                Box::pin(self.check_ownership()).await?;
                continue;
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

    /// Lets the waiting calls start, unless they must go to the state's new owner. If that stays unknown, the calls run,
    /// and their save decides.
    async fn check_ownership(&mut self) -> ControlFlow<()> {
        let changes = self.actor.read(|machine| machine.gate.lease_changes);
        let checked = self.checkout.check_ownership().await;
        if let Err(error @ StateError::Fenced) = checked {
            self.actor.update(Machine::stop);
            return self.handle_failure(&error, Instant::now()).await;
        }
        self.actor.update(|machine| machine.gate.checked_lease_changes = changes);
        ControlFlow::Continue(())
    }

    async fn schedule_poll_and_maintain(&mut self, last_save: Duration) {
        let policy = self.checkout.policy();
        let pause_max = if self.failing_since.is_some() { FOLDER_POLL } else { STATE_POLL_MAX };
        let pause = (last_save * 10).clamp(FOLDER_POLL, pause_max);

        self.actor.update(|machine| {
            machine.gate.is_serial = policy.is_serial;
            self.next_poll = Instant::now()
                + if machine.gate.may_lag_until.is_some() { pause.min(policy.lag / 2) } else { pause };
        });
        if self.failing_since.is_none() {
            let turn = self.sharing.turn.lock().await;
            self.checkout.watch_files().await;
            drop(turn);
            self.maintain(false).await;
        }
    }

    fn checkouts(&self) -> impl Iterator<Item = &Checkout> {
        [self.checkout].into_iter().chain(self.text_checkout.get())
    }

    async fn maintain(&self, has_server_ended: bool) {
        for checkout in Vec::from_iter(self.checkouts()) {
            let _ = checkout.maintain(has_server_ended).await; // the next save reports any failure
        }
    }

    async fn save_and_release(&mut self, is_last: bool) -> ControlFlow<()> {
        let actor = self.actor;
        let began = Instant::now();
        let lagging_since = actor.update(|machine| machine.gate.lagging_since.take());
        if self.checkout.volume.take_lost_changes_flag() {
            self.sharing.report_loss();
        }
        let mut covered = actor.read(|machine| machine.calls.held().count());
        let has_results = covered > 0 || lagging_since.is_some();
        self.checkout
            .set_unsaved_since(self.failing_since.or(lagging_since).or(has_results.then_some(began)));
        let saved = self.save_despite_silence(&mut covered, has_results, is_last).await;

        let failure_text = match saved {
            Ok(()) => {
                self.failing_since = None;
                None
            }
            Err(error) => {
                actor.update(|machine| {
                    machine.gate.may_lag_until = None;
                    machine.gate.lagging_since = lagging_since.or(machine.gate.lagging_since);
                });
                self.handle_failure(&error, lagging_since.unwrap_or(began)).await?;
                Some(format!("The call has run, but its changes are not saved and may be lost: {error}."))
            }
        };

        self.checkout.set_unsaved_since(self.failing_since);
        actor.update(|machine| machine.release(covered, failure_text.as_deref()));
        ControlFlow::Continue(())
    }

    /// Like [`Self::save`], but held results wait for silent peers and disks.
    async fn save_despite_silence(
        &mut self,
        covered: &mut usize,
        has_results: bool,
        is_last: bool,
    ) -> Result<()> {
        let deadline = Instant::now() + SILENCE_WAIT;
        let mut saved = self.save(covered, has_results, is_last).await;
        loop {
            self.actor.update(|machine| machine.gate.is_paused = false);
            let may_wait =
                saved.as_ref().is_err_and(|error| error.is_silence() && !self.must_stop_after(error));
            if !may_wait || *covered == 0 || Instant::now() >= deadline || self.checkout.is_node_stopping() {
                return saved;
            }

            sleep(FOLDER_POLL).await;
            // Later results share a success, but have not waited long enough to share a failure.
            let mut held = self.actor.read(|machine| machine.calls.held().count());
            saved = self.save(&mut held, true, is_last).await;
            if saved.is_ok() {
                *covered = held;
            }
        }
    }

    /// A server that is stopping anyway does not wait for its disk, so that its state can move.
    fn must_stop_after(&self, error: &StateError) -> bool {
        self.checkout.must_stop_after(error)
            || (matches!(error, StateError::DiskDown) && self.actor.read(|machine| machine.life.is_ending()))
    }

    /// Saves the state, and sets `covered` to the number of held results whose changes it includes.
    async fn save(&mut self, covered: &mut usize, has_results: bool, is_last: bool) -> Result<()> {
        let actor = self.actor;
        let began = Instant::now();
        let mut text = self.request_text(has_results, is_last).await?;
        if let Some(own) = self.text_checkout.get() {
            self.save_own_text(own, text.take()).await?;
        }

        let _turn = self.sharing.turn.lock().await;
        if self.sharing.is_discarded() {
            return Err(
                io::Error::other("another session's failure has undone the home's latest changes").into()
            );
        }
        let lag = self.checkout.policy().lag;
        let is_folder_due = self.checkout.may_have_changed().await;
        let mut save = self.checkout.begin_save().await;
        if is_folder_due {
            let is_optional = !has_results && self.failing_since.is_none();
            let (outcome, held) =
                rewrites::scan(actor, self.space, &mut save, self.sharing, is_optional).await?;
            match outcome {
                ScanOutcome::Skipped => return Ok(()),
                ScanOutcome::MayBeTorn => self.sharing.mark_torn(),
                ScanOutcome::Consistent => {}
            }
            if !self.text.is_in_use() {
                *covered = held;
            }
            if actor.read(|machine| machine.life.has_ended && machine.calls.is_writing()) {
                return Err(io::Error::other("the server has exited during another call").into());
            }
        }

        // Unsaved results may be forwarded only while the saved version is marked incomplete.
        let may_lag = !lag.is_zero() && has_results && !is_last && save.has_changed(text.as_ref());
        actor.update(|machine| {
            machine.gate.is_paused = false;
            machine.gate.may_lag_until.take_if(|_| !may_lag);
        });
        let is_lagging =
            |machine: &Machine| machine.gate.lagging_since.is_some() || machine.gate.may_lag_until.is_some();
        let untold = self.sharing.untold_after(actor);
        let is_incomplete =
            may_lag || self.sharing.any(is_lagging) || untold.loss || self.sharing.may_be_torn();

        if !untold.replacement {
            save.mark_replacement_reported(actor.read(|machine| machine.gate.replacement_notices.clone()));
        }
        save.commit(text, is_incomplete).await?;
        if may_lag {
            actor.update(|machine| machine.gate.may_lag_until = began.checked_add(lag));
            self.next_poll = self.next_poll.min(began + STATE_POLL_MAX.min(lag / 2));
        }
        Ok(())
    }

    async fn save_own_text(&self, own: &Checkout, text: Option<Arc<str>>) -> Result<()> {
        let (is_incomplete, is_replaced) = self
            .actor
            .read(|machine| (machine.gate.is_loss_unreported, machine.gate.is_replacement_unreported));
        let mut save = own.begin_save().await;
        if !is_replaced {
            save.mark_replacement_reported(None);
        }
        save.commit(text, is_incomplete).await
    }

    async fn request_text(&mut self, has_results: bool, is_last: bool) -> Result<Option<Arc<str>>> {
        let began = Instant::now();
        let is_idle = self.actor.read(|machine| !machine.calls.is_writing() && !machine.life.has_ended);
        let is_due = is_last || self.failing_since.is_some() || self.next_text_poll <= began;
        if !(self.text.is_in_use() && (has_results || (is_idle && is_due))) {
            return Ok(None);
        }
        let text = self.text.save().await.map_err(io::Error::other)?;
        self.next_text_poll = Instant::now() + (began.elapsed() * 10).clamp(TEXT_POLL, STATE_POLL_MAX);
        Ok(Some(text))
    }

    /// Handles a failed save. Returns `Break` if the server must be rolled back to its saved state.
    async fn handle_failure(&mut self, error: &StateError, unsaved_since: Instant) -> ControlFlow<()> {
        if self.must_stop_after(error) {
            tracing::warn!(route = self.checkout.route, state = %self.checkout.volume.id, %error, "stopping a server whose state this node can no longer save");
            self.checkouts().for_each(|checkout| checkout.volume.retire());
            return ControlFlow::Break(());
        }

        let actor = self.actor;
        let (has_calls, is_lagging) = actor.read(|machine| {
            (machine.calls.has_held() || machine.calls.is_writing(), machine.gate.lagging_since.is_some())
        });

        // On a full disk the server's own write may have failed halfway.
        let may_be_torn = (has_calls && !is_lagging) || holds_failed_call(actor);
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

        actor.update(|machine| machine.gate.is_paused = true);
        // A folder that has vanished shows no unsaved change, and a failed disk looks the same.
        let undoes_idle_change = !has_calls && !matches!(error, StateError::FolderGone);
        if is_lagging || undoes_idle_change {
            let _ = self.checkout.begin_save().await.commit(None, true).await; // no failed call reports this loss
        }

        let cause = format!("a change was undone, because {error}");
        crate::rollbacks::record(&self.checkout.route, self.control.caller.get().copied(), cause);
        let failure_text = format!(
            "The call failed, because the server's state can't be saved: {error}. The server is back at its last saved state."
        );
        actor.update(|machine| machine.roll_back(&failure_text));
        ControlFlow::Break(())
    }

    /// Saves the folder after the server's exit, unless it died during a call and may have left files half written.
    async fn save_after_exit(&mut self) {
        let actor = self.actor;
        let is_lagging = || actor.read(|machine| machine.gate.lagging_since.is_some());
        if actor.read(|machine| !machine.calls.is_writing() && !machine.life.is_interrupted) {
            while self.save_and_release(true).await.is_continue() && is_lagging() && !self.text.is_in_use() {
                if self.checkout.is_node_stopping() {
                    break;
                }
                actor.update(Machine::end_sessions);
                sleep(FOLDER_POLL).await;
            }
        }

        actor.update(Machine::end_sessions);
        if self.failing_since.is_none() {
            self.maintain(true).await;
        } else if self.checkout.is_node_leaving() && !self.sharing.is_discarded() {
            self.checkout.preserve_unsaved_folder().await;
        }
    }
}
