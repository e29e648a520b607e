//! Operators' requests to all nodes: list sessions, explain how one came to its node, end one, and count what
//! a node does.

use super::{Field, Fields, GoneWhy, Kind, Message, Phase};
use crate::id::{Birth, NodeName, NodeRef, Nonce};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The approximate length of one answer's sessions: half a frame; the last session may exceed it by 2 KiB.
pub const LISTED_LEN_MAX: usize = 64 * 1024;
/// A longer client name or version is cut.
pub const CLIENT_LEN_MAX: usize = 64;
/// Events are a few numbers and names.
pub const NEWS_LEN_MAX: usize = 2 * 1024;

/// Asks a node for its sessions, from that nonce on, ordered by nonce.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    pub from: Nonce,
    pub most: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// Identifies the verdicts by which the node has inherited sessions: while nodes differ in them, a
    /// session may be changing owners.
    pub digest: u64,
    pub sessions: Vec<Seen>,
    /// The node has more sessions after the last one of these.
    pub more: bool,
}

/// A session, as seen by its owner, its previous owner or a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    pub nonce: Nonce,
    pub birth: Birth,
    pub epoch: u32,
    pub whose: Whose,
    pub is_idle: bool,
    pub idle_s: u32,
    pub streams: u32,
    /// The client's name, by itself.
    pub client: Option<Arc<str>>,
    /// The MCP revision that it uses.
    pub protocol: Option<Arc<str>>,
    /// Said in a field, which 0.1.0 does not read.
    #[serde(skip)]
    pub server: ServerSeen,
}

/// What there is of a session's server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerSeen {
    /// It was ended until the session's next request.
    pub is_asleep: bool,
    /// The length of its saved state in bytes, and when that last changed, in seconds since the Unix epoch.
    pub saved: Option<(u64, u32)>,
}

/// How a node is related to a session that it lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Whose {
    /// It owns the session.
    Own,
    /// It gave the session to that node.
    Given { to: NodeRef },
    /// It has a copy of the record. By the verdicts that node owns the session, which may not know it yet.
    Kept { owner: NodeRef },
}

impl Seen {
    /// The approximate length on the wire.
    pub fn wire_len(&self) -> usize {
        let upstream = self.birth.upstream.as_ref().map_or(0, |birth| birth.url.len() + birth.session.len());
        let words = [&self.client, &self.protocol].into_iter().flatten().map(|word| word.len());
        112 + upstream + words.sum::<usize>()
    }
}

/// How a session came to its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Came {
    Born,
    /// Its owner had ended, and this node had a copy.
    Inherited,
    /// Its owner drained and gave it to this node.
    Given,
    /// Its owner had ended, and a client used it here.
    Revived,
}

/// Asks a node what it knows of a session, and how it came there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explain {
    pub nonce: Nonce,
}

/// What a node knows of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    /// The node owns it with that epoch, and it was used lately.
    Live {
        epoch: u32,
    },
    Idle {
        epoch: u32,
        idle_s: u32,
    },
    /// The node gave it to that one.
    Moved {
        to: NodeRef,
    },
    Ended(GoneWhy),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explained {
    pub state: SessionState,
    /// How it came to the node, if that owns it.
    pub came: Option<Came>,
}

/// Asks a session's owner to end it, for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub nonce: Nonce,
    pub birth: Birth,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndAnswer {
    pub outcome: EndOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndOutcome {
    /// It was ended by this.
    Ended,
    /// It had ended before.
    Gone(GoneWhy),
    /// The node does not own it; the other one may.
    Elsewhere(Option<NodeRef>),
    /// It is not certain at the moment whether the node owns it.
    Unsettled,
}

/// Asks a node for its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {}

/// Counters since the node's start, and current values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counted {
    pub phase: Phase,
    pub is_leased: bool,
    pub live: u32,
    pub idle: u32,
    pub streams: u32,
    pub children: u32,
    pub requests: u64,
    pub forwards: Vec<Forwards>,
}

/// Requests that a node sent to another one, by outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwards {
    pub to: NodeName,
    pub answered: u64,
    pub refused: u64,
    pub not_here: u64,
    pub unsent: u64,
}

/// An event that only its sender could see. It is not answered, and may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct News<'a> {
    pub by: NodeName,
    /// Milliseconds since the Unix epoch, by the sender's clock.
    pub at_ms: u64,
    pub kind: &'a str,
    /// A JSON object.
    pub facts: &'a str,
}

impl Message for List {
    const KIND: Kind = Kind::List;
}

/// The value of [`Field::Servers`]: rows by their position.
pub(super) type ServersField = Vec<(u32, ServerSeen)>;

impl Message for Listed {
    const KIND: Kind = Kind::Listed;

    fn fields(&self) -> Fields {
        let servers = (0u32..).zip(&self.sessions).map(|(at, seen)| (at, seen.server));
        let known: Vec<_> = servers.filter(|(_, server)| *server != ServerSeen::default()).collect();
        let mut fields = Fields::default();
        if !known.is_empty() {
            fields.set(Field::Servers, &known);
        }
        fields
    }

    fn take_fields(&mut self, fields: &Fields) {
        for (at, server) in fields.get::<ServersField>(Field::Servers).unwrap_or_default() {
            if let Some(seen) = self.sessions.get_mut(at as usize) {
                seen.server = server;
            }
        }
    }
}

impl Message for Explain {
    const KIND: Kind = Kind::Explain;
}

impl Message for Explained {
    const KIND: Kind = Kind::Explained;
}

impl Message for End {
    const KIND: Kind = Kind::End;
}

impl Message for EndAnswer {
    const KIND: Kind = Kind::EndAnswer;
}

impl Message for Count {
    const KIND: Kind = Kind::Count;
}

impl Message for Counted {
    const KIND: Kind = Kind::Counted;
}

impl Message for News<'_> {
    const KIND: Kind = Kind::News;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Principal, RouteId, Tag, UpstreamBirth};
    use crate::wire::{
        WireVersion,
        codec::{self, PAYLOAD_LEN_MAX, tests::assert_golden},
    };

    fn birth(upstream: Option<UpstreamBirth>) -> Birth {
        let home = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        Birth {
            minted_s: 3,
            home,
            route: RouteId(4),
            principal: Principal::ANYONE,
            upstream,
            fields: Default::default(),
        }
    }

    fn seen(upstream: Option<UpstreamBirth>, client: &str) -> Seen {
        Seen {
            nonce: Nonce([9; 12]),
            birth: birth(upstream),
            epoch: 2,
            whose: Whose::Own,
            is_idle: true,
            idle_s: 61,
            streams: 1,
            client: Some(client.into()),
            protocol: Some("2025-11-25".into()),
            server: ServerSeen::default(),
        }
    }

    #[test]
    fn what_operators_ask_for_is_golden() {
        let nonce = Nonce([9; 12]);
        let bytes = &mut Vec::new();
        assert_golden(&List { from: nonce, most: 300 }, GOLDEN[0], bytes);
        let listed = Listed { digest: 7, sessions: vec![seen(None, "c/1")], more: true };
        assert_golden(&listed, GOLDEN[1], bytes);
        assert_golden(&Explain { nonce }, GOLDEN[2], bytes);
        let state = SessionState::Live { epoch: 2 };
        assert_golden(&Explained { state, came: Some(Came::Given) }, GOLDEN[3], bytes);
        assert_golden(&End { nonce, birth: birth(None) }, GOLDEN[4], bytes);
        assert_golden(&EndAnswer { outcome: EndOutcome::Gone(GoneWhy::Deleted) }, GOLDEN[5], bytes);
        assert_golden(&Count {}, GOLDEN[6], bytes);
        let to = "b".parse().expect("a plain name");
        let forwards = vec![Forwards { to, answered: 1, refused: 2, not_here: 3, unsent: 4 }];
        let counted = Counted {
            phase: Phase::Draining,
            is_leased: true,
            live: 1,
            idle: 2,
            streams: 3,
            children: 4,
            requests: 300,
            forwards,
        };
        assert_golden(&counted, GOLDEN[7], bytes);
        let by = "a".parse().expect("a plain name");
        assert_golden(&News { by, at_ms: 5, kind: "parked", facts: "{}" }, GOLDEN[8], bytes);
    }
    const GOLDEN: [&str; 9] = [
        "01110000000f090909090909090909090909fb2c01",
        "01120000003a07010909090909090909090909090301020400000000000000000000000000000000000200013d010103632f31010a323032352d31312d323501",
        "01130000000c090909090909090909090909",
        "01140000000400020102",
        "011500000021090909090909090909090909030102040000000000000000000000000000000000",
        "0116000000020103",
        "011700000000",
        "011800000010020101020304fb2c0101016201020304",
        "01190000000d016105067061726b6564027b7d",
    ];

    #[test]
    fn what_is_known_of_servers_is_told_to_nodes_that_read_fields() {
        let server = ServerSeen { is_asleep: true, saved: Some((300, 7)) };
        let sessions = vec![seen(None, "a"), Seen { server, ..seen(None, "b") }];
        let listed = Listed { digest: 7, sessions, more: false };
        for (version, expected) in
            [(WireVersion::FIRST, ServerSeen::default()), (WireVersion::FIELDS, server)]
        {
            let frame = codec::frame(&listed, version).expect("short enough");
            let read = codec::read::<Listed>(&frame).expect("a message");
            let servers: Vec<_> = read.sessions.iter().map(|seen| seen.server).collect();
            assert_eq!(servers, [ServerSeen::default(), expected]);
        }
    }

    #[test]
    fn the_longest_list_fits_a_frame() {
        let upstream = UpstreamBirth { url: "u".repeat(512).into(), session: "s".repeat(1_024).into() };
        let one = seen(Some(upstream), &"c".repeat(2 * CLIENT_LEN_MAX + 1));
        let count = LISTED_LEN_MAX / one.wire_len() + 1;
        let listed = Listed { digest: u64::MAX, sessions: vec![one.clone(); count], more: true };
        let len = codec::frame(&listed, WireVersion::FIRST).expect("short enough").len();
        assert!(len < PAYLOAD_LEN_MAX && len <= count * one.wire_len() + 32, "{len} bytes");
    }
}
