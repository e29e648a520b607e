//! The messages between nodes.
//!
//! Every message is one frame ([`codec`]); its number is in [`FrameKind`]. A `ForwardHead` or `ForwardResponseHead` frame is followed by the
//! raw body, until its stream ends.
//!
//! Nodes of different releases interoperate (docs/internals/compatibility.md): the base encoding of a message never changes,
//! and additions follow it as [`ExtensionFields`].

/// Implements [`WireMessage`] for types that have the name of their [`FrameKind`], and no later additions.
macro_rules! wire_messages {
    ($($name:ident),+) => {
        $(impl $crate::wire::WireMessage for $name {
            const KIND: $crate::wire::FrameKind = $crate::wire::FrameKind::$name;
        })+
    };
}

mod announcement;
mod call_limit;
pub mod codec;
mod control;
mod forward;
mod hello;
mod history;
mod kinds;
mod lineage;
mod listing;
mod members;
mod memory;
mod phase;
#[cfg(test)]
mod properties;
mod query;
mod record;
mod refusal;
#[cfg(test)]
mod released;
mod replicas;
mod routes;
mod seating;
mod service;
mod state;
mod upstreams;
mod usage;
mod verdicts;

pub use crate::encoding::{ExtensionFields, Field, FieldReader, FieldWriter};
pub use announcement::{NodeInfo, OLDEST_RELEASE, version_numbers};
pub use call_limit::{AcquireCall, AcquireCallResponse, CallCount, CallCountsStored, StoreCallCounts};
pub use codec::{CodecError, FRAME_HEAD_LEN, FrameHead, WIRE_VERSION, WireMessage};
pub use control::{Ballot, LeaseMessage, LeaseMessageBody, Ms, Verdict, VetoReason, WitnessSet};
pub use forward::{
    Caller, CallerValueMap, ForwardAffinity, ForwardHead, ForwardResponseHead, Headers, InterimResponse,
    NotHere, NotHereReason, PlainClient, RequestKind,
};
pub use hello::{Hello, HelloAck, Lane};
pub use history::{GetHistory, History, HistoryLine};
pub use kinds::{CloseCode, FrameKind, StreamCode};
pub use lineage::{ClusterIdentity, Lineage, MoveMark, RestoreMark, Resumption};
pub use listing::{
    CLIENT_LEN_MAX, EVENT_JSON_LEN_MAX, EndOutcome, EndSession, EndSessionResponse, EventNotice,
    ExplainSession, ForwardReport, GetLoad, LISTED_LEN_MAX, ListSessions, LoadReport, ServerReport,
    SessionExplained, SessionOrigin, SessionReport, SessionRole, SessionState, SessionsListed,
};
pub use members::{ListsStored, MemberSession, StoreLists};
pub use memory::{MemoryLoss, MemoryUse};
pub use phase::Phase;
pub use query::{FramedQuery, JsonAnswer, JsonQuery};
pub use record::{
    FetchRecord, HandOverSession, INITIALIZE_LEN_MAX, ON_RECORD_LEN_MAX, RECORDS_LEN_MAX,
    RECORDS_PER_MESSAGE, Record, RecordFetched, RecordUpdate, RecordsStored, SessionAccepted, StoreRecords,
};
pub use refusal::{CommandFailure, GoneReason, Limit, Reason, Refusal, StartFailure, StateFailure};
pub use replicas::{
    ListReplicas, ListedReplica, OfferReplicas, OfferedReplica, ReplicasListed, ReplicasOffered,
};
pub use routes::{FindUnusedRoutes, UnusedRoutes};
pub use seating::{Electorate, Era, EraId, ROLL_ENTRIES_MAX, ROLL_NODES_MAX, Roll, Seat, Seating};
pub use service::{
    CallerAlias, CallerName, CallerNamesListed, GetCallerNames, GetRouteCalls, GetStderr, RouteCalls,
    RouteCallsListed, StderrLine, StderrListed,
};
pub use state::{
    ChunkHash, KeyDerivation, PastVersion, ReplacementNotices, StateContent, StateHead, StateId, StateLabel,
    StateRef, StateStream, StateTimeline, StateVersion, TimelineId,
};
pub use upstreams::{ListUpstreams, ReplicaError, ReplicaKey, ReplicaReport, ReplicaState, UpstreamsListed};
pub use usage::{ChildUsage, GetUsage, MemoryUsage, NodeUsage, UsageOrder, UsageReport};
pub use verdicts::{FetchVerdicts, VerdictsFetched};
