//! Tells a slow peer from a blocked path. The task that reads the socket answers an echo at once, however many handshakes
//! and requests wait.
//!
//! An echo is a UDP probe with a head: `0 | kind | token (8) | the advertised address of the asking node`. Both ways, it
//! has the size of QUIC's first packet. Nodes before 0.7.0 don't answer.

use crate::datagrams::PROBE_BYTE;
use crate::relay::{put_address, take, take_address};
use crate::timers::{ECHO_FORGOTTEN_AFTER, ECHO_VALID_FOR};
use crate::tunnels::canonical_address;
use bytes::Bytes;
use ringway_runtime::MutexExt;
use ringway_runtime::awake::Instant;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Mutex;

const REQUEST: u8 = 1;
const ANSWER: u8 = 2;

#[derive(Debug, Default)]
pub(super) struct Echoes(Mutex<HashMap<SocketAddr, Echo>>);

#[derive(Debug)]
struct Echo {
    /// Changes with each answer, which therefore can't be replayed.
    token: [u8; 8],
    asked_at: Instant,
    answered_at: Option<Instant>,
}

impl Echoes {
    /// Returns the head of a probe that asks `peer` for an answer.
    pub(super) fn request(&self, peer: SocketAddr, own: SocketAddr) -> Vec<u8> {
        let now = Instant::now();
        let mut all = self.0.locked();
        let echo = all.entry(canonical_address(peer)).or_insert(Echo {
            token: new_token(),
            asked_at: now,
            answered_at: None,
        });
        echo.asked_at = now;
        let mut head = [&[PROBE_BYTE, REQUEST][..], &echo.token].concat();
        put_address(&mut head, own);
        head
    }

    /// Handles a probe. Returns the destination and the head of its answer, if it asks for one.
    pub(super) fn receive(&self, mut probe: Bytes) -> Option<(SocketAddr, Vec<u8>)> {
        let [_, kind, token @ ..] = take::<10>(&mut probe)?;
        if kind == REQUEST {
            return Some((take_address(&mut probe)?, [&[PROBE_BYTE, ANSWER][..], &token].concat()));
        }
        if kind == ANSWER
            && let Some(echo) = self.0.locked().values_mut().find(|echo| echo.token == token)
        {
            echo.token = new_token();
            echo.answered_at = Some(Instant::now());
        }
        None
    }

    /// Returns whether UDP has worked both ways shortly before `time`, or since.
    pub(super) fn has_answered(&self, peer: SocketAddr, time: Instant) -> bool {
        let answered_at = self.0.locked().get(&canonical_address(peer)).and_then(|echo| echo.answered_at);
        answered_at.is_some_and(|answered_at| time < answered_at + ECHO_VALID_FOR)
    }

    pub(super) fn remove_unused(&self) {
        self.0.locked().retain(|_, echo| echo.asked_at.elapsed() < ECHO_FORGOTTEN_AFTER);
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
    let (to, answer) = Echoes::default().receive(echoes.request(peer, own).into()).expect("an answer");
    assert_eq!(to, own);
    for expected in [true, false] {
        assert_eq!(echoes.receive(answer.clone().into()), None);
        assert_eq!([peer, other].map(|addr| echoes.has_answered(addr, Instant::now())), [expected, false]);
        tokio::time::advance(ECHO_VALID_FOR).await;
    }
}
