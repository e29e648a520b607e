//! A request that is forwarded to the node that owns its session, and the response.

use super::{Field, FieldReader, FieldWriter, FrameKind, WireMessage};
use crate::encoding::decode;
use crate::id::{Fingerprint, NodeRef, Principal, RouteId, UpstreamTag};
use serde::{Deserialize, Serialize, Serializer};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Header names and values in order, borrowed from the received bytes. Names are ASCII; released nodes decode them as
/// strings.
pub type Headers<'a> = Vec<(&'a [u8], &'a [u8])>;

/// Serializes headers as byte strings, which is faster than serde's byte-by-byte default and gives the same
/// result.
fn headers<S: Serializer>(headers: &Headers<'_>, serializer: S) -> Result<S::Ok, S::Error> {
    struct Bytes<'a>(&'a [u8]);
    impl Serialize for Bytes<'_> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_bytes(self.0)
        }
    }
    serializer.collect_seq(headers.iter().map(|(name, value)| (Bytes(name), Bytes(value))))
}

/// What ties a forwarded request to the node that it is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardAffinity {
    /// Opens a session: this node was chosen as its opener.
    Open,
    /// For the session that the request names in its `Mcp-Session-Id` header.
    Session,
    /// For the client's affinity key, which the ring assigns to this node.
    Key,
    /// For a task or state that an upstream of this node created.
    Pinned,
}

/// The class of a request, which determines whether it may be retried after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind {
    /// Running it twice may do damage.
    NotRepeatable,
    /// Read-only or idempotent.
    Repeatable,
    /// `tools/list`: its response says which tools may be called twice.
    ListsTools,
    /// `logging/setLevel`, `resources/subscribe` and `resources/unsubscribe`: they change the session's
    /// record.
    SetsLevel,
    Subscribes,
    Unsubscribes,
    /// A GET that resumes a call's response, valid only at the call's own upstream session.
    Resumes,
    /// `subscriptions/listen` or `events/stream`: its response is open until one side ends it.
    Listens,
}

/// The caller, as the entry node has determined it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// The route has no authentication.
    Anyone,
    /// An unauthenticated caller; the principal only groups its sessions for limits.
    Counted(Principal),
    /// An authenticated caller, or a node acting for the session's caller.
    Known(Principal),
}

impl Caller {
    /// Returns the principal whose sessions the caller may use, and that owns those it opens.
    pub fn principal(self) -> Principal {
        match self {
            Self::Known(principal) => principal,
            Self::Anyone | Self::Counted(_) => Principal::ANYONE,
        }
    }

    /// Returns the principal that the caller's new sessions are counted against.
    pub fn limit_key(self) -> Option<Principal> {
        match self {
            Self::Known(principal) | Self::Counted(principal) => Some(principal),
            Self::Anyone => None,
        }
    }
}

/// The values that a route's `headers` and `env` take from a request, by reference. A value is `None` if the caller
/// lacks it, and has no entry if it is unknown.
pub type CallerValueMap = BTreeMap<String, Option<String>>;

/// The head of a forwarded request; its body follows until the stream ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardHead<'a> {
    /// The fingerprint of the view that the entry node routed by.
    pub view: Fingerprint,
    pub route: RouteId,
    pub affinity: ForwardAffinity,
    pub kind: RequestKind,
    /// A unique id of the request, the same across retries.
    pub uid: u64,
    /// How many times the request was sent before; an earlier attempt may have reached this node.
    pub copies: u8,
    /// Whether an earlier attempt went to an owner that has ended, and may have run there.
    pub may_have_run: bool,
    pub caller: Caller,
    pub method: &'a str,
    /// Path and query as the client sent them.
    pub target: &'a str,
    #[serde(borrow, serialize_with = "headers")]
    pub headers: Headers<'a>,
    /// The client's address, for the log.
    #[serde(skip)]
    pub client: Option<IpAddr>,
    /// Whether the response should name its upstream. Only a node of 0.8.0 needs to be asked.
    #[serde(skip)]
    pub wants_upstream: bool,
    /// Whether to open a translated session if the server has no sessions.
    #[serde(skip)]
    pub wants_translation: bool,
    /// For how long the request has waited at its entry node. A short wait may be given as 0.
    #[serde(skip)]
    pub waited_ms: u64,
    /// The caller's values, which only the entry node can determine.
    #[serde(skip)]
    pub caller_values: Option<Cow<'a, CallerValueMap>>,
    /// The receiver's replica that gets this request, which already has the server's own path and session id.
    #[serde(skip)]
    pub replica: Option<UpstreamTag>,
    /// Set on a plain HTTP route. It also says that the sender reads framed bodies.
    #[serde(skip)]
    pub plain_client: Option<PlainClient>,
}

/// What the node that serves a plain HTTP request must know of the client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlainClient {
    /// The id of the connection, if it has carried a login.
    pub login: Option<u64>,
    pub is_first_request: bool,
    /// Whether each [`InterimResponse`] should be sent.
    pub takes_interims: bool,
    /// Whether the request's body is framed, so that it can end with trailers.
    pub is_body_framed: bool,
}

/// A response with a status of 1xx, which precedes the [`ForwardResponseHead`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterimResponse<'a> {
    pub status: u16,
    #[serde(borrow, serialize_with = "headers")]
    pub headers: Headers<'a>,
}

/// The head of the response; its body follows until the stream ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardResponseHead<'a> {
    pub view: Fingerprint,
    /// How many sessions the responding node owns; used for placement, and fresher than gossip.
    pub sessions: u32,
    pub status: u16,
    #[serde(borrow, serialize_with = "headers")]
    pub headers: Headers<'a>,
    /// The upstream that responded.
    #[serde(skip)]
    pub upstream: Option<Arc<str>>,
    /// Whether the responding node has the whole body, so that waiting for its end takes only the time of the transfer.
    #[serde(skip)]
    pub is_body_ready: bool,
    #[serde(skip)]
    pub is_body_framed: bool,
}

/// The response of a node that does not serve the request; the entry node routes it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotHere {
    pub hint: Option<NodeRef>,
    pub why: NotHereReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotHereReason {
    /// Another node owns the session or key.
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

impl NotHereReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotMine => "not_mine",
            Self::Parked => "parked",
            Self::Draining => "draining",
            Self::NoRoute => "no_route",
            Self::NoUpstream => "no_upstream",
        }
    }
}

/// The value of [`Field::Entry`].
pub(super) type EntryField = (Option<IpAddr>, bool);

impl WireMessage for ForwardHead<'_> {
    const KIND: FrameKind = FrameKind::ForwardHead;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        if self.client.is_some() || self.wants_upstream {
            fields.add(Field::Entry, &(self.client, self.wants_upstream));
        }
        if self.wants_translation {
            fields.add(Field::WantsTranslation, &true);
        }
        if self.waited_ms > 0 {
            fields.add(Field::Waited, &self.waited_ms);
        }
        if let Some(values) = &self.caller_values {
            fields.add(Field::CallerValues, values);
        }
        if let Some(replica) = self.replica {
            fields.add(Field::Replica, &replica.0);
        }
        if let Some(client) = &self.plain_client {
            fields.add(Field::PlainClient, client);
        }
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        // One pass, because every forwarded call runs this.
        for (number, value) in fields.iter() {
            if number == Field::Entry as u32 {
                (self.client, self.wants_upstream) = decode::<EntryField>(value).unwrap_or_default();
            } else if number == Field::WantsTranslation as u32 {
                self.wants_translation = self.affinity == ForwardAffinity::Open && decode(value) == Ok(true);
            } else if number == Field::Waited as u32 {
                self.waited_ms = decode(value).unwrap_or_default();
            } else if number == Field::CallerValues as u32 {
                self.caller_values = decode(value).ok();
            } else if number == Field::Replica as u32 {
                self.replica = decode(value).ok().map(UpstreamTag);
            } else if number == Field::PlainClient as u32 {
                self.plain_client = decode(value).ok();
            }
        }
    }
}

impl WireMessage for ForwardResponseHead<'_> {
    const KIND: FrameKind = FrameKind::ForwardResponseHead;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        if let Some(upstream) = &self.upstream {
            fields.add(Field::Upstream, upstream);
        }
        if self.is_body_ready {
            fields.add(Field::BodyIsReady, &true);
        }
        if self.is_body_framed {
            fields.add(Field::BodyIsFramed, &true);
        }
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        self.upstream = fields.get::<&str>(Field::Upstream).map(Arc::from);
        self.is_body_ready = fields.get(Field::BodyIsReady).unwrap_or_default();
        self.is_body_framed = fields.get(Field::BodyIsFramed).unwrap_or_default();
    }
}

impl WireMessage for InterimResponse<'_> {
    const KIND: FrameKind = FrameKind::InterimResponse;
}

wire_messages!(NotHere);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Tag};
    use crate::wire::codec;
    use crate::wire::codec::tests::assert_golden;
    use crate::wire::codec::tests::encoded_fields;

    fn forward_head() -> ForwardHead<'static> {
        ForwardHead {
            view: Fingerprint(7),
            route: RouteId(9),
            affinity: ForwardAffinity::Session,
            kind: RequestKind::Repeatable,
            uid: 1,
            copies: 0,
            may_have_run: false,
            caller: Caller::Anyone,
            method: "POST",
            target: "/",
            headers: Headers::new(),
            client: None,
            wants_upstream: false,
            wants_translation: false,
            waited_ms: 0,
            replica: None,
            plain_client: None,
            caller_values: None,
        }
    }

    #[test]
    fn forward_and_responses_match_golden_bytes() {
        let headers: Headers<'_> = vec![(b"accept", b"application/json"), (b"mcp-session-id", b"rw1.x")];
        let forward = ForwardHead {
            kind: RequestKind::ListsTools,
            uid: 300,
            copies: 1,
            may_have_run: true,
            caller: Caller::Counted(Principal([7; 16])),
            target: "/mcp",
            headers: headers.clone(),
            ..forward_head()
        };
        assert_golden(
            &forward,
            "01040000005207090102fb2c010101010707070707070707070707070707070704504f5354042f6d63700206616363657074106170706c69636174696f6e2f6a736f6e0e6d63702d73657373696f6e2d6964057277312e78",
        );

        let response = ForwardResponseHead {
            view: Fingerprint(7),
            sessions: 300,
            status: 200,
            headers,
            upstream: None,
            is_body_ready: false,
            is_body_framed: false,
        };
        assert_golden(
            &response,
            "01050000003307fb2c01c80206616363657074106170706c69636174696f6e2f6a736f6e0e6d63702d73657373696f6e2d6964057277312e78",
        );

        let hint = Some(NodeRef { tag: Tag(0x0102_0304), inc: Incarnation(5) });
        assert_golden(&NotHere { hint, why: NotHereReason::Draining }, "01060000000801fc040302010502");
        let not_here = NotHere { hint: None, why: NotHereReason::NoUpstream };
        assert_golden(&not_here, "0106000000020004");
        let listens =
            ForwardHead { affinity: ForwardAffinity::Pinned, kind: RequestKind::Listens, ..forward_head() };
        assert_golden(&listens, "010400000010070903070100000004504f5354012f00");
        let known = ForwardHead { caller: Caller::Known(Principal([7; 16])), ..listens };
        let golden = "0104000000200709030701000002".to_owned() + &"07".repeat(16) + "04504f5354012f00";
        assert_golden(&known, &golden);
    }

    #[test]
    fn caller_values_match_golden_bytes() {
        let values = CallerValueMap::from([("a".into(), Some("1".into())), ("b".into(), None)]);
        let forward = ForwardHead { caller_values: Some(Cow::Owned(values)), ..forward_head() };
        assert_eq!(encoded_fields(&forward), b"\x0f\x09\x02\x01a\x01\x011\x01b\x00");

        let frame = codec::encode_frame(&forward).expect("short enough");
        assert_eq!(codec::read::<ForwardHead<'_>>(&frame).expect("a message"), forward);
    }

    #[test]
    fn plain_client_and_interim_response_match_golden_bytes() {
        let client = PlainClient {
            login: Some(7),
            is_first_request: false,
            takes_interims: true,
            is_body_framed: true,
        };
        let forward = ForwardHead { plain_client: Some(client), ..forward_head() };
        assert_eq!(encoded_fields(&forward), b"\x1b\x05\x01\x07\x00\x01\x01");
        let frame = codec::encode_frame(&forward).expect("short enough");
        assert_eq!(codec::read::<ForwardHead<'_>>(&frame).expect("a message"), forward);

        assert_golden(
            &InterimResponse { status: 103, headers: vec![(b"a", b"b")] },
            "013900000006670101610162",
        );
    }

    #[test]
    fn client_address_and_upstream_need_extension_fields() {
        let client = Some(IpAddr::from([10, 1, 2, 3]));
        let forward = ForwardHead { client, wants_upstream: true, ..forward_head() };
        let upstream = Some("http://10.0.0.7:3001/mcp".into());
        let response = ForwardResponseHead {
            view: Fingerprint(7),
            sessions: 0,
            status: 200,
            headers: Headers::new(),
            upstream,
            is_body_ready: true,
            is_body_framed: false,
        };

        let frame = codec::encode_frame(&forward).expect("short enough");
        let read = codec::read::<ForwardHead<'_>>(&frame).expect("a message");
        assert_eq!((read.client, read.wants_upstream), (client, true));
        let frame = codec::encode_frame(&response).expect("short enough");
        let read = codec::read::<ForwardResponseHead<'_>>(&frame).expect("a message");
        assert_eq!((read.upstream, read.is_body_ready), (response.upstream, true));
    }
}
