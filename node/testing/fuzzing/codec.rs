//! Fuzz target for messages between nodes: every decoded message must survive a round trip.

use proto::wire::{
    AcquireCall, AcquireCallResponse, CallCountsStored, CallerNamesListed, CodecError, EndSession,
    EndSessionResponse, EventNotice, ExplainSession, FRAME_HEAD_LEN, FetchRecord, FetchVerdicts,
    FindUnusedRoutes, ForwardHead, ForwardResponseHead, FrameHead, FrameKind, GetCallerNames, GetHistory,
    GetLoad, GetRouteCalls, GetStderr, GetUsage, HandOverSession, Hello, HelloAck, History, InterimResponse,
    JsonAnswer, JsonQuery, LeaseMessage, ListReplicas, ListSessions, ListUpstreams, ListsStored, LoadReport,
    NotHere, OfferReplicas, RecordFetched, RecordsStored, Refusal, ReplicasListed, ReplicasOffered,
    RouteCallsListed, SessionAccepted, SessionExplained, SessionsListed, StateStream, StderrListed,
    StoreCallCounts, StoreLists, StoreRecords, UnusedRoutes, UpstreamsListed, UsageReport, VerdictsFetched,
    WireMessage, codec,
};

pub(super) const TOKENS: &[&str] = &[
    "\u{0}",
    "\u{1}",
    "\x01\x04\0\0\0",
    "127.0.0.1:7400",
    "accept",
    "mcp-session-id",
    "rw1.x",
    "POST",
    "/mcp",
];

/// Decodes the bytes as a frame, and as the payload of every message kind.
pub fn codec(bytes: &[u8]) {
    if let Some((head, payload)) = bytes.split_first_chunk::<FRAME_HEAD_LEN>() {
        match FrameHead::read(*head) {
            Ok(read) => {
                assert_eq!(read.write(), *head, "a head has only one encoding");
                assert!(read.len <= codec::PAYLOAD_LEN_MAX);
                assert_round_trip(read.kind, payload);
            }
            Err(error) => assert_ne!(error, CodecError::Malformed, "an invalid head has a specific error"),
        }
    }

    for kind in (0..=u8::MAX).flat_map(FrameKind::try_from) {
        assert_round_trip(kind, bytes);
    }
}

/// Checks the round trip of one message type. A macro, since messages borrow from their frames.
macro_rules! check {
    ($message:ty, $payload:expr) => {
        if let Ok(read) = codec::decode_payload::<$message>(<$message>::KIND, $payload) {
            let frame = codec::encode_frame(&read).expect("a decoded message fits into a frame");
            let again: $message = codec::read(&frame).expect("its own frame");
            assert_eq!(again, read);
            let encoded = codec::encode_frame(&again);
            assert_eq!(encoded.as_deref(), Ok(&*frame), "a message has one frame");
        }
    };
}

fn assert_round_trip(kind: FrameKind, payload: &[u8]) {
    match kind {
        FrameKind::Hello => check!(Hello, payload),
        FrameKind::HelloAck => check!(HelloAck, payload),
        FrameKind::Gossip => {} // chitchat's own bytes
        FrameKind::ForwardHead => check!(ForwardHead<'_>, payload),
        FrameKind::ForwardResponseHead => check!(ForwardResponseHead<'_>, payload),
        FrameKind::InterimResponse => check!(InterimResponse<'_>, payload),
        FrameKind::NotHere => check!(NotHere, payload),
        FrameKind::Refusal => check!(Refusal, payload),
        FrameKind::LeaseMessage => check!(LeaseMessage, payload),
        FrameKind::StoreRecords => check!(StoreRecords, payload),
        FrameKind::RecordsStored => check!(RecordsStored, payload),
        FrameKind::HandOverSession => check!(HandOverSession, payload),
        FrameKind::SessionAccepted => check!(SessionAccepted, payload),
        FrameKind::FetchRecord => check!(FetchRecord, payload),
        FrameKind::RecordFetched => check!(RecordFetched, payload),
        FrameKind::AcquireCall => check!(AcquireCall, payload),
        FrameKind::AcquireCallResponse => check!(AcquireCallResponse, payload),
        FrameKind::GetHistory => check!(GetHistory, payload),
        FrameKind::History => check!(History, payload),
        FrameKind::ListSessions => check!(ListSessions, payload),
        FrameKind::SessionsListed => check!(SessionsListed, payload),
        FrameKind::ExplainSession => check!(ExplainSession, payload),
        FrameKind::SessionExplained => check!(SessionExplained, payload),
        FrameKind::EndSession => check!(EndSession, payload),
        FrameKind::EndSessionResponse => check!(EndSessionResponse, payload),
        FrameKind::GetLoad => check!(GetLoad, payload),
        FrameKind::LoadReport => check!(LoadReport, payload),
        FrameKind::EventNotice => check!(EventNotice<'_>, payload),
        FrameKind::ListReplicas => check!(ListReplicas, payload),
        FrameKind::ReplicasListed => check!(ReplicasListed, payload),
        FrameKind::ReplicasOffered => check!(ReplicasOffered, payload),
        FrameKind::OfferReplicas => check!(OfferReplicas, payload),
        FrameKind::StoreCallCounts => check!(StoreCallCounts, payload),
        FrameKind::CallCountsStored => check!(CallCountsStored, payload),
        FrameKind::GetRouteCalls => check!(GetRouteCalls, payload),
        FrameKind::RouteCallsListed => check!(RouteCallsListed, payload),
        FrameKind::JsonQuery => check!(JsonQuery, payload),
        FrameKind::JsonAnswer => check!(JsonAnswer, payload),
        FrameKind::GetStderr => check!(GetStderr, payload),
        FrameKind::StderrListed => check!(StderrListed, payload),
        FrameKind::GetCallerNames => check!(GetCallerNames, payload),
        FrameKind::CallerNamesListed => check!(CallerNamesListed, payload),
        FrameKind::GetUsage => check!(GetUsage, payload),
        FrameKind::UsageReport => check!(UsageReport, payload),
        FrameKind::FetchVerdicts => check!(FetchVerdicts, payload),
        FrameKind::VerdictsFetched => check!(VerdictsFetched, payload),
        FrameKind::FindUnusedRoutes => check!(FindUnusedRoutes, payload),
        FrameKind::UnusedRoutes => check!(UnusedRoutes, payload),
        FrameKind::StoreLists => check!(StoreLists, payload),
        FrameKind::ListsStored => check!(ListsStored, payload),
        FrameKind::ListUpstreams => check!(ListUpstreams, payload),
        FrameKind::UpstreamsListed => check!(UpstreamsListed, payload),
        FrameKind::StateStream => check!(StateStream, payload),
    }
}
