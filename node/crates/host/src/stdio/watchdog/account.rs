//! Tracks how much one server's memory has grown.

use super::WatchedServer;
use super::estimate::Estimate;
use super::pressure::{Candidate, Phase};
use crate::stdio::processes::PauseGuard;
use crate::timers::DYING_TIMEOUT;
use std::sync::Arc;
use std::time::Instant;

/// A server that has gained less between two samples is not growing.
pub(super) const GAIN_MIN: u64 = 1 << 20;

pub(super) struct Account {
    pub(super) server: Arc<WatchedServer>,
    estimate: Estimate,
    /// The machine's shared memory at the last sample.
    shared: u64,
    /// What the server seems to have written to tmpfs, including files that it has closed. Reset with `baseline`.
    in_files: u64,
    /// The size that was reserved for the start.
    admitted: u64,
    /// The size above which the server counts as having grown.
    baseline: u64,
    /// When a sample last showed a gain.
    grew_at: Option<Instant>,
    /// With the server's size just after the pause began.
    pause: Option<(PauseGuard, u64)>,
    killed_at: Option<Instant>,
}

impl Account {
    pub(super) fn new(server: Arc<WatchedServer>, shared: u64) -> Self {
        let admitted = server.meter.typical().bytes;
        let estimate = Estimate::default();
        Self {
            server,
            estimate,
            shared,
            in_files: 0,
            admitted,
            baseline: admitted,
            grew_at: None,
            pause: None,
            killed_at: None,
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.estimate.total()
    }

    pub(super) fn resident_min(&self) -> u64 {
        self.estimate.resident_min()
    }

    pub(super) fn is_rough(&self) -> bool {
        self.estimate.is_rough
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    pub(super) fn sample(&mut self, shared: u64) {
        let previous = std::mem::replace(&mut self.estimate, self.server.sample());
        // A search of all descriptors is too slow for each sample of each server.
        if shared != self.shared && (self.estimate.processes != previous.processes || previous.open_files > 0)
        {
            self.estimate.open_files = self.server.find_memory_files();
        }

        let [before, after] = [&previous, &self.estimate].map(Estimate::known_writes);
        self.in_files += after.saturating_sub(before).min(shared.saturating_sub(self.shared));
        self.in_files = self.in_files.saturating_sub(self.shared.saturating_sub(shared));
        self.shared = shared;
        if self.size() >= previous.total() + GAIN_MIN {
            self.grew_at = Some(Instant::now());
        }
    }

    /// Pauses the server meanwhile, because no poll runs.
    pub(super) fn measure_exactly(&mut self) {
        if self.is_rough() {
            let _paused = self.server.processes.pause_without_waiting();
            self.estimate.size = self.server.correct_estimate();
            self.estimate.is_rough = false;
        }
    }

    pub(super) fn exceeded_route_limit(&mut self) -> Option<u64> {
        let max = self.server.memory_max().filter(|max| self.size() > *max)?;
        if self.resident_min() <= max {
            self.measure_exactly();
        }
        (self.size() > max).then_some(max)
    }

    /// Returns how much the server may gain before its route's limit needs another check.
    pub(super) fn route_room(&self) -> Option<u64> {
        self.server.memory_max().map(|max| max.saturating_sub(self.size()).max(max / 16))
    }

    pub(super) fn pause(&mut self) {
        let server = &self.server;
        self.pause.get_or_insert_with(|| (server.processes.pause_without_waiting(), server.sample().total()));
    }

    pub(super) fn resume(&mut self) {
        self.pause = None;
    }

    /// Ends a sweep: reports the size, and forgets the growth so far if the node has plenty of room.
    pub(super) fn settle(&mut self, has_plenty: bool) {
        let size = self.size();
        let accepted = if self.server.is_starting() { size.max(self.admitted) } else { size };
        if has_plenty {
            (self.baseline, self.in_files) = (accepted, 0);
        } else {
            self.baseline = self.baseline.min(accepted);
        }

        if self.server.overrun.get().is_some() {
            self.killed_at.get_or_insert_with(Instant::now);
        }
        self.server.update_meter();
    }

    pub(super) fn candidate(&self) -> Candidate {
        if self.killed_at.is_some_and(|time| time.elapsed() > DYING_TIMEOUT) {
            return Candidate {
                size: 0,
                growth: 0,
                grew_at: None,
                is_starting: false,
                phase: Phase::Running,
            };
        }
        let size = self.size();
        let phase = match &self.pause {
            _ if self.server.overrun.get().is_some() => Phase::Dying,
            Some((_, paused_size)) => Phase::Paused { gained: size.saturating_sub(*paused_size) },
            None => Phase::Running,
        };
        let growth = size.saturating_sub(self.baseline).max(self.in_files);
        Candidate { size, growth, grew_at: self.grew_at, is_starting: self.server.is_starting(), phase }
    }
}
