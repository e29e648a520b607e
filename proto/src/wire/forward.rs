//! A request that is forwarded to the node that owns its session, and the response.

use super::{Field, Fields, Kind, Message};
use crate::id::{Fingerprint, NodeRef, Principal, RouteId};
use serde::{Deserialize, Serialize, Serializer};
use std::net::IpAddr;

/// Header names and values in order, borrowed from the received bytes.
pub type Headers<'a> = Vec<(&'a str, &'a [u8])>;

/// Writes each value at once; serde would write the slice byte by byte, with the same result.
fn headers<S: Serializer>(headers: &Headers<'_>, to: S) -> Result<S::Ok, S::Error> {
    struct Value<'a>(&'a [u8]);
    impl Serialize for Value<'_> {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_bytes(self.0)
        }
    }
    to.collect_seq(headers.iter().map(|(name, value)| (name, Value(value))))
}

/// What ties a forwarded request to the node that it is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Affinity {
    /// Opens a session: this node was chosen as its home.
    Open,
    /// For the session that the request names in its `Mcp-Session-Id` header.
    Session,
    /// For the key that the client brought: the ring gives it to this node.
    Key,
    /// For a task or state that an upstream of this node created.
    Pinned,
}

/// What a request does, as far as that matters for repeating it after a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind {
    /// Running it twice may do damage.
    NotRepeatable,
    /// It only reads, or sets a value again.
    Repeatable,
    /// `tools/list`: its response says which tools may be called twice.
    ListsTools,
    /// `logging/setLevel`, `resources/subscribe` and `resources/unsubscribe`: they change the session's
    /// record.
    SetsLevel,
    Subscribes,
    Unsubscribes,
    /// A GET that resumes a call's response: useless at any upstream session but the call's own.
    Resumes,
    /// `subscriptions/listen` or `events/stream`: its response is open until one side ends it.
    Listens,
}

/// The caller, as the entry node has determined it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// The route has no authentication.
    Anyone,
    /// Not authenticated; identifies whose sessions are counted together.
    Counted(Principal),
    /// Authenticated; or a node that acts for the session's own caller.
    Known(Principal),
}

impl Caller {
    /// Whose sessions it may use, and to whom those that it opens belong.
    pub fn principal(self) -> Principal {
        match self {
            Self::Known(principal) => principal,
            Self::Anyone | Self::Counted(_) => Principal::ANYONE,
        }
    }

    /// Whose sessions those that it opens are counted with.
    pub fn counted(self) -> Option<Principal> {
        match self {
            Self::Known(principal) | Self::Counted(principal) => Some(principal),
            Self::Anyone => None,
        }
    }
}

/// The head of a forwarded request; its body follows until the stream ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward<'a> {
    /// The view by which the entry node has decided.
    pub view: Fingerprint,
    pub route: RouteId,
    pub affinity: Affinity,
    pub kind: RequestKind,
    /// The same for every copy of a request, and for no other.
    pub uid: u64,
    /// How many copies were sent before; one may have reached this node.
    pub copies: u8,
    /// A copy went to an owner that has ended, and may have run there.
    pub may_have_run: bool,
    pub caller: Caller,
    pub method: &'a str,
    /// Path and query as the client sent them.
    pub target: &'a str,
    #[serde(borrow, serialize_with = "headers")]
    pub headers: Headers<'a>,
    /// Where the client is, for the log.
    #[serde(skip)]
    pub client: Option<IpAddr>,
    #[serde(skip)]
    pub wants_upstream: bool,
}

/// The head of the response; its body follows until the stream ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer<'a> {
    pub view: Fingerprint,
    /// How many sessions the answering node owns: for placement, more recent than gossip.
    pub sessions: u32,
    pub status: u16,
    #[serde(borrow, serialize_with = "headers")]
    pub headers: Headers<'a>,
    /// The upstream that has answered, if the entry node wants to know.
    #[serde(skip)]
    pub upstream: Option<String>,
}

/// This node does not serve the request; the entry node decides again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotHere {
    pub hint: Option<NodeRef>,
    pub why: NotHereWhy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotHereWhy {
    /// Another node owns it.
    NotMine,
    /// This node has no lease, so it may not serve sessions.
    Parked,
    /// This node is draining and takes no new sessions.
    Draining,
    /// This node has no such route.
    NoRoute,
    /// This node's route has no such upstream.
    NoUpstream,
}

/// The value of [`Field::Entry`].
pub(super) type EntryField = (Option<IpAddr>, bool);

impl Message for Forward<'_> {
    const KIND: Kind = Kind::Forward;

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        if self.client.is_some() || self.wants_upstream {
            fields.set(Field::Entry, &(self.client, self.wants_upstream));
        }
        fields
    }

    fn take_fields(&mut self, fields: &Fields) {
        (self.client, self.wants_upstream) = fields.get::<EntryField>(Field::Entry).unwrap_or_default();
    }
}

impl Message for Answer<'_> {
    const KIND: Kind = Kind::Answer;

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        if let Some(upstream) = &self.upstream {
            fields.set(Field::Upstream, upstream);
        }
        fields
    }

    fn take_fields(&mut self, fields: &Fields) {
        self.upstream = fields.get(Field::Upstream);
    }
}

impl Message for NotHere {
    const KIND: Kind = Kind::NotHere;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Tag};
    use crate::wire::{WireVersion, codec, codec::tests::assert_golden};

    #[test]
    fn a_forward_and_its_answers_are_golden() {
        let headers: Headers<'_> = vec![("accept", b"application/json"), ("mcp-session-id", b"rw1.x")];
        let forward = Forward {
            view: Fingerprint(7),
            route: RouteId(9),
            affinity: Affinity::Session,
            kind: RequestKind::ListsTools,
            uid: 300,
            copies: 1,
            may_have_run: true,
            caller: Caller::Counted(Principal([7; 16])),
            method: "POST",
            target: "/mcp",
            headers: headers.clone(),
            client: None,
            wants_upstream: false,
        };
        assert_golden(
            &forward,
            "01040000005207090102fb2c010101010707070707070707070707070707070704504f5354042f6d63700206616363657074106170706c69636174696f6e2f6a736f6e0e6d63702d73657373696f6e2d6964057277312e78",
            &mut Vec::new(),
        );
        let answer = Answer { view: Fingerprint(7), sessions: 300, status: 200, headers, upstream: None };
        assert_golden(
            &answer,
            "01050000003307fb2c01c80206616363657074106170706c69636174696f6e2f6a736f6e0e6d63702d73657373696f6e2d6964057277312e78",
            &mut Vec::new(),
        );
        let hint = Some(NodeRef { tag: Tag(0x0102_0304), inc: Incarnation(5) });
        assert_golden(
            &NotHere { hint, why: NotHereWhy::Draining },
            "01060000000801fc040302010502",
            &mut Vec::new(),
        );
        let not_here = NotHere { hint: None, why: NotHereWhy::NoUpstream };
        assert_golden(&not_here, "0106000000020004", &mut Vec::new());
        let listens = Forward {
            view: Fingerprint(7),
            route: RouteId(9),
            affinity: Affinity::Pinned,
            kind: RequestKind::Listens,
            uid: 1,
            copies: 0,
            may_have_run: false,
            caller: Caller::Anyone,
            method: "POST",
            target: "/",
            headers: Headers::new(),
            client: None,
            wants_upstream: false,
        };
        assert_golden(&listens, "010400000010070903070100000004504f5354012f00", &mut Vec::new());
        let known = Forward { caller: Caller::Known(Principal([7; 16])), ..listens };
        let golden = "0104000000200709030701000002".to_owned() + &"07".repeat(16) + "04504f5354012f00";
        assert_golden(&known, &golden, &mut Vec::new());
    }

    #[test]
    fn the_clients_address_and_the_upstream_are_known_to_nodes_that_read_fields() {
        let client = Some(IpAddr::from([10, 1, 2, 3]));
        let forward = Forward {
            view: Fingerprint(7),
            route: RouteId(9),
            affinity: Affinity::Session,
            kind: RequestKind::Repeatable,
            uid: 1,
            copies: 0,
            may_have_run: false,
            caller: Caller::Anyone,
            method: "POST",
            target: "/",
            headers: Headers::new(),
            client,
            wants_upstream: true,
        };
        let upstream = Some("http://10.0.0.7:3001/mcp".to_owned());
        let answer =
            Answer { view: Fingerprint(7), sessions: 0, status: 200, headers: Headers::new(), upstream };
        for (version, is_told) in [(WireVersion::FIRST, false), (WireVersion::FIELDS, true)] {
            let frame = codec::frame(&forward, version).expect("short enough");
            let read = codec::read::<Forward<'_>>(&frame).expect("a message");
            assert_eq!((read.client, read.wants_upstream), (client.filter(|_| is_told), is_told));
            let frame = codec::frame(&answer, version).expect("short enough");
            assert_eq!(codec::read::<Answer<'_>>(&frame).expect("a message").upstream.is_some(), is_told);
        }
    }
}
