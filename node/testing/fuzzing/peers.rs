//! Fuzz target for input from other Ringway processes that `codec` doesn't cover: tunnel frames, control datagrams,
//! framed bodies, gossip values, and the guardian's spawn requests and reports.

use ringway_cluster::announcements::{Announcement, Values};
use ringway_cluster::forgotten::Declarations;
use ringway_host::stdio::guardian::wire::{SpawnRequest, WardenReport};
use ringway_lifecycle::membership::retirements::Retirements;

pub(super) const TOKENS: &[&str] = &[
    "\0\0\0\0\x01",
    "\x01\0\0\0\x08a: b\r\n\r\n",
    "\0",
    "\0\x02\0\x03@bc",
    "\x10",
    "@",
    " ",
    ",",
    ".",
    "[",
    "a.1 ",
    "18446744073709551615",
];

pub fn peers(input: &[u8]) {
    ringway_peer::fuzzing::check_tunnel(input);
    ringway_peer::fuzzing::check_datagrams(input);
    ringway_peer::fuzzing::check_framed_body(input);
    check_guardian_messages(input);
    if let Ok(text) = std::str::from_utf8(input) {
        check_gossip_values(text);
    }
}

fn check_guardian_messages(input: &[u8]) {
    if let Ok(request) = SpawnRequest::read(input) {
        assert_eq!(SpawnRequest::read(&*request.to_bytes().expect("it is short")).ok(), Some(request));
    }
    if let Some(&bytes) = input.first_chunk() {
        assert!(WardenReport::from_bytes(bytes).is_none_or(|report| report.to_bytes() == bytes));
    }
}

fn check_gossip_values(text: &str) {
    let mut values = Values::default();
    values.set("forgotten", text);
    let declarations = Declarations::read(&values).expect("the key is set");
    declarations.write(&mut values);
    assert_eq!(Declarations::read(&values), Some(declarations));

    let received = Retirements::parse(text);
    let mut known = Retirements::default();
    known.merge(received.clone(), 1);
    assert!(
        known.retired().eq(received.retired()) && !known.merge(received.clone(), 1),
        "merging is idempotent"
    );

    for (upstream, _) in received.retired() {
        known.restore(upstream.clone(), 1);
    }
    known.merge(Retirements::default(), 1);
    assert_eq!(known.retired().count(), 0, "every retirement can be undone");
}
