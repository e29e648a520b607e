//! Fuzz target for SSE streams: parsing follows the standard regardless of chunk boundaries, and prefixed event ids map
//! back to their stream.

use super::cuts::split_into_chunks;
use super::reference;
use bytes::Bytes;
use ringway_bridge::EventId;
use ringway_gateway::front::response::call_ids::{CallIds, IdMarking, Resumption};
use ringway_gateway::front::response::events::{EventTracker, StreamRole};
use ringway_gateway::sessions::event_ids::EventIdMark;
use ringway_gateway::sessions::stream_readers::SessionStream;
use ringway_mcp::{self as mcp, Calls, EventAssembler, IdPrefixer};

pub(super) const TOKENS: &[&str] = &[
    "data: ",
    "data:",
    "data",
    "id: ",
    "id:",
    "id",
    "event: ",
    "event: endpoint",
    ": ping",
    "\n",
    "\r\n",
    "\r",
    "\n\n",
    "\r\n\r\n",
    "rw2s.",
    "rw1c1f.",
    "rwqNw.",
    "{\"jsonrpc\":\"2.0\"}",
    "{\"id\":7,\"result\":{}}",
    "retry: 1",
    "\nid: ab-3-1\n",
    "\u{feff}",
];

pub fn events(input: &[u8]) {
    let (text, chunks) = split_into_chunks(input);
    let whole = parse_events(&[text]);
    let split = parse_events(&chunks);
    assert_eq!(whole, split, "the same events wherever they are cut");
    let expected: Vec<_> = reference::events(text).into_iter().filter(is_non_empty).collect();
    assert_eq!(whole, expected, "the events differ from the reference parser's");

    let mut tracker = EventTracker::new(StreamRole::Standalone, Calls::None);
    let relayed: Vec<u8> =
        chunks.iter().filter_map(|chunk| tracker.push(Bytes::copy_from_slice(chunk))).flatten().collect();
    assert!(
        text.starts_with(&relayed) && parse_events(&[&relayed]) == whole,
        "the client gets every complete event"
    );

    for id in whole.iter().filter_map(|event| EventId::parse(event.id.as_ref()?)) {
        assert_eq!(EventId::parse(id.to_string().as_bytes()), Some(id));
    }

    for receipt in [None, Some("receipt")] {
        assert_call_ids_preserve_messages(&chunks, &whole, receipt);
    }
    if let Some(Resumption::Pending { calls, .. } | Resumption::Kept { calls, .. }) = Resumption::parse(text)
    {
        assert!(!calls.ids()[0].get().contains(['\n', '\r']), "an id can't end the event of its error");
    }

    let mark = EventIdMark {
        renewals: u32::from(input.first().copied().unwrap_or_default()),
        stream: SessionStream::Call(31),
    };
    let marked = prefix_ids(&mark, &[text]);
    let cut_and_marked = prefix_ids(&mark, &chunks);
    assert_eq!(marked, cut_and_marked, "the same ids wherever they are cut");
    assert_only_ids_differ(&mark, &whole, &parse_events(&[&marked]));

    if let Some((read, upstream_id)) = EventIdMark::parse(text) {
        assert_eq!([read.to_string().as_bytes(), upstream_id].concat(), text, "a mark has one spelling");
    }
}

fn assert_call_ids_preserve_messages(
    chunks: &[&[u8]],
    plain: &[reference::ReferenceEvent],
    receipt: Option<&str>,
) {
    let calls = Calls::One(serde_json::value::to_raw_value(&7).expect("a number"));
    let mut tracker = EventTracker::new(StreamRole::Response, calls.clone());
    let mut ids = CallIds::new(&calls, IdMarking { primes: false, wraps: true }).expect("a short id");
    if let Some(receipt) = receipt {
        ids = ids.preferring_receipt(chunks.len().is_multiple_of(2));
        ids.set_receipt(receipt);
    }
    tracker.set_call_ids(Some(ids));
    let relayed: Vec<u8> =
        chunks.iter().filter_map(|chunk| tracker.push(Bytes::copy_from_slice(chunk))).flatten().collect();
    let messages = |events: &[reference::ReferenceEvent]| -> Vec<_> {
        events.iter().map(|event| (event.name.clone(), event.data.clone())).collect()
    };
    assert_eq!(messages(&parse_events(&[&relayed])), messages(plain));
}

fn is_non_empty(event: &reference::ReferenceEvent) -> bool {
    *event != reference::ReferenceEvent::default()
}

fn parse_events(chunks: &[&[u8]]) -> Vec<reference::ReferenceEvent> {
    let mut assembler = EventAssembler::default();
    let mut events = Vec::new();
    let mut passed = 0;
    for chunk in chunks {
        let whole = assembler.push(chunk).expect("far below the bound");
        let mut read = 0;
        for event in mcp::split_events(&whole) {
            read += event.text.len();
            events.push(reference::ReferenceEvent {
                name: event.name.map(<[u8]>::to_vec),
                id: event.id.map(<[u8]>::to_vec),
                data: event.data.into_owned(),
            });
        }
        assert_eq!(read, whole.len(), "every byte belongs to an event");
        passed += read;
    }
    assert!(passed <= chunks.iter().map(|chunk| chunk.len()).sum());
    events.retain(is_non_empty);
    events
}

fn prefix_ids(mark: &EventIdMark, chunks: &[&[u8]]) -> Vec<u8> {
    let mut prefixer = IdPrefixer::new(&mark.to_string());
    let mut output = Vec::new();
    for chunk in chunks {
        output.extend_from_slice(&prefixer.advance(Bytes::copy_from_slice(chunk)));
    }
    output
}

fn assert_only_ids_differ(
    mark: &EventIdMark,
    plain: &[reference::ReferenceEvent],
    marked: &[reference::ReferenceEvent],
) {
    assert_eq!(plain.len(), marked.len());
    for (plain, marked) in plain.iter().zip(marked) {
        assert_eq!((&plain.name, &plain.data), (&marked.name, &marked.data));
        let Some(id) = plain.id.as_ref().filter(|id| !id.is_empty()) else {
            assert_eq!(plain.id, marked.id, "an empty id means none");
            continue;
        };
        let read = marked.id.as_deref().and_then(EventIdMark::parse);
        assert_eq!(read, Some((*mark, &**id)), "the id leads back to its stream");
    }
}
