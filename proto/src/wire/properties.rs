//! Property tests: every message survives an encode/decode round trip.

use super::*;
use crate::id::{
    Birth, Fingerprint, Incarnation, NodeName, NodeRef, Nonce, Principal, RouteId, Tag, UpstreamBirth,
};
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

fn assert_round_trip<'a, M>(message: &M, frame: &'a mut Vec<u8>) -> Result<(), TestCaseError>
where
    M: WireMessage + Serialize + Deserialize<'a> + PartialEq + fmt::Debug,
{
    *frame = codec::encode_frame(message).expect("far below the bound");
    prop_assert_eq!(&codec::read::<M>(frame).expect("its own frame"), message);
    Ok(())
}

prop_compose! {
    fn node()(tag in any::<u32>(), inc in any::<u64>()) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(inc) }
    }
}

fn nodes() -> impl Strategy<Value = Vec<NodeRef>> {
    vec(node(), 0..8)
}

fn name() -> impl Strategy<Value = NodeName> {
    "[A-Za-z0-9._-]{1,64}".prop_map(|name| name.parse().expect("a plain name"))
}

prop_compose! {
    fn upstream()(url in ".{0,40}", session in ".{0,40}") -> UpstreamBirth {
        UpstreamBirth { url: url.into(), session: session.into() }
    }
}

/// Generates extension fields with numbers unknown to the current version.
fn fields() -> impl Strategy<Value = ExtensionFields> {
    vec((1_000u32..1_004, ".{0,9}"), 0..3).prop_map(|listed| {
        let mut fields = ExtensionFields::default();
        for (number, value) in &listed {
            fields.set_number(*number, value);
        }
        fields
    })
}

prop_compose! {
    fn birth()(
        minted_s in any::<u32>(), opener in node(), route in any::<u32>(), principal in any::<[u8; 16]>(),
        upstream in option::of(upstream()),
    ) -> Birth {
        Birth { minted_s, opener, route: RouteId(route), principal: Principal(principal), upstream, fields: ExtensionFields::default() }
    }
}

prop_compose! {
    fn record()(
        nonce in any::<[u8; 12]>(), birth in birth(), [epoch, rev, renewals, ttl_s] in any::<[u32; 4]>(),
        current_upstream in option::of(upstream()), initialize in vec(any::<u8>(), 0..100), log_level in option::of(".{0,9}"),
        subscriptions in btree_set(".{0,20}", 0..4), repeatable in btree_set(".{0,20}", 0..4),
        [fields, of_id] in [fields(), fields()],
    ) -> Arc<Record> {
        Arc::new(Record {
            nonce: Nonce(nonce), birth: Birth { fields: of_id, ..birth }, epoch, rev, current_upstream, renewals, initialize: initialize.into(),
            log_level: log_level.map(Into::into),
            subscriptions: subscriptions.into_iter().map(Into::into).collect(),
            repeatable: Arc::new(repeatable), ttl_s, fields,
        })
    }
}

fn gone_reason() -> impl Strategy<Value = GoneReason> {
    proptest::sample::select(vec![
        GoneReason::Forged,
        GoneReason::OtherRoute,
        GoneReason::Unknown,
        GoneReason::Deleted,
        GoneReason::Expired,
        GoneReason::LostUpstream,
        GoneReason::LostOwner,
    ])
}

fn record_update() -> impl Strategy<Value = RecordUpdate> {
    let nonce = || any::<[u8; 12]>().prop_map(Nonce);
    prop_oneof![
        record().prop_map(RecordUpdate::Live),
        (nonce(), gone_reason()).prop_map(|(nonce, why)| RecordUpdate::Ended { nonce, why }),
        (nonce(), any::<(u32, u32)>())
            .prop_map(|(nonce, version)| RecordUpdate::Elsewhere { nonce, version }),
    ]
}

prop_compose! {
    fn witness_set()(ver in any::<u32>(), witnesses in nodes(), before in option::of(nodes()), is_handing_over in any::<bool>()) -> WitnessSet {
        WitnessSet { ver, witnesses, before, is_handing_over }
    }
}

fn ballot() -> impl Strategy<Value = Ballot> {
    (any::<u32>(), node()).prop_map(|(n, by)| Ballot { n, by })
}

fn vote_rejection() -> impl Strategy<Value = VetoReason> {
    prop_oneof![
        Just(VetoReason::NoEvidence),
        ballot().prop_map(VetoReason::Promised),
        witness_set().prop_map(VetoReason::Newer)
    ]
}

fn lease_body() -> impl Strategy<Value = LeaseMessageBody> {
    let proposal = || (node(), ballot(), any::<u32>(), nodes(), nodes());
    let verdict = (node(), nodes()).prop_map(|(over, heirs)| Verdict { over, heirs });
    prop_oneof![
        any::<(u64, u64, Option<u64>)>().prop_map(|(sent, digest, takeover_after)| LeaseMessageBody::Beat {
            sent,
            digest,
            takeover_after
        }),
        any::<(u64, u32, u64, Option<u64>)>().prop_map(|(sent, stored, digest, takeover_after)| {
            LeaseMessageBody::Acked { sent, stored, digest, takeover_after }
        }),
        Just(LeaseMessageBody::Fenced),
        witness_set().prop_map(|set| LeaseMessageBody::Declare { set }),
        any::<u32>().prop_map(|ver| LeaseMessageBody::Stored { ver }),
        proposal().prop_map(|(over, ballot, ver, without, _)| LeaseMessageBody::Prepare {
            over,
            ballot,
            ver,
            without
        }),
        (node(), ballot(), option::of((ballot(), nodes())))
            .prop_map(|(over, ballot, accepted)| LeaseMessageBody::Promised { over, ballot, accepted }),
        proposal().prop_map(|(over, ballot, ver, without, heirs)| LeaseMessageBody::Accept {
            over,
            ballot,
            ver,
            without,
            heirs
        }),
        proposal().prop_map(|(over, ballot, ..)| LeaseMessageBody::Accepted { over, ballot }),
        (node(), ballot(), vote_rejection()).prop_map(|(over, ballot, why)| LeaseMessageBody::No {
            over,
            ballot,
            why
        }),
        vec(verdict, 0..5).prop_map(LeaseMessageBody::Verdicts),
    ]
}

fn reason() -> impl Strategy<Value = Reason> {
    let plain = proptest::sample::select(vec![
        Reason::OwnerLost,
        Reason::OwnerUnreachable,
        Reason::OwnerBroke,
        Reason::UpstreamUnreachable,
        Reason::UpstreamBroke,
        Reason::UpstreamInvalid,
        Reason::Overloaded,
        Reason::Moved,
        Reason::AnswerLost,
        Reason::NoUpstream,
    ]);
    prop_oneof![plain, any::<u16>().prop_map(Reason::UpstreamStatus)]
}

fn headers() -> impl Strategy<Value = Vec<(String, Vec<u8>)>> {
    vec(("[a-z-]{1,20}", vec(any::<u8>(), 0..40)), 0..10)
}

fn borrowed(headers: &[(String, Vec<u8>)]) -> Headers<'_> {
    headers.iter().map(|(name, value)| (name.as_bytes(), value.as_slice())).collect()
}

fn caller() -> impl Strategy<Value = Caller> {
    prop_oneof![
        Just(Caller::Anyone),
        any::<[u8; 16]>().prop_map(|digest| Caller::Counted(Principal(digest))),
        any::<[u8; 16]>().prop_map(|digest| Caller::Known(Principal(digest))),
    ]
}

const AFFINITIES: [ForwardAffinity; 4] =
    [ForwardAffinity::Open, ForwardAffinity::Session, ForwardAffinity::Key, ForwardAffinity::Pinned];
const REQUEST_KINDS: [RequestKind; 8] = [
    RequestKind::NotRepeatable,
    RequestKind::Repeatable,
    RequestKind::ListsTools,
    RequestKind::SetsLevel,
    RequestKind::Subscribes,
    RequestKind::Unsubscribes,
    RequestKind::Resumes,
    RequestKind::Listens,
];
const NOT_HERE: [NotHereReason; 5] = [
    NotHereReason::NotMine,
    NotHereReason::Parked,
    NotHereReason::Draining,
    NotHereReason::NoRoute,
    NotHereReason::NoUpstream,
];

proptest! {
    #[test]
    fn lease_messages_round_trip(from in node(), to in node(), body in lease_body(), is_draining in any::<bool>()) {
        assert_round_trip(&LeaseMessage { from, to, body, is_draining, seating: None }, &mut Vec::new())?;
    }

    #[test]
    fn record_messages_round_trip(
        from in node(), to in node(), items in vec(record_update(), 0..4), record in record(), item in option::of(record_update()),
    ) {
        let nonce = record.nonce;
        // The estimated length decides how many records fit into a message.
        let len = codec::encode_frame(&HandOverSession { from, to, record: record.clone(), expected: Vec::new(), idle_ms: None }).expect("short").len();
        prop_assert!(len <= record.wire_len() + 64, "{len} bytes, {} announced", record.wire_len());
        assert_round_trip(&StoreRecords { from, to, items }, &mut Vec::new())?;
        let expected = vec![Verdict { over: from, heirs: vec![to] }];
        assert_round_trip(&HandOverSession { from, to, record, expected, idle_ms: Some(7) }, &mut Vec::new())?;
        assert_round_trip(&FetchRecord { nonce }, &mut Vec::new())?;
        assert_round_trip(&RecordFetched { item }, &mut Vec::new())?;
        assert_round_trip(&RecordsStored {}, &mut Vec::new())?;
        assert_round_trip(&SessionAccepted {}, &mut Vec::new())?;
    }

    #[test]
    fn forwarded_request_and_response_round_trip(
        [view, uid] in any::<[u64; 2]>(), [route, sessions] in any::<[u32; 2]>(), affinity in 0usize..4, kind in 0usize..8,
        copies in any::<u8>(), may_have_run in any::<bool>(), caller in caller(),
        method in "[A-Z]{1,8}", target in "/.{0,60}", headers in headers(), status in any::<u16>(),
        client in option::of(any::<std::net::IpAddr>()), wants_upstream in any::<bool>(), upstream in option::of(".{0,60}"),
    ) {
        let view = Fingerprint(view);
        let headers = borrowed(&headers);
        let forward = ForwardHead {
            view, route: RouteId(route), affinity: AFFINITIES[affinity], kind: REQUEST_KINDS[kind], uid, copies, may_have_run,
            caller, method: &method, target: &target, headers: headers.clone(), client,
            wants_upstream,
            wants_translation: false,
            waited_ms: 0,
            replica: None,
            plain_client: None,
            caller_values: None,
        };
        assert_round_trip(&forward, &mut Vec::new())?;
        let response = ForwardResponseHead { view, sessions, status, headers, upstream: upstream.map(Into::into), is_body_ready: false, is_body_framed: false };
        assert_round_trip(&response, &mut Vec::new())?;
    }

    #[test]
    fn refusals_and_session_states_round_trip(
        hint in option::of(node()), why in 0usize..5, gone in gone_reason(), reason in reason(), may_have_run in any::<bool>(),
        [epoch, idle_s] in any::<[u32; 2]>(), to in node(),
    ) {
        assert_round_trip(&NotHere { hint, why: NOT_HERE[why] }, &mut Vec::new())?;
        assert_round_trip(&Refusal::Gone(gone), &mut Vec::new())?;
        assert_round_trip(&Refusal::Undelivered { reason, may_have_run }, &mut Vec::new())?;
        for state in [
            SessionState::Live { epoch },
            SessionState::Idle { epoch, idle_s },
            SessionState::Moved { to },
            SessionState::Ended(gone),
        ] {
            assert_round_trip(&SessionExplained { state, origin: None }, &mut Vec::new())?;
        }
    }

    #[test]
    fn greetings_round_trip(
        lane in 0usize..3, name in name(), node in node(), ip in any::<std::net::IpAddr>(), port in any::<u16>(),
        known_inc in any::<u64>(),
    ) {
        let lane = [Lane::Control, Lane::Calls, Lane::Streams][lane];
        assert_round_trip(&Hello { lane, name: name.clone(), node, advertise: (ip, port).into() }, &mut Vec::new())?;
        assert_round_trip(&HelloAck { name, node, known_inc }, &mut Vec::new())?;
    }
}
