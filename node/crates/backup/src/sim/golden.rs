//! Pins repository format 1. `format-1.txt` holds each object's name and content as 0.4.0 writes them, and
//! `format-1-claims.txt` holds the claims as 0.5.0 writes them. Neither file may ever change.

use super::world::{Version, World, pass};
use crate::catalog::{Catalog, Generation, Label, ObjectUse, Snapshot};
use crate::claims::Claims;
use crate::format::{BlockRef, Location, ObjectId, decode, encode, table_hash};
use proto::wire::{StateId, StateVersion};
use ringway_runtime::MutexExt;

fn world_with(objects: &str) -> World {
    let world = World::new(0);
    for (name, hex) in objects.lines().filter_map(|line| line.split_once(' ')) {
        let byte = |index| u8::from_str_radix(&hex[index..index + 2], 16).expect("hexadecimal");
        let data = (0..hex.len()).step_by(2).map(byte).collect();
        world.bucket.memory.objects.locked().insert(name.to_owned(), (data, 0));
    }
    world
}

async fn released_world() -> (World, StateId) {
    let world = world_with(include_str!("format-1.txt"));
    let id = world.repository().list(0).await.expect("a list").states[0].id.parse().expect("an id");
    (world, id)
}

#[tokio::test]
async fn reads_format_1() {
    let (world, id) = released_world().await;
    let state = world.repository().list(0).await.expect("a list").states.remove(0);
    assert_eq!((&*state.route, state.caller_name.as_deref()), ("/file-caller", Some("ann")));
    assert_eq!(world.repository().verify(id).await.expect("intact").snapshots, 1);
}

/// Uploads the released state again. Salts are random, so this compares the blocks after decryption.
#[tokio::test(start_paused = true)]
async fn writes_format_1() {
    let (released, id) = released_world().await;
    let mut tip = released.repository().read_tip(id).await.expect("a tip");
    let read = |world: &World, BlockRef { location, hash }: &BlockRef| {
        let object = &world.bucket.memory.objects.locked()[&location.object.name_in(&tip.folder)].0;
        let block = &object[location.offset as usize..][..location.len as usize];
        world.repository().keys.open(hash, block).expect("a block at the released position")
    };
    let entries = |block: &BlockRef| decode::<Vec<BlockRef>>(&read(&released, block)).expect("a list");
    let generation = &tip.catalog.generations[0];
    let snapshot = generation.snapshots[0];
    let table = BlockRef { location: snapshot.table, hash: table_hash(&snapshot.root) };
    let pages = entries(&table);
    let chunks: Vec<_> = pages.iter().flat_map(entries).collect();

    let mut state = Version::default();
    state.replace(Some(snapshot.root), chunks.iter().map(|chunk| read(&released, chunk)).collect());
    state.hashes = chunks.iter().map(|chunk| chunk.hash).collect();
    state.head.version = generation.version;
    state.head.label = generation.label.state().expect("a label");
    state.head.len = snapshot.len;
    let current = World::new(0);
    let node = current.start_node(0);
    node.store(id, &state);
    pass(4).await;

    for block in [chunks, pages, vec![table]].concat() {
        assert_eq!(read(&current, &block), read(&released, &block));
    }
    let written = current.repository().read_tip(id).await.expect("a tip").catalog;
    tip.catalog.generations[0].snapshots[0].time_s = written.generations[0].snapshots[0].time_s;
    let released_len = encode(&tip.catalog).len();
    let (label, released_label) = (&written.generations[0].label, &mut tip.catalog.generations[0].label);
    (released_label.writer, released_label.changes) = (label.writer, label.changes);
    assert_eq!(written, tip.catalog);
    let objects = current.bucket.memory.objects.locked();
    assert!(objects["meta/format"].0.starts_with(b"ringway backup 1\n"));
    for (name, (data, _)) in released.bucket.memory.objects.locked().iter() {
        let added_len = if name.ends_with(".commit") { encode(&written).len() - released_len } else { 0 };
        assert_eq!(objects[name].0.len(), data.len() + added_len, "{name}");
    }
}

/// Each field has its own value, so that no two can change places unnoticed.
#[test]
fn format_1_catalog_matches_golden_bytes() {
    let object = ObjectId { commit: 10, bundle: Some(11) };
    let table = Location { object, offset: 12, len: 13 };
    let generation = Generation {
        lineage_id: 2,
        version: StateVersion { history: 3, term: 4, seq: 5 },
        label: Label::default(),
        snapshots: vec![Snapshot { commit: 6, time_s: 300, len: 8, root: [9; 32], table, is_pinned: true }],
        objects: [(ObjectId::of_commit(14), ObjectUse { len: 15, last_commit: 16 })].into(),
    };
    let catalog = Catalog { id: StateId([7; 16]), generations: vec![generation], main: 17 };
    let golden = [
        &[7; 16][..],
        b"\x01\x02\x03\x04\x05\x02{}\x01\x06\xfb\x2c\x01\x08",
        &[9; 32],
        b"\x0a\x01\x0b\x0c\x0d\x01\x01\x0e\x00\x0f\x10\x11",
    ]
    .concat();
    assert_eq!(encode(&catalog), golden);
    assert_eq!(decode(&golden), Some(catalog));
}

#[test]
fn format_1_bundle_name_is_unchanged() {
    let (bundle, name) = (ObjectId { commit: 10, bundle: Some(11) }, "000000000010-000000000000000b.bundle");
    assert_eq!(bundle.name_in("folder"), format!("folder/{name}"));
    assert_eq!(ObjectId::parse(name), Some(bundle));
}

/// An operator has chosen cluster 2 after its objection to cluster 1, and cluster 3 waits for an objection.
fn released_claims() -> Claims {
    let objected = Claims::default().with_claim(2, 0).with_claim(1, 100).with_writing().with_objection(2);
    objected.with_take_over(2, 200).with_claim(3, 300)
}

#[tokio::test]
async fn reads_and_writes_format_1_claims() {
    let released = world_with(include_str!("format-1-claims.txt"));
    let claims = released.repository().read_register().await.expect("no fault").claims;
    assert_eq!(*claims, released_claims());
    assert_eq!(claims.term(), 403, "nodes compare this number");

    let current = World::new(0);
    current.repository().write_register(&Default::default(), released_claims()).await.expect("no fault");
    let [written, expected] = [current, released].map(|world| {
        let (name, (object, _)) = world.bucket.memory.objects.locked().pop_first().expect("an object");
        (world.repository().keys.open_trailer::<String>(&name, &object).expect("intact"), name)
    });
    assert_eq!(written, expected);
}

#[test]
fn format_1_label_keeps_the_fields_of_0_5_0() {
    let json = concat!(
        r#"{"writer":1,"changes":2,"is_kept":true,"superseded":[{"generation":3,"#,
        r#""version":{"history":4,"term":5,"seq":6},"at_s":7,"is_obsolete":true}],"whole":{"last":9,"previous":8}}"#,
    );
    let mut label: Label = serde_json::from_str(json).expect("a label");
    label.set_state(&Default::default()); // drops the unknown fields
    assert!(serde_json::to_string(&label).expect("JSON").ends_with(&json[1..]));
}
