//! Tells a slow peer from a blocked path. The task that reads the socket answers an echo at once, however many handshakes
//! and requests wait.
//!
//! An echo is a UDP probe with a head: `0 | kind | token (8) | the advertised address of the asking node`. Both ways, it
//! has the size of QUIC's first packet.

use crate::datagrams::PROBE_BYTE;
use crate::relay::{put_address, take, take_address};
use crate::timers::{
    ECHO_FORGOTTEN_AFTER, ECHO_INTERVAL, ECHO_VALID_FOR, PATIENCE_DECAY, PATIENCE_MAX, UDP_HANDSHAKE_TIMEOUT,
    USUAL_LATENESS,
};
use crate::tunnels::canonical_address;
use bytes::Bytes;
use ringway_runtime::MutexExt;
use ringway_runtime::awake::Instant;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

const REQUEST: u8 = 1;
const ANSWER: u8 = 2;
/// On a busy machine, the node with the most work waits far longer than the others.
const PATIENCE_FACTOR: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct Echoes {
    by_peer: Mutex<HashMap<SocketAddr, Echo>>,
    /// How long an echo may be unanswered. Zero while this node runs on time.
    patience: Mutex<Duration>,
}

#[derive(Debug)]
struct Echo {
    /// Changes with each answer, which therefore can't be replayed.
    token: [u8; 8],
    asked_at: Instant,
    unanswered_since: Option<Instant>,
    answered_at: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum EchoPart {
    /// Has the head of the answer.
    Request {
        from: SocketAddr,
        answer: Vec<u8>,
    },
    Answer(SocketAddr),
}

impl Echoes {
    /// Returns the head of a probe that asks `peer` for an answer, unless one was just sent.
    pub(super) fn request(&self, peer: SocketAddr, own: SocketAddr) -> Option<Vec<u8>> {
        let (peer, now) = (canonical_address(peer), Instant::now());
        let mut all = self.by_peer.locked();
        if all.get(&peer).is_some_and(|echo| now < echo.asked_at + ECHO_INTERVAL.max(self.patience() / 2)) {
            return None;
        }
        let echo = all.entry(peer).or_insert(Echo {
            token: new_token(),
            asked_at: now,
            unanswered_since: None,
            answered_at: None,
        });
        echo.asked_at = now;
        echo.unanswered_since.get_or_insert(now);
        let mut head = [&[PROBE_BYTE, REQUEST][..], &echo.token].concat();
        put_address(&mut head, own);
        Some(head)
    }

    /// Records how late this node has run at the time of a beat. An answer may have waited as long, at either end.
    pub(super) fn record_lateness(&self, lateness: Duration) {
        let wanted = PATIENCE_MAX.min(PATIENCE_FACTOR * lateness.saturating_sub(USUAL_LATENESS));
        let mut patience = self.patience.locked();
        *patience = wanted.max(patience.saturating_sub(PATIENCE_DECAY));
    }

    pub(super) fn patience(&self) -> Duration {
        *self.patience.locked()
    }

    /// Returns whether the path to `peer` may be blocked.
    pub(super) fn is_overdue(&self, peer: SocketAddr) -> bool {
        let has_waited =
            |echo: &Echo| echo.unanswered_since.is_some_and(|since| since.elapsed() >= self.patience());
        let is_due = self.by_peer.locked().get(&canonical_address(peer)).is_none_or(has_waited);
        is_due && !self.has_answered(peer, Instant::now())
    }

    /// Returns whether an echo has been unanswered for as long as a handshake over UDP may take.
    pub(super) fn is_lost(&self, peer: SocketAddr) -> bool {
        let since =
            self.by_peer.locked().get(&canonical_address(peer)).and_then(|echo| echo.unanswered_since);
        since.is_some_and(|since| since.elapsed() >= UDP_HANDSHAKE_TIMEOUT)
    }

    /// Handles a probe, if it is part of an echo.
    pub(super) fn receive(&self, mut probe: Bytes) -> Option<EchoPart> {
        let [_, kind, token @ ..] = take::<10>(&mut probe)?;
        if kind == REQUEST {
            return Some(EchoPart::Request {
                from: take_address(&mut probe)?,
                answer: [&[PROBE_BYTE, ANSWER][..], &token].concat(),
            });
        }
        if kind == ANSWER
            && let Some((peer, echo)) = self.by_peer.locked().iter_mut().find(|(_, echo)| echo.token == token)
        {
            echo.token = new_token();
            echo.unanswered_since = None;
            echo.answered_at = Some(Instant::now());
            return Some(EchoPart::Answer(*peer));
        }
        None
    }

    /// Returns whether UDP has worked both ways shortly before `time`, or since.
    pub(super) fn has_answered(&self, peer: SocketAddr, time: Instant) -> bool {
        let answered_at =
            self.by_peer.locked().get(&canonical_address(peer)).and_then(|echo| echo.answered_at);
        answered_at.is_some_and(|answered_at| time < answered_at + ECHO_VALID_FOR)
    }

    pub(super) fn remove_unused(&self) {
        self.by_peer.locked().retain(|_, echo| echo.asked_at.elapsed() < ECHO_FORGOTTEN_AFTER);
    }
}

fn new_token() -> [u8; 8] {
    RandomState::new().hash_one(()).to_le_bytes()
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn answer_counts_once_and_only_for_its_peer() {
    let [own, peer, other] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let echoes = Echoes::default();
    echoes.request(other, own);
    let Some(EchoPart::Request { from, answer }) =
        Echoes::default().receive(echoes.request(peer, own).expect("the first").into())
    else {
        panic!("no answer")
    };
    assert_eq!(from, own);
    for expected in [true, false] {
        assert_eq!(echoes.receive(answer.clone().into()), expected.then_some(EchoPart::Answer(peer)));
        assert_eq!([peer, other].map(|addr| echoes.has_answered(addr, Instant::now())), [expected, false]);
        tokio::time::advance(ECHO_VALID_FOR).await;
    }
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn only_a_late_node_waits_for_an_answer() {
    let [own, peer] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let echoes = Echoes::default();
    echoes.request(peer, own);
    assert_eq!(echoes.request(peer, own), None);
    echoes.record_lateness(USUAL_LATENESS);
    assert!(echoes.is_overdue(peer));
    echoes.record_lateness(Duration::from_secs(60));
    assert!(!echoes.is_overdue(peer));
    tokio::time::advance(PATIENCE_MAX).await;
    assert!(echoes.is_overdue(peer));
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn echo_is_lost_only_while_it_stays_unanswered() {
    let [own, peer] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let echoes = Echoes::default();
    assert!(!echoes.is_lost(peer));
    let request = echoes.request(peer, own).expect("the first");
    assert!(!echoes.is_lost(peer));
    tokio::time::advance(UDP_HANDSHAKE_TIMEOUT).await;
    assert!(echoes.is_lost(peer));

    let Some(EchoPart::Request { answer, .. }) = Echoes::default().receive(request.into()) else {
        panic!("no answer")
    };
    echoes.receive(answer.into());
    assert!(!echoes.is_lost(peer));
}
