//! Messages for operator queries: list, explain and end sessions, and report a node's load.

use super::{ExtensionFields, Field, FieldReader, FieldWriter, FrameKind, GoneReason, Phase, WireMessage};
use crate::id::{Birth, NodeName, NodeRef, Nonce};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The approximate size limit of one page of sessions: half a frame. The last session may exceed it by 2 KiB.
pub const LISTED_LEN_MAX: usize = 64 * 1024;
/// A longer client name or version is truncated.
pub const CLIENT_LEN_MAX: usize = 64;
/// The size limit of an event's JSON, which holds a few numbers and names.
pub const EVENT_JSON_LEN_MAX: usize = 2 * 1024;

/// Requests up to `most` of a node's sessions in nonce order, starting at `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSessions {
    pub from: Nonce,
    pub limit: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionsListed {
    /// The digest of the verdicts that the node has applied. While digests differ between nodes, a session may be
    /// changing owners.
    pub digest: u64,
    pub sessions: Vec<SessionReport>,
    /// Whether more sessions follow this page.
    pub more: bool,
}

/// A session, as seen by its owner, its previous owner or a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionReport {
    pub nonce: Nonce,
    pub birth: Birth,
    pub epoch: u32,
    pub role: SessionRole,
    pub is_idle: bool,
    pub idle_s: u32,
    pub streams: u32,
    /// The client's self-reported name.
    pub client: Option<Arc<str>>,
    /// The MCP revision that the session uses.
    pub protocol: Option<Arc<str>>,
    /// Sent in an extension field.
    #[serde(skip)]
    pub server: ServerReport,
    /// The member sessions of a merged session. Sent in an extension field.
    #[serde(skip)]
    pub members: Vec<Nonce>,
    /// The name of the replica that has the session. Sent in an extension field.
    #[serde(skip)]
    pub replica: Option<Arc<str>>,
}

/// The status of a session's server process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerReport {
    /// Whether the server is stopped until the session's next request.
    pub is_asleep: bool,
    /// The length of its saved state in bytes, and when that last changed, in seconds since the Unix epoch.
    pub saved: Option<(u64, u32)>,
}

/// How a node is related to a session that it lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionRole {
    /// The node owns the session.
    Own,
    /// The node has handed the session over to `to`.
    Given { to: NodeRef },
    /// The node has a copy of the record. The verdicts assign the session to `owner`, which may not know that yet.
    Kept { owner: NodeRef },
}

impl SessionReport {
    /// The approximate length on the wire.
    pub fn wire_len(&self) -> usize {
        let upstream = self.birth.upstream.as_ref().map_or(0, |birth| birth.url.len() + birth.session.len());
        let labels =
            [&self.client, &self.protocol, &self.replica].into_iter().flatten().map(|label| label.len());
        112 + upstream
            + self.birth.fields.len()
            + labels.sum::<usize>()
            + size_of_val(self.members.as_slice())
    }
}

/// How a session came to its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionOrigin {
    Born,
    /// The previous owner ended, and this node had a copy.
    Inherited,
    /// The previous owner drained and handed the session over.
    Given,
    /// The previous owner ended, and a client's request made this node recover the session.
    Revived,
}

/// Requests a session's state at a node, and how the session got there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainSession {
    pub nonce: Nonce,
}

/// A session's state at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    /// The node owns the session in this epoch, and it was used recently.
    Live {
        epoch: u32,
    },
    Idle {
        epoch: u32,
        idle_s: u32,
    },
    /// The node has handed the session over to `to`.
    Moved {
        to: NodeRef,
    },
    Ended(GoneReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionExplained {
    pub state: SessionState,
    /// How the node got the session, if it is the owner.
    pub origin: Option<SessionOrigin>,
}

/// Asks a session's owner to end it, for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndSession {
    pub nonce: Nonce,
    pub birth: Birth,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndSessionResponse {
    pub outcome: EndOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndOutcome {
    /// The session was live, and the request has ended it.
    Ended,
    /// The session had already ended.
    Gone(GoneReason),
    /// The node does not own the session; the named node may.
    Elsewhere(Option<NodeRef>),
    /// The node can't tell at the moment whether it owns the session.
    Unsettled,
}

/// Requests a node's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetLoad {}

/// A node's load: counters since its start, and current values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReport {
    pub phase: Phase,
    pub is_leased: bool,
    pub live: u32,
    pub idle: u32,
    pub streams: u32,
    pub children: u32,
    pub requests: u64,
    pub forwards: Vec<ForwardReport>,
}

/// Requests that a node sent to another one, by outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardReport {
    pub to: NodeName,
    pub answered: u64,
    pub refused: u64,
    pub not_here: u64,
    pub unsent: u64,
}

/// An event that only its sender could observe. Delivery is best effort.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventNotice<'a> {
    pub by: NodeName,
    /// Milliseconds since the Unix epoch, by the sender's clock.
    pub at_ms: u64,
    pub kind: &'a str,
    /// A JSON object.
    pub facts: &'a str,
}

/// The value of [`Field::ListedMembers`]: the members of each merged session, with its index in the list.
pub(super) type MembersField = Vec<(u32, Vec<Nonce>)>;

/// The value of [`Field::Servers`]: each server's status, with the index of its session in the list.
pub(super) type ServersField = Vec<(u32, ServerReport)>;

/// The value of [`Field::ListedIds`]: each id's fields, with the index of its session in the list. The asking node seals
/// the ids again, and AES-GCM must not seal two different texts with one nonce.
pub(super) type IdsField = Vec<(u32, ExtensionFields)>;

/// The value of [`Field::ListedReplicas`]: each replica's name, with the index of its session in the list.
pub(super) type ReplicasField = Vec<(u32, Arc<str>)>;

impl WireMessage for SessionsListed {
    const KIND: FrameKind = FrameKind::SessionsListed;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        let servers = (0u32..).zip(&self.sessions).map(|(position, report)| (position, report.server));
        let reported: Vec<_> = servers.filter(|(_, server)| *server != ServerReport::default()).collect();
        if !reported.is_empty() {
            fields.add(Field::Servers, &reported);
        }
        let members = (0u32..).zip(&self.sessions).map(|(index, session)| (index, &session.members));
        let members: Vec<_> = members.filter(|(_, members)| !members.is_empty()).collect();
        if !members.is_empty() {
            fields.add(Field::ListedMembers, &members);
        }
        let ids = (0u32..).zip(&self.sessions).map(|(index, session)| (index, &session.birth.fields));
        let ids: Vec<_> = ids.filter(|(_, id_fields)| !id_fields.is_empty()).collect();
        if !ids.is_empty() {
            fields.add(Field::ListedIds, &ids);
        }
        let replicas = (0u32..).zip(&self.sessions);
        let replicas = Vec::from_iter(replicas.filter_map(|(index, it)| Some((index, it.replica.as_ref()?))));
        if !replicas.is_empty() {
            fields.add(Field::ListedReplicas, &replicas);
        }
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        for (position, server) in fields.get::<ServersField>(Field::Servers).unwrap_or_default() {
            if let Some(report) = self.sessions.get_mut(position as usize) {
                report.server = server;
            }
        }
        for (index, members) in fields.get::<MembersField>(Field::ListedMembers).unwrap_or_default() {
            if let Some(session) = self.sessions.get_mut(index as usize) {
                session.members = members;
            }
        }
        for (index, id_fields) in fields.get::<IdsField>(Field::ListedIds).unwrap_or_default() {
            if let Some(session) = self.sessions.get_mut(index as usize) {
                session.birth.fields = id_fields;
            }
        }
        for (index, replica) in fields.get::<ReplicasField>(Field::ListedReplicas).unwrap_or_default() {
            if let Some(session) = self.sessions.get_mut(index as usize) {
                session.replica = Some(replica);
            }
        }
    }
}

wire_messages!(
    ListSessions,
    ExplainSession,
    SessionExplained,
    EndSession,
    EndSessionResponse,
    GetLoad,
    LoadReport
);

impl WireMessage for EventNotice<'_> {
    const KIND: FrameKind = FrameKind::EventNotice;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, RouteId, Tag, UpstreamBirth};
    use crate::wire::codec::tests::assert_golden;
    use crate::wire::codec::tests::encoded_fields;
    use crate::wire::codec::{self, PAYLOAD_LEN_MAX};

    fn birth(upstream: Option<UpstreamBirth>) -> Birth {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        Birth { upstream, ..Birth::new(3, opener, RouteId(4)) }
    }

    fn report(upstream: Option<UpstreamBirth>, client: &str) -> SessionReport {
        SessionReport {
            nonce: Nonce([9; 12]),
            birth: birth(upstream),
            epoch: 2,
            role: SessionRole::Own,
            is_idle: true,
            idle_s: 61,
            streams: 1,
            client: Some(client.into()),
            protocol: Some("2025-11-25".into()),
            server: ServerReport::default(),
            members: Vec::new(),
            replica: None,
        }
    }

    #[test]
    fn member_sessions_are_encoded_in_an_extension_field() {
        let merged = SessionReport { members: vec![Nonce([7; 12])], ..report(None, "b") };
        let listed = SessionsListed { digest: 0, sessions: vec![report(None, "a"), merged], more: false };
        assert_eq!(encoded_fields(&listed), [&[12, 15, 1, 1, 1][..], &[7; 12]].concat());
        let mut read = listed.clone();
        read.sessions[1].members.clear();
        read.apply_fields(FieldReader::parse(&encoded_fields(&listed)).expect("fields"));
        assert_eq!(read, listed);
    }

    #[test]
    fn operator_messages_match_golden_bytes() {
        let nonce = Nonce([9; 12]);
        assert_golden(&ListSessions { from: nonce, limit: 300 }, GOLDEN[0]);
        let listed = SessionsListed { digest: 7, sessions: vec![report(None, "c/1")], more: true };
        assert_golden(&listed, GOLDEN[1]);
        assert_golden(&ExplainSession { nonce }, GOLDEN[2]);

        let state = SessionState::Live { epoch: 2 };
        assert_golden(&SessionExplained { state, origin: Some(SessionOrigin::Given) }, GOLDEN[3]);
        assert_golden(&EndSession { nonce, birth: birth(None) }, GOLDEN[4]);
        assert_golden(&EndSessionResponse { outcome: EndOutcome::Gone(GoneReason::Deleted) }, GOLDEN[5]);
        assert_golden(&GetLoad {}, GOLDEN[6]);

        let to = "b".parse().expect("a plain name");
        let forwards = vec![ForwardReport { to, answered: 1, refused: 2, not_here: 3, unsent: 4 }];
        let load = LoadReport {
            phase: Phase::Draining,
            is_leased: true,
            live: 1,
            idle: 2,
            streams: 3,
            children: 4,
            requests: 300,
            forwards,
        };
        assert_golden(&load, GOLDEN[7]);
        let by = "a".parse().expect("a plain name");
        assert_golden(&EventNotice { by, at_ms: 5, kind: "parked", facts: "{}" }, GOLDEN[8]);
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
    fn server_status_and_replica_travel_in_fields() {
        let server = ServerReport { is_asleep: true, saved: Some((300, 7)) };
        let replica = Some("http://u/".into());
        let sessions = vec![report(None, "a"), SessionReport { server, replica, ..report(None, "b") }];
        let listed = SessionsListed { digest: 7, sessions, more: false };
        let frame = codec::encode_frame(&listed).expect("short enough");
        assert_eq!(codec::read(&frame), Ok(listed));
    }

    #[test]
    fn largest_session_page_fits_frame() {
        let upstream = UpstreamBirth { url: "u".repeat(512).into(), session: "s".repeat(1_024).into() };
        let one = report(Some(upstream), &"c".repeat(2 * CLIENT_LEN_MAX + 1));
        let count = LISTED_LEN_MAX / one.wire_len() + 1;
        let listed = SessionsListed { digest: u64::MAX, sessions: vec![one.clone(); count], more: true };
        let len = codec::encode_frame(&listed).expect("short enough").len();
        assert!(len < PAYLOAD_LEN_MAX && len <= count * one.wire_len() + 32, "{len} bytes");
    }
}
