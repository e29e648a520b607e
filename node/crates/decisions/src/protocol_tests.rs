//! Pins the values that all nodes must share.

use crate::ring::{Position, Ring};
use proto::id::{Incarnation, NodeName, NodeRef, Nonce, RouteId, Tag};
use proto::protocol::*;

const RULE: &str = "released nodes rely on this value: read the docs of proto::protocol before changing it";

#[test]
fn constants_are_unchanged() {
    assert_eq!((BEAT_INTERVAL, LEASE, SILENCE_TIMEOUT), (100, 1_200, 1_500), "{RULE}");
    assert_eq!((WITNESSES_MAX, POINTS_PER_NODE, VERDICTS_MAX), (7, 128, 10_000), "{RULE}");
}

#[test]
fn hashes_and_ring_positions_are_unchanged() {
    let name: NodeName = "a".parse().expect("a plain name");
    assert_eq!(Tag::from_name("ringway", &name), Tag(1_699_657_714), "{RULE}");
    assert_eq!(RouteId::from_path("/mcp"), RouteId(ROUTE), "{RULE}");
    assert_eq!(Position::for_session(Nonce([9; 12])), Position(SESSION), "{RULE}");
    assert_eq!(Position::for_key(b"key"), Position(KEY), "{RULE}");
    let nodes = (1..=5).map(|tag| NodeRef { tag: Tag(tag), inc: Incarnation(1) }).collect();
    let walk =
        Ring::from_nodes(nodes).successors(Position(SESSION)).map(|node| node.tag.0).collect::<Vec<_>>();
    assert_eq!(walk, WALK, "{RULE}");
}
const ROUTE: u32 = 1_626_074_139;
const SESSION: u64 = 1_998_720_844_623_657_012;
const KEY: u64 = 13_540_649_951_185_429_987;
const WALK: [u32; 5] = [5, 1, 4, 3, 2];
