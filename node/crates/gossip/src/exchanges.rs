//! Limits the exchanges of digests and states, whose cost grows with the cluster. A slow peer gets fewer, not more.

use crate::carrier::Carrier;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Rounds after which an unanswered exchange counts as lost. A connection repeats lost packets by itself.
const DATAGRAM_ROUNDS: u32 = 2;
const CONNECTION_ROUNDS: u32 = 5;
pub(super) const NODES_PER_ROUND: usize = 24;
/// While lists of nodes differ, only exchanges carry heartbeats, so they must come well within a silence.
const PAUSE_ROUNDS_MAX: usize = 3;

/// The exchanges that this node has begun.
#[derive(Default)]
pub(super) struct Exchanges {
    open: BTreeMap<SocketAddr, Exchange>,
    rounds_until_difference: usize,
    rounds_until_search: u32,
}

struct Exchange {
    carrier: Carrier,
    is_sent: bool,
    is_search: bool,
    rounds_left: u32,
}

impl Exchange {
    fn new(carrier: Carrier) -> Self {
        let rounds_left = if carrier == Carrier::Datagrams { DATAGRAM_ROUNDS } else { CONNECTION_ROUNDS };
        Self { carrier, is_sent: false, is_search: false, rounds_left }
    }

    fn search(carrier: Carrier) -> Self {
        Self { is_search: true, ..Self::new(carrier) }
    }
}

impl Exchanges {
    /// Returns `false` if an exchange with `peer` is open on the same carrier. A search gives way.
    pub(super) fn begin(&mut self, peer: SocketAddr, carrier: Carrier) -> bool {
        if self.open.get(&peer).is_some_and(|open| open.carrier == carrier && !open.is_search) {
            return false;
        }
        self.open.insert(peer, Exchange::new(carrier));
        true
    }

    /// Like [`Self::begin`], but at most once per round, since most differing summaries stem from the same changes. In a
    /// cluster of more `nodes`, an exchange costs more, and collects more changes.
    pub(super) fn begin_for_difference(&mut self, peer: SocketAddr, nodes: usize) -> bool {
        let has_begun = self.rounds_until_difference == 0 && self.begin(peer, Carrier::Datagrams);
        if has_begun {
            self.rounds_until_difference = nodes.div_ceil(NODES_PER_ROUND).min(PAUSE_ROUNDS_MAX);
        }
        has_begun
    }

    /// Like [`Self::begin`], but once per second, however many peers are unheard. The search needs a connection only if
    /// datagrams get no answer.
    pub(super) fn begin_search(&mut self, peer: SocketAddr) -> bool {
        let has_begun = self.rounds_until_search == 0 && !self.open.contains_key(&peer);
        if has_begun {
            self.rounds_until_search = CONNECTION_ROUNDS;
            self.open.insert(peer, Exchange::search(Carrier::Datagrams));
        }
        has_begun
    }

    /// Returns `None` unless an exchange waits for its first message. chitchat's own timer creates such messages too.
    pub(super) fn mark_sent(&mut self, peer: SocketAddr) -> Option<Carrier> {
        let exchange = self.open.get_mut(&peer).filter(|exchange| !exchange.is_sent)?;
        exchange.is_sent = true;
        Some(exchange.carrier)
    }

    /// Returns whether an exchange other than a search is open, so that the node at `peer` is a seed or was just heard.
    pub(super) fn is_addressed(&self, peer: SocketAddr) -> bool {
        self.open.get(&peer).is_some_and(|exchange| !exchange.is_search)
    }

    pub(super) fn record_answer(&mut self, peer: SocketAddr) {
        self.open.remove(&peer);
    }

    /// Returns the peer of a search that begins again with a connection.
    pub(super) fn finish_round(&mut self) -> Option<SocketAddr> {
        self.rounds_until_difference = self.rounds_until_difference.saturating_sub(1);
        self.rounds_until_search = self.rounds_until_search.saturating_sub(1);
        self.open.values_mut().for_each(|exchange| exchange.rounds_left -= 1);
        let needs_connection =
            |it: &Exchange| it.is_search && it.carrier == Carrier::Datagrams && it.rounds_left == 0;
        let unanswered = self.open.iter().find(|(_, it)| needs_connection(it)).map(|(peer, _)| *peer);
        self.open.retain(|_, exchange| exchange.rounds_left > 0);
        self.open.extend(unanswered.map(|peer| (peer, Exchange::search(Carrier::Connection))));
        unanswered
    }
}

#[test]
fn search_dials_only_after_unanswered_datagrams() {
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    for answers in [true, false] {
        let mut exchanges = Exchanges::default();
        assert!(exchanges.begin_search(peer));
        assert_eq!(exchanges.mark_sent(peer), Some(Carrier::Datagrams));
        if answers {
            exchanges.record_answer(peer);
        }
        assert_eq!([(); 2].map(|()| exchanges.finish_round()), [None, (!answers).then_some(peer)]);
        assert_eq!(exchanges.mark_sent(peer), (!answers).then_some(Carrier::Connection));
    }
}
