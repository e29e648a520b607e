//! Decides from the attempts to open a lifeline whether a process has died.
//!
//! A live process may also cause a timeout, an unreachable network or a failed handshake, so none of these is proof.
//! Refusals prove a death only if there are two (a port may close briefly), and if a lifeline was established before
//! (the port may never have been open to TCP). Otherwise the finding is [`LifelineFinding::Refuses`], which counts only
//! together with silence.

use super::ConnectResult;
use crate::timers::{REDIAL_BACKOFF_MAX, REDIAL_BACKOFF_MIN, REFUSAL_GAP_MIN, STABLE_AFTER};
use proto::id::NodeRef;
use std::time::Duration;
use tokio::time::Instant;

/// The first reconnect delays after a lifeline closes; short enough to prove a death within 15 ms.
const FIRST_DELAYS_MS: [u64; 4] = [0, 11, 20, 40];

#[derive(Debug, PartialEq)]
pub(super) enum LifelineFinding<L> {
    Established(L),
    /// The process is dead. Holds the later incarnation that responded in its place, if any.
    Gone(Option<NodeRef>),
    Refuses,
    Inconclusive,
}

/// Accumulates evidence on whether one process has died.
#[derive(Debug)]
pub(super) struct DeathDetector {
    node: NodeRef,
    /// Whether a lifeline was ever established, which shows that the port was open.
    was_established: bool,
    /// When the current run of consecutive refusals started.
    refused: Option<Instant>,
    /// Attempts since the process was last known to be alive.
    attempts: u32,
}

impl DeathDetector {
    pub(super) fn new(node: NodeRef) -> Self {
        Self { node, was_established: false, refused: None, attempts: 0 }
    }

    pub(super) fn record_attempt<L>(&mut self, result: ConnectResult<L>, now: Instant) -> LifelineFinding<L> {
        self.attempts = self.attempts.saturating_add(1);
        match result {
            ConnectResult::Refused => {
                let first = *self.refused.get_or_insert(now);
                return if now - first < REFUSAL_GAP_MIN {
                    LifelineFinding::Inconclusive
                } else if self.was_established {
                    LifelineFinding::Gone(None)
                } else {
                    LifelineFinding::Refuses
                };
            }
            ConnectResult::Greeted(responder, lifeline) if responder == self.node => {
                self.refused = None;
                self.was_established = true;
                return LifelineFinding::Established(lifeline);
            }
            ConnectResult::Greeted(responder, _)
                if responder.tag == self.node.tag && responder.inc > self.node.inc =>
            {
                return LifelineFinding::Gone(Some(responder));
            }
            // Another node or an earlier incarnation responded: the address is stale, which proves nothing.
            ConnectResult::Greeted(..) | ConnectResult::Inconclusive => {}
        }
        self.refused = None;
        LifelineFinding::Inconclusive
    }

    /// Records that the lifeline has closed after lasting `uptime`.
    pub(super) fn record_close(&mut self, uptime: Duration) {
        if uptime >= STABLE_AFTER {
            self.attempts = 0;
        }
    }

    /// How long to wait before the next attempt.
    pub(super) fn backoff(&self) -> Duration {
        let attempts = self.attempts as usize;
        match FIRST_DELAYS_MS.get(attempts) {
            Some(ms) => Duration::from_millis(*ms),
            None => {
                REDIAL_BACKOFF_MAX.min(REDIAL_BACKOFF_MIN * (1 << (attempts - FIRST_DELAYS_MS.len()).min(4)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lifeline::tests::incarnation;
    use proto::id::{Incarnation, Tag};

    #[test]
    fn only_two_spaced_refusals_prove_death() {
        let mut detector = DeathDetector::new(incarnation(5));
        let start = Instant::now();
        for (ms, result, expected) in [
            (0, ConnectResult::Refused, LifelineFinding::Inconclusive),
            (9, ConnectResult::Refused, LifelineFinding::Inconclusive),
            // An inconclusive attempt resets the run of refusals.
            (15, ConnectResult::Inconclusive, LifelineFinding::Inconclusive),
            (20, ConnectResult::Refused, LifelineFinding::Inconclusive),
            (30, ConnectResult::Refused, LifelineFinding::Refuses), // no lifeline was established yet
            (40, ConnectResult::Greeted(incarnation(5), ()), LifelineFinding::Established(())),
            (60, ConnectResult::Refused, LifelineFinding::Inconclusive),
            (70, ConnectResult::Refused, LifelineFinding::Gone(None)),
        ] {
            let attempted_at = start + Duration::from_millis(ms);
            assert_eq!(detector.record_attempt(result, attempted_at), expected, "{ms} ms");
        }
    }

    #[test]
    fn only_later_incarnation_of_same_node_proves_death() {
        let first_attempt =
            |result| DeathDetector::new(incarnation(5)).record_attempt(result, Instant::now());
        for (responder, verdict) in [
            (incarnation(5), LifelineFinding::Established(())),
            (incarnation(6), LifelineFinding::Gone(Some(incarnation(6)))),
            (incarnation(4), LifelineFinding::Inconclusive),
            (NodeRef { tag: Tag(8), inc: Incarnation(6) }, LifelineFinding::Inconclusive),
        ] {
            assert_eq!(first_attempt(ConnectResult::Greeted(responder, ())), verdict, "{responder}");
        }
        for _ in 0..100 {
            assert_eq!(first_attempt(ConnectResult::Inconclusive), LifelineFinding::Inconclusive);
        }
    }

    #[test]
    fn backoff_grows_until_lifeline_is_stable() {
        let mut detector = DeathDetector::new(incarnation(5));
        for expected_ms in [0, 11, 20, 40, 100, 200, 400, 800, 1_000, 1_000] {
            assert_eq!(detector.backoff().as_millis(), expected_ms);
            detector.record_attempt::<()>(ConnectResult::Inconclusive, Instant::now());
        }
        detector.record_close(Duration::from_millis(999));
        assert_eq!(detector.backoff(), REDIAL_BACKOFF_MAX);
        detector.record_close(Duration::from_secs(1));
        assert_eq!(detector.backoff(), Duration::ZERO);
    }
}
