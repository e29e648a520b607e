//! Chooses the path to one silent peer, from the answers to pings. Time is counted in rounds, so a node that stalls
//! does not mistake its own pause for silence.

use std::net::SocketAddr;

/// Consecutive rounds in which the direct path must answer to replace a working relay.
const HEALED_ROUNDS: u32 = 10;
/// Rounds without an answer through the relay, after which any path that answers replaces it.
const DOUBT_ROUNDS: u32 = 3;
/// Rounds without any answer, after which the relay is dropped and the search slows down.
const SILENT_ROUNDS: u32 = 10;
/// A slow search pings once in this many rounds.
const SLOW_ROUNDS: u32 = 5;
/// Rounds after the last report of silence at which a search ends. Reports repeat at least every second.
const WANTED_ROUNDS: u32 = 15;

/// The search for a path to one peer. Exists only while the direct path is in doubt.
#[derive(Debug, Default)]
pub(super) struct PathSearch {
    relay: Option<SocketAddr>,
    /// Rounds since the search began.
    rounds: u64,
    /// Whether the direct path answered in this round, and in how many rounds in a row before.
    has_direct_answer: bool,
    direct_rounds: u32,
    /// The first other node through which the peer answered in this round.
    candidate: Option<SocketAddr>,
    /// Rounds since the last answer through the relay, or since the search began.
    silent_rounds: u32,
    unwanted_rounds: u32,
}

/// The paths to ping in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pings {
    None,
    /// The direct path, and the relay if there is one.
    Current,
    /// The current paths, and a few other nodes.
    Search,
}

impl PathSearch {
    pub(super) fn relay(&self) -> Option<SocketAddr> {
        self.relay
    }

    /// Records that the peer is still silent.
    pub(super) fn record_silence(&mut self) {
        self.unwanted_rounds = 0;
    }

    /// Records an answer that came through the node `via`, or directly, to a ping of `age` rounds ago.
    pub(super) fn record_answer(&mut self, via: Option<SocketAddr>, age: u64) {
        match via {
            None => self.has_direct_answer = true,
            // An earlier search sent that ping. On an overloaded peer, the answer would win the race against this
            // search's direct ping, and the relay would add to the load.
            Some(_) if age >= self.rounds => {}
            Some(_) if via == self.relay => self.silent_rounds = 0,
            Some(_) => self.candidate = self.candidate.or(via),
        }
    }

    /// Starts the next round. Returns `None` when the search is over and the direct path applies.
    pub(super) fn next_round(&mut self) -> Option<Pings> {
        self.rounds += 1;
        let candidate = self.candidate.take();
        self.direct_rounds =
            if std::mem::take(&mut self.has_direct_answer) { self.direct_rounds + 1 } else { 0 };
        self.silent_rounds = self.silent_rounds.saturating_add(1);
        self.unwanted_rounds = if self.relay.is_some() { 0 } else { self.unwanted_rounds + 1 };
        if self.relay.is_some() && self.silent_rounds < DOUBT_ROUNDS {
            return (self.direct_rounds < HEALED_ROUNDS).then_some(Pings::Current);
        }
        if self.direct_rounds > 0 || self.unwanted_rounds > WANTED_ROUNDS {
            return None;
        }
        if candidate.is_some() {
            (self.relay, self.silent_rounds) = (candidate, 1);
        }
        Some(match self.silent_rounds {
            // A search first pings only the direct path, so that a false alarm involves no third node.
            0 | 1 => Pings::Current,
            2..=SILENT_ROUNDS => Pings::Search,
            rounds => {
                self.relay = None;
                if rounds.is_multiple_of(SLOW_ROUNDS) { Pings::Search } else { Pings::None }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECT: Option<SocketAddr> = None;
    const C: Option<SocketAddr> = node_at(3);
    const D: Option<SocketAddr> = node_at(4);

    const fn node_at(port: u16) -> Option<SocketAddr> {
        Some(SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), port))
    }

    /// Runs rounds in which only the `working` paths answer. Returns `false` once the search is over.
    fn run(search: &mut PathSearch, rounds: u32, working: &[Option<SocketAddr>]) -> bool {
        (0..rounds).all(|_| {
            search.record_silence();
            let Some(pings) = search.next_round() else { return false };
            for via in working {
                let is_current = *via == DIRECT || *via == search.relay();
                if pings == Pings::Search || (pings == Pings::Current && is_current) {
                    search.record_answer(*via, 0);
                }
            }
            true
        })
    }

    fn relayed_through_c() -> PathSearch {
        let mut search = PathSearch::default();
        assert!(run(&mut search, 3, &[C, D]));
        assert_eq!(search.relay(), C);
        search
    }

    #[test]
    fn resumed_peer_is_not_relayed() {
        for paused in 0..30 {
            let mut search = PathSearch::default();
            assert!(run(&mut search, paused, &[]));
            assert!(!run(&mut search, SLOW_ROUNDS + 1, &[C, DIRECT]));
            assert_eq!(search.relay(), None);
        }
    }

    #[test]
    fn late_answer_to_an_earlier_search_selects_no_relay() {
        let mut search = PathSearch::default();
        for age in 0..5 {
            search.record_answer(C, age);
            assert!(run(&mut search, 1, &[]));
            assert_eq!(search.relay(), None);
        }
    }

    #[test]
    fn keeps_relay_until_direct_path_is_stable() {
        let mut search = relayed_through_c();
        for _ in 0..5 {
            assert!(run(&mut search, HEALED_ROUNDS - 1, &[D, C, DIRECT]) && run(&mut search, 1, &[D, C]));
            assert_eq!(search.relay(), C);
        }
        assert!(!run(&mut search, HEALED_ROUNDS + 1, &[C, DIRECT]));
    }

    #[test]
    fn replaces_silent_relay() {
        let mut search = relayed_through_c();
        assert!(run(&mut search, DOUBT_ROUNDS + 1, &[D]));
        assert_eq!(search.relay(), D);
        assert!(!run(&mut search, DOUBT_ROUNDS + 1, &[DIRECT]));
    }

    #[test]
    fn search_for_dead_peer_slows_down_and_ends() {
        let mut search = relayed_through_c();
        assert!(run(&mut search, SILENT_ROUNDS + 1, &[]));
        assert_eq!(search.relay(), None);
        let rounds: Vec<_> = std::iter::from_fn(|| search.next_round()).take(100).collect();
        assert_eq!(rounds.len(), 15);
        assert_eq!(rounds.iter().filter(|pings| **pings != Pings::None).count(), 3);
    }

    /// Covers every sequence of four network states, each of them short or long.
    #[test]
    fn finds_working_path_after_any_history() {
        let states: [&[_]; 6] = [&[], &[C], &[D], &[C, D], &[DIRECT], &[C, DIRECT]];
        for history in 0..12_usize.pow(4) {
            let mut search = PathSearch::default();
            for step in (0..4).map(|index| history / 12_usize.pow(index) % 12) {
                let (working, is_long) = (states[step / 2], step % 2 == 1);
                let mut has_ended = false;
                for _ in 0..if is_long { HEALED_ROUNDS + 1 } else { 2 } {
                    if !run(&mut search, 1, working) {
                        // The next silence starts a new search.
                        (search, has_ended) = (PathSearch::default(), true);
                    }
                }
                if is_long && !working.is_empty() {
                    assert!(working.contains(&search.relay()), "history {history}: {search:?}");
                    assert!(has_ended || !working.contains(&DIRECT), "history {history}: {search:?}");
                }
            }
        }
    }
}
