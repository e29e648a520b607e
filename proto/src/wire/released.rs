//! Checks that the released formats of messages, records and session ids never change.

use super::*;
use crate::id::{Nonce, Principal, Tag, UpstreamPlace};
use serde::Serialize;
use serde_reflection::{ContainerFormat, Registry, Samples, Tracer, TracerConfig};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

const RULE: &str = "\
Released nodes, stored records and clients' ids have these forms (wire/released.txt):
- a new field is a `Field`, not a field of the struct;
- a new variant is at the end, and is sent only to nodes whose release knows it;
- a new message, field or variant gets its lines.
Nothing else may change, except names: those of types, variants and fields are not on the wire.";

macro_rules! trace {
    ($tracer:ident: $($type:ty),+ $(,)?) => {[$(
        $tracer.trace_type::<$type>(&Samples::new()).expect(stringify!($type)).0
    ),+]};
}

/// Formats the kind and type of each message.
macro_rules! messages {
    ($tracer:ident: $($message:ty),+ $(,)?) => {
        [$(format!("Kind {} {}\n", <$message>::KIND as u8, json(&trace!($tracer: $message)[0]))),+].concat()
    };
}

/// Formats the number and type of each field.
macro_rules! fields {
    ($tracer:ident: $($field:ident => $value:ty),+ $(,)?) => {
        [$(format!("Field {} {}\n", Field::$field as u32, json(&trace!($tracer: $value)[0]))),+].concat()
    };
}

#[test]
fn released_formats_are_unchanged() {
    let config = TracerConfig::default().default_string_value("a".into()).default_borrowed_str_value("a");
    let mut tracer = Tracer::new(config);
    trace_enums(&mut tracer);
    let messages = format_messages(&mut tracer);
    let fields = format_fields(&mut tracer);
    let types = format_registry(&tracer.registry().expect("every variant of every enum was met"));

    let current = [messages, fields, types].concat();
    let released = include_str!("released.txt");
    let changed = current.lines().zip(released.lines()).find(|(current, released)| current != released);
    assert!(current == released, "{RULE}\nFirst difference (now, released): {changed:?}\n\n{current}");
}

/// Tracing a type meets only the first variant of the enums inside it.
fn trace_enums(tracer: &mut Tracer) {
    let _ = trace!(tracer:
        IpAddr, SocketAddr, Lane, ForwardAffinity, RequestKind, Caller, NotHereReason, GoneReason, Phase, Reason,
        StartFailure, CommandFailure, StateFailure, Limit, LeaseMessageBody, VetoReason, RecordUpdate, SessionRole,
        SessionOrigin, SessionState, EndOutcome, ReplicaState, StateContent, UsageOrder, MemoryLoss,
    );
}

fn format_messages(tracer: &mut Tracer) -> String {
    messages!(tracer:
        Hello, HelloAck, ForwardHead<'_>, ForwardResponseHead<'_>, NotHere, Refusal, LeaseMessage, StoreRecords,
        RecordsStored, HandOverSession, SessionAccepted, FetchRecord, RecordFetched, ListSessions, SessionsListed,
        ExplainSession, SessionExplained, EndSession, EndSessionResponse, GetLoad, LoadReport, EventNotice<'_>,
        ListUpstreams, UpstreamsListed, AcquireCall, AcquireCallResponse, GetHistory, History, StateStream,
        ListReplicas, ReplicasListed, StoreCallCounts, CallCountsStored, GetRouteCalls, RouteCallsListed, GetStderr,
        StderrListed, GetCallerNames, CallerNamesListed, StoreLists, ListsStored, GetUsage, UsageReport,
        FetchVerdicts, VerdictsFetched, FindUnusedRoutes, UnusedRoutes, JsonQuery, JsonAnswer, OfferReplicas,
        ReplicasOffered, InterimResponse,
    )
}

fn format_fields(tracer: &mut Tracer) -> String {
    fields!(tracer:
        OfRecords => Vec<record::RecordFields>,
        UpstreamPlace => (u64, UpstreamPlace),
        Entry => forward::EntryField,
        Upstream => String,
        Servers => listing::ServersField,
        State => StateRef,
        Members => Vec<MemberSession>,
        ExpectedVerdicts => Vec<Verdict>,
        ListedMembers => listing::MembersField,
        ExportsState => bool,
        WantsTranslation => bool,
        CallerValues => CallerValueMap,
        IdleTime => u64,
        CallerAliases => BTreeMap<usize, CallerAlias>,
        BodyIsReady => bool,
        TakeoverAfter => Ms,
        StderrCallers => Vec<Option<Principal>>,
        ReplicaNode => (u64, Option<Tag>),
        Replica => u64,
        MemoryUse => (u32, MemoryUse),
        PathBelow => String,
        IsDraining => bool,
        Seating => Seating,
        PlainClient => PlainClient,
        BodyIsFramed => bool,
        UnreportedLoss => Option<MemoryLoss>,
        Leader => Nonce,
        SealedWith => u32,
        ChangingLists => u8,
        UnusedInEpoch => u32,
        ListedIds => listing::IdsField,
        Waited => u64,
        ListedReplicas => listing::ReplicasField,
    )
}

#[test]
fn stored_replacement_notices_are_unchanged() {
    let mut notices = ReplacementNotices::new(0);
    notices.tell(Principal([1; 16]));
    assert_eq!(json(&notices), r#"{"until_s":604800,"told":[16843009]}"#);
}

/// Formats one line for each type and each enum variant.
fn format_registry(registry: &Registry) -> String {
    let mut lines = Vec::new();
    for (name, container) in registry {
        if let ContainerFormat::Enum(variants) = container {
            let variant = |(number, variant)| format!("{name} {number} {}", json(variant));
            lines.extend(variants.iter().map(variant));
        } else {
            lines.push(format!("{name} {}", json(container)));
        }
    }
    lines.join("\n") + "\n"
}

fn json(format: &impl Serialize) -> String {
    serde_json::to_string(format).expect("a format is plain data")
}
