//! Checks that the released formats of messages, records and session ids never change.

use super::*;
use crate::id::{Birth, UpstreamPlace};
use serde::Serialize;
use serde_reflection::{ContainerFormat, Registry, Samples, Tracer, TracerConfig};
use std::net::{IpAddr, SocketAddr};

const RULE: &str = "\
Nodes of earlier versions read these forms (wire/released*.txt) and no others:
- a new field is a `Field`, not a member of the type;
- a new variant is at the end, and `WireMessage::fallback` maps it for nodes that do not know it; then add its line.
Nothing else may change, except names: those of types, variants and members are not on the wire.";

macro_rules! trace {
    ($tracer:ident: $($type:ty),+ $(,)?) => {[$(
        $tracer.trace_type::<$type>(&Samples::new()).expect(stringify!($type)).0
    ),+]};
}

#[test]
fn v0_1_formats_are_unchanged() {
    // Header names are no longer decoded as strings. A string is encoded as its bytes.
    let now = format_registry(&registry())
        .replace(r#""TUPLEARRAY":{"CONTENT":"BYTES","SIZE":2}"#, r#""TUPLE":["STR","BYTES"]"#);
    assert_unchanged(&now, include_str!("released.txt"));
}

#[test]
fn v0_2_additions_are_unchanged() {
    let mut tracer = tracer();
    let mut now = String::new();
    let _ = trace!(tracer: IpAddr, SocketAddr, ReplicaState);
    macro_rules! messages {
        ($($type:ty),+) => {$(
            now += &format!("Kind {} {}\n", <$type>::KIND as u8, json(&trace!(tracer: $type)[0]));
        )+};
    }
    messages!(
        ListUpstreams,
        UpstreamsListed,
        AcquireCall,
        AcquireCallResponse,
        GetHistory,
        History,
        FetchFolder,
        FolderFetched
    );
    for (field, [format]) in [
        (Field::OfRecords, trace!(tracer: Vec<record::RecordFields>)),
        (Field::UpstreamPlace, trace!(tracer: (u64, UpstreamPlace))),
        (Field::Entry, trace!(tracer: forward::EntryField)),
        (Field::Upstream, trace!(tracer: String)),
        (Field::SavedText, trace!(tracer: SavedText)),
        (Field::FolderCopy, trace!(tracer: FolderCopy)),
        (Field::Servers, trace!(tracer: listing::ServersField)),
    ] {
        now += &format!("Field {} {}\n", field as u32, json(&format));
    }
    let earlier = registry();
    let mut added = tracer.registry().expect("every variant of every enum was met");
    added.retain(|name, _| !earlier.contains_key(name));
    assert_unchanged(&(now + &format_registry(&added)), include_str!("released_0_2_0.txt"));
}

fn assert_unchanged(now: &str, released: &str) {
    let changed = now.lines().zip(released.lines()).find(|(now, released)| now != released);
    assert!(now == released, "{RULE}\nFirst difference (now, released): {changed:?}\n\n{now}");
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
