//! Checks that the released formats of messages, records and session ids never change.

use super::*;
use crate::id::{Birth, Principal, Tag, UpstreamPlace};
use serde::Serialize;
use serde_reflection::{ContainerFormat, Registry, Samples, Tracer, TracerConfig};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

const RULE: &str = "\
Nodes of earlier versions read these forms (wire/released*.txt) and no others:
- a new field is a `Field`, not a field of the struct;
- a new variant is at the end, and `WireMessage::fallback` maps it for nodes that do not know it; then add its line.
Nothing else may change, except names: those of types, variants and fields are not on the wire.";

macro_rules! trace {
    ($tracer:ident: $($type:ty),+ $(,)?) => {[$(
        $tracer.trace_type::<$type>(&Samples::new()).expect(stringify!($type)).0
    ),+]};
}

#[test]
fn v0_1_formats_are_unchanged() {
    // Header names are no longer decoded as strings. A string is encoded as its bytes.
    let current = format_registry(&registry())
        .replace(r#""TUPLEARRAY":{"CONTENT":"BYTES","SIZE":2}"#, r#""TUPLE":["STR","BYTES"]"#);
    assert_unchanged(&current, include_str!("released.txt"));
}

/// Formats the kind and type of each message, and then the number and type of each field.
macro_rules! additions {
    ($tracer:ident: $($message:ty),+; $($field:expr => $value:ty),+ $(,)?) => {
        [
            $(format!("Kind {} {}\n", <$message>::KIND as u8, json(&trace!($tracer: $message)[0]))),+,
            $(format!("Field {} {}\n", $field as u32, json(&trace!($tracer: $value)[0]))),+
        ].concat()
    };
}

#[test]
fn v0_2_additions_are_unchanged() {
    let mut tracer = tracer();
    let _ = trace!(tracer: IpAddr, SocketAddr, ReplicaState);
    let additions = additions!(tracer:
        ListUpstreams, UpstreamsListed, AcquireCall, AcquireCallResponse, GetHistory, History, FetchFolder, FolderFetched;
        Field::OfRecords => Vec<record::RecordFields>,
        Field::UpstreamPlace => (u64, UpstreamPlace),
        Field::Entry => forward::EntryField,
        Field::Upstream => String,
        Field::SavedText => SavedText,
        Field::FolderCopy => FolderCopy,
        Field::Servers => listing::ServersField,
    );
    assert_unchanged(&(additions + &format_added_types(tracer)), include_str!("released_0_2_0.txt"));
}

#[test]
fn v0_3_additions_are_unchanged() {
    let mut tracer = tracer();
    let _ = trace!(tracer: StateContent);
    let additions = additions!(tracer:
        StateStream, ListReplicas, ReplicasListed;
        Field::State => StateRef,
        Field::Members => Vec<MemberSession>,
    );
    assert_unchanged(&(additions + &format_added_types(tracer)), include_str!("released_0_3_0.txt"));
}

#[test]
fn v0_4_additions_are_unchanged() {
    let mut tracer = tracer();
    let additions = additions!(tracer:
        StoreCallCounts, CallCountsStored, GetRouteCalls, RouteCallsListed, GetStderr, StderrListed, GetCallerNames,
        CallerNamesListed, StoreLists, ListsStored;
        Field::ExpectedVerdicts => Vec<Verdict>,
        Field::ListedMembers => listing::MembersField,
        Field::ExportsState => bool,
        Field::WantsTranslation => bool,
        Field::CallerValues => CallerValueMap,
    );
    assert_unchanged(&(additions + &format_added_types(tracer)), include_str!("released_0_4_0.txt"));
}

#[test]
fn v0_5_additions_are_unchanged() {
    let mut tracer = tracer();
    let _ = trace!(tracer: UsageOrder);
    let additions = additions!(tracer:
        GetUsage, UsageReport, FetchVerdicts, VerdictsFetched, FindUnusedRoutes, UnusedRoutes;
        Field::IdleTime => u64,
        Field::CallerAliases => BTreeMap<usize, CallerAlias>,
        Field::BodyIsReady => bool,
    );
    assert_unchanged(&(additions + &format_added_types(tracer)), include_str!("released_0_5_0.txt"));
}

#[test]
fn v0_6_additions_are_unchanged() {
    let mut tracer = tracer();
    let additions = additions!(tracer:
        JsonQuery, JsonAnswer;
        Field::TakeoverAfter => Ms,
        Field::StderrCallers => Vec<Option<Principal>>,
    );
    assert_unchanged(&(additions + &format_added_types(tracer)), include_str!("released_0_6_0.txt"));
}

#[test]
fn v0_7_additions_are_unchanged() {
    let mut tracer = tracer();
    let _ = trace!(tracer: SocketAddr, MemoryLoss);
    let additions = additions!(tracer:
        OfferReplicas, ReplicasOffered;
        Field::ReplicaNode => (u64, Option<Tag>),
        Field::Replica => u64,
        Field::MemoryUse => (u32, MemoryUse),
        Field::PathBelow => String,
        Field::IsDraining => bool,
    );
    assert_unchanged(&(additions + &format_added_types(tracer)), include_str!("released_0_7_0.txt"));
}

/// Formats the traced types that 0.1.0 lacks.
fn format_added_types(tracer: Tracer) -> String {
    let earlier = registry();
    let mut added = tracer.registry().expect("every variant of every enum was met");
    added.retain(|name, _| !earlier.contains_key(name));
    format_registry(&added)
}

fn assert_unchanged(current: &str, released: &str) {
    let changed = current.lines().zip(released.lines()).find(|(current, released)| current != released);
    assert!(current == released, "{RULE}\nFirst difference (now, released): {changed:?}\n\n{current}");
}

fn tracer() -> Tracer {
    Tracer::new(TracerConfig::default().default_string_value("a".into()).default_borrowed_str_value("a"))
}

/// Returns the formats of the 0.1.0 types.
fn registry() -> Registry {
    let mut tracer = tracer();
    let _ = trace!(tracer:
        Hello,
        HelloAck,
        ForwardHead<'_>,
        ForwardResponseHead<'_>,
        NotHere,
        Refusal,
        LeaseMessage,
        StoreRecords,
        RecordsStored,
        HandOverSession,
        SessionAccepted,
        FetchRecord,
        RecordFetched,
        ListSessions,
        SessionsListed,
        ExplainSession,
        SessionExplained,
        EndSession,
        EndSessionResponse,
        GetLoad,
        LoadReport,
        EventNotice<'_>,
        Birth,
        Lane,
        ForwardAffinity,
        RequestKind,
        Caller,
        NotHereReason,
        GoneReason,
        Phase,
        SocketAddr,
        Reason,
        StartFailure,
        CommandFailure,
        StateFailure,
        Limit,
        LeaseMessageBody,
        VetoReason,
        RecordUpdate,
        SessionRole,
        SessionOrigin,
        SessionState,
        EndOutcome,
    );
    tracer.registry().expect("every variant of every enum was met")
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
