//! The schedule of a drain, and the signal that tells connections and streams to end in time.

use crate::timers::{DRAINING_PORT_MAX, END_STREAM_EVERY, GOSSIP_TIME, QUIET_PERIOD, STREAMS_OPEN_MAX};
use ringway_runtime::MutexExt;
use ringway_runtime::cores::PerCore;
use serde::Serialize;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// 2^32 divided by the golden ratio. Any number of its multiples, modulo 2^32, fill that range evenly (Weyl, 1916).
const GOLDEN: u32 = 2_654_435_769;

/// The deadlines of a drain's phases. A short timeout shortens them, but a long one only moves `abort_at`.
#[derive(Clone, Copy, Debug)]
pub struct DrainSchedule {
    pub began: Instant,
    /// When the other nodes know of the drain.
    pub announced_at: Instant,
    /// When the client port closes, even if clients still send requests.
    close_port_at: Instant,
    /// When the last endless stream is ended.
    end_streams_at: Instant,
    /// The drain's deadline, at which requests still in flight are aborted.
    pub abort_at: Instant,
    /// Time for each step that follows the work: the abort, the last states, the verdict on this node, requests still
    /// on their way to it, gossip about its end, and closing connections.
    pub step: Duration,
}

impl DrainSchedule {
    pub fn new(began: Instant, time: Duration) -> Self {
        Self {
            began,
            announced_at: began + GOSSIP_TIME.min(time / 8),
            close_port_at: began + DRAINING_PORT_MAX.min(time / 3),
            end_streams_at: began + STREAMS_OPEN_MAX.min(time / 2),
            abort_at: began + time,
            step: GOSSIP_TIME.min(time / 15),
        }
    }

    /// Returns the period, starting now, over which to end this many streams.
    pub fn stream_closing_period(&self, streams: u32) -> Duration {
        (END_STREAM_EVERY * streams).min(self.end_streams_at.saturating_duration_since(Instant::now()))
    }
}

/// What a drain still waits for.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct DrainBacklog {
    /// The sessions that have not moved yet.
    pub sessions: usize,
    /// The remaining sessions that have work in progress.
    pub busy_sessions: usize,
    /// The requests and streams of clients that are connected to this node.
    pub client_requests: usize,
    /// The requests and streams that other nodes have forwarded.
    pub forwarded_requests: usize,
    /// The tasks of local servers that are running, or whose result has not been fetched.
    pub tasks: usize,
    /// The request states and elicitations of local servers that await an answer.
    pub questions: usize,
    /// The time until the deadline, when the remaining work is cut off.
    pub seconds_left: u64,
}

/// What a finished drain has left behind.
#[derive(Clone, Copy, Debug)]
pub struct DrainOutcome {
    /// The number of sessions that can't continue.
    pub lost: usize,
    /// The number of durable states whose latest version no remaining node has confirmed.
    pub kept: usize,
    /// The node has no cluster secret and knows no other node, so its states are meant to stay on its disk.
    pub is_standalone: bool,
    /// Whether the deadline has cut off work in progress.
    pub has_cut_work: bool,
}

/// Tells listeners and streams about a drain. A stranded node also uses it to end its streams.
#[derive(Debug, Default)]
pub struct DrainSignal {
    /// The current `drain_timeout` setting.
    timeout: Mutex<Duration>,
    begun: AtomicBool,
    backlog: Mutex<Option<DrainBacklog>>,
    /// Arrival time of the latest request since the drain began.
    last_request: Mutex<Option<Instant>>,
    streams_end: watch::Sender<Option<StreamClosingPeriod>>,
    turns: AtomicU32,
    outcome: watch::Sender<Option<DrainOutcome>>,
    /// One per core, because every request waits on it.
    aborted: PerCore<AbortSignal>,
}

#[derive(Debug, Default)]
struct AbortSignal {
    is_set: AtomicBool,
    notify: Notify,
}

/// The period over which streams are ended one by one.
#[derive(Clone, Copy, Debug)]
struct StreamClosingPeriod {
    from: Instant,
    over: Duration,
}

/// A stream's position in the order of ending, fixed when it is opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamTurn(u32);

impl DrainSignal {
    pub fn timeout(&self) -> Duration {
        *self.timeout.locked()
    }

    pub fn set_timeout(&self, timeout: Duration) {
        *self.timeout.locked() = timeout;
    }

    pub fn backlog(&self) -> Option<DrainBacklog> {
        *self.backlog.locked()
    }

    pub fn set_backlog(&self, backlog: Option<DrainBacklog>) {
        *self.backlog.locked() = backlog;
    }

    pub fn begin(&self) {
        self.begun.store(true, Ordering::Release);
    }

    pub fn end(&self, outcome: DrainOutcome) {
        self.outcome.send_replace(Some(outcome));
    }

    /// Waits until the drain has ended.
    pub async fn wait_outcome(&self) -> DrainOutcome {
        let mut outcome = self.outcome.subscribe();
        let ended = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| *outcome);
        ended.expect("`self` holds the sender")
    }

    /// Ends the long-lived streams within this period. The client port must be closed, or their clients would return.
    pub fn end_streams(&self, over: Duration) {
        self.streams_end.send_replace(Some(StreamClosingPeriod { from: Instant::now(), over }));
    }

    /// Lets new streams stay open again after [`end_streams`](Self::end_streams).
    pub(crate) fn keep_streams(&self) {
        self.streams_end.send_replace(None);
    }

    /// Aborts all requests still in flight.
    pub fn abort_requests(&self) {
        for signal in self.aborted.iter() {
            signal.is_set.store(true, Ordering::Release);
            signal.notify.notify_waiters();
        }
    }

    pub(crate) fn has_aborted(&self) -> bool {
        self.aborted.local().is_set.load(Ordering::Acquire)
    }

    pub fn has_begun(&self) -> bool {
        self.begun.load(Ordering::Acquire)
    }

    /// Records the arrival of a client request.
    pub(crate) fn record_request(&self) {
        if self.has_begun() {
            *self.last_request.locked() = Some(Instant::now());
        }
    }

    /// Waits until clients have stopped sending requests, or the port must close.
    pub async fn wait_quiet(&self, schedule: &DrainSchedule) {
        loop {
            let last_request = *self.last_request.locked();
            let until = schedule.close_port_at.min(last_request.unwrap_or(schedule.began) + QUIET_PERIOD);
            if Instant::now() >= until {
                return;
            }
            tokio::time::sleep_until(until).await;
        }
    }

    /// Assigns the turn of a new long-lived stream.
    pub(crate) fn next_turn(&self) -> StreamTurn {
        StreamTurn(self.turns.fetch_add(1, Ordering::Relaxed).wrapping_mul(GOLDEN))
    }

    /// Waits until the stream with this turn must end.
    pub(crate) async fn wait_turn(&self, turn: StreamTurn) {
        let mut streams_end = self.streams_end.subscribe();
        let spread = streams_end.wait_for(Option::is_some).await.ok().and_then(|spread| *spread);
        let Some(StreamClosingPeriod { from, over }) = spread else { return };
        let part = over.mul_f64(f64::from(turn.0) / f64::from(u32::MAX));
        tokio::time::sleep_until(from + part).await;
    }

    /// Waits until requests in flight must be aborted.
    pub(crate) async fn aborted(&self) {
        let signal = self.aborted.local();
        let notify = signal.notify.notified(); // registers before the check
        if !signal.is_set.load(Ordering::Acquire) {
            notify.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_fits_any_drain_timeout() {
        let began = Instant::now();
        for ms in [0, 1, 10, 500, 1_000, 2_000, 10_000, 30_000, 60_000, 86_400_000] {
            let time = Duration::from_millis(ms);
            let schedule = DrainSchedule::new(began, time);
            let DrainSchedule { announced_at, close_port_at, end_streams_at, abort_at, step, .. } = schedule;
            assert!(
                began <= announced_at
                    && announced_at <= close_port_at
                    && close_port_at <= end_streams_at
                    && end_streams_at <= abort_at,
                "{schedule:?}"
            );
            assert_eq!(abort_at, began + time, "work has the whole time");
            assert!(
                6 * step < Duration::from_secs(4),
                "the exit fits the smallest grace period: {schedule:?}"
            );
            assert!(
                schedule.stream_closing_period(u32::MAX) <= STREAMS_OPEN_MAX.min(time / 2),
                "{schedule:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streams_end_one_by_one() {
        let drain_signal = DrainSignal::default();
        let began = Instant::now();
        let schedule = DrainSchedule::new(began, Duration::from_secs(60));
        let turns: Vec<_> = (0..40).map(|_| drain_signal.next_turn()).collect();
        drain_signal.end_streams(schedule.stream_closing_period(40));

        let mut ends = Vec::new();
        for turn in turns {
            let waiting = tokio::time::timeout(Duration::from_secs(60), drain_signal.wait_turn(turn));
            let wait_began = Instant::now();
            waiting.await.expect("in time");
            assert!(Instant::now() <= schedule.end_streams_at.max(wait_began));
            ends.push(turn.0);
        }

        // Each tenth of the period has a fair share of the ends.
        for tenth in 0..10u32 {
            let range = u32::MAX / 10 * tenth..=u32::MAX / 10 * (tenth + 1);
            let count = ends.iter().filter(|end| range.contains(end)).count();
            assert!((2..=8).contains(&count), "{count} in the tenth {tenth}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn port_closes_when_quiet_or_at_deadline() {
        let drain_signal = DrainSignal::default();
        let began = Instant::now();
        let schedule = DrainSchedule::new(began, Duration::from_secs(3_600));
        drain_signal.begin();
        drain_signal.record_request();

        let requests = async {
            loop {
                drain_signal.record_request();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            () = requests => {}
            () = drain_signal.wait_quiet(&schedule) => {}
        }
        assert_eq!(began.elapsed(), DRAINING_PORT_MAX);

        let began = Instant::now();
        let schedule = DrainSchedule::new(began, Duration::from_secs(30));
        DrainSignal::default().wait_quiet(&schedule).await;
        assert_eq!(began.elapsed(), QUIET_PERIOD);
    }
}
