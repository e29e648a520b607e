//! All message numbers and QUIC error codes. A number is never reused: removed messages stay listed.

/// The type of the message in a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::TryFrom)]
#[try_from(repr)]
#[repr(u8)]
pub enum FrameKind {
    Hello = 1,
    HelloAck = 2,
    /// A chitchat message, in chitchat's own encoding.
    Gossip = 3,
    ForwardHead = 4,
    ForwardResponseHead = 5,
    NotHere = 6,
    Refusal = 7,
    // 8 and 9 are removed: `ExplainSession` replaces them.
    /// A datagram about leases and verdicts.
    LeaseMessage = 10,
    StoreRecords = 11,
    RecordsStored = 12,
    HandOverSession = 13,
    SessionAccepted = 14,
    FetchRecord = 15,
    RecordFetched = 16,
    ListSessions = 17,
    SessionsListed = 18,
    ExplainSession = 19,
    SessionExplained = 20,
    EndSession = 21,
    EndSessionResponse = 22,
    GetLoad = 23,
    LoadReport = 24,
    /// An event observed by one node, broadcast for operators at the others.
    EventNotice = 25,
    ListUpstreams = 26,
    UpstreamsListed = 27,
    AcquireCall = 28,
    AcquireCallResponse = 29,
    GetHistory = 30,
    History = 31,
    // 32 and 33 are removed: `StateStream` replaces them.
    StateStream = 34,
    ListReplicas = 35,
    ReplicasListed = 36,
    StoreCallCounts = 37,
    CallCountsStored = 38,
    GetRouteCalls = 39,
    RouteCallsListed = 40,
    GetStderr = 41,
    StderrListed = 42,
    GetCallerNames = 43,
    CallerNamesListed = 44,
    StoreLists = 45,
    ListsStored = 46,
    GetUsage = 47,
    UsageReport = 48,
    FetchVerdicts = 49,
    VerdictsFetched = 50,
    FindUnusedRoutes = 51,
    UnusedRoutes = 52,
    JsonQuery = 53,
    JsonAnswer = 54,
    OfferReplicas = 55,
    ReplicasOffered = 56,
    InterimResponse = 57,
}

/// The error code of an aborted QUIC stream (RESET_STREAM and STOP_SENDING, RFC 9000, 19.4, 19.5). A clean end is a
/// FIN, and a lost connection has no code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StreamCode {
    /// The client disconnected; QUIC also sends this when a stream is dropped unread.
    ClientGone = 0,
    /// The upstream's response broke off.
    UpstreamBroke = 1,
    /// The frame could not be read.
    Malformed = 2,
    /// The node is draining, and the stream would not end by itself.
    Leaving = 3,
    /// A newer request has taken over the stream.
    Displaced = 4,
    /// The caller has lost the right to the response.
    Withdrawn = 5,
}

/// Why a QUIC connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CloseCode {
    /// The node is shutting down.
    Leaving = 0,
    /// The greeting was invalid.
    BadHello = 1,
    /// The node at the other end was declared dead, or is not the expected one.
    NotThePeer = 2,
    /// The secret that authenticated the connection was removed.
    OldSecret = 3,
    /// The connection is idle, and was replaced or is not needed.
    Unneeded = 4,
}
