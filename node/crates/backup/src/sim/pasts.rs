//! Tests of states that return from outdated disks, have no lineage, or are moved.

use super::tests::{CHUNK_LEN, ID, restorable_root, stored_len, uploaded};
use super::world::{HISTORY, Node, Version, World, pass};
use crate::Progress;
use futures_util::TryStreamExt;
use proto::wire::{ChunkHash, MoveMark, StateId, StateVersion};
use ringway_runtime::MutexExt;

const TARGET: StateId = StateId([2; 16]);

async fn generation_count(world: &World) -> usize {
    world.repository().list(0).await.expect("a list").states.len()
}

async fn roots(world: &World, id: StateId) -> Vec<ChunkHash> {
    let tip = world.repository().read_tip(id).await.expect("a tip");
    tip.catalog.snapshots().map(|snapshot| snapshot.root).collect()
}

/// Moves `source` to [`TARGET`], and leaves the deletion of the source to the caller.
fn start_move(node: &Node, source: &Version) -> Version {
    let mut target = source.clone();
    target.head.version = StateVersion { history: 50, term: 50, seq: 1 };
    let after = StateVersion { seq: 0, ..target.head.version };
    target.head.lineage.moved = Some(MoveMark { source: ID, histories: source.head.histories(), after });
    node.store(TARGET, &target);
    target
}

#[tokio::test(start_paused = true)]
async fn old_disk_is_reported_and_the_right_disk_continues() {
    let (world, node, mut right) = uploaded(1).await;
    right.head.holders.push("a".parse().expect("a name"));
    // An earlier restore must not count as one of the newer data.
    let selection = world.select(ID, None).await.expect("a snapshot");
    right.head.lineage.restored = Some(selection.restore_mark(right.head.version));
    let mut old = right.write(0, 1).clone();
    node.store(ID, right.write(0, 1));
    pass(4).await;
    drop(node);

    let node = world.start_node(0);
    for is_used in [false, true] {
        if is_used {
            old.resume(2);
            old.write(0, 1);
        }
        node.store(ID, &old);
        pass(4).await;
        let selection = world.select(ID, None).await.expect("a snapshot");
        assert_eq!(Some(selection.root()), right.head.root);
        assert!(!selection.is_continued_by(&old.head));
        assert_eq!(world.metrics.backup_unrestored.get(), 1);
    }

    right.resume(3);
    node.store(ID, right.write(0, 1));
    pass(4).await;
    assert_eq!((restorable_root(&world).await, world.metrics.backup_unrestored.get()), (right.head.root, 0));
}

#[tokio::test(start_paused = true)]
async fn old_disk_with_the_same_content_continues_its_generation() {
    let (world, node, mut old) = uploaded(1).await;
    node.store(ID, old.clone().resume(2));
    pass(4).await;
    old.resume(3);
    node.store(ID, old.write(0, 1));
    pass(4).await;
    assert_eq!((restorable_root(&world).await, generation_count(&world).await), (old.head.root, 1));
}

#[tokio::test(start_paused = true)]
async fn restore_does_not_undo_a_deletion_without_a_lineage() {
    for is_used_again in [false, true] {
        let (world, node, deleted) = uploaded(1).await;
        // A head that 0.3.0 has stored has no lineage. Its history began with a new use, or with a deletion.
        let mut state = Version::new(2);
        state.head.origin = StateVersion { seq: 9, ..deleted.head.version };
        if is_used_again {
            state.write(0, 1);
        }
        node.store(ID, &state);
        pass(4).await;
        assert_eq!(restorable_root(&world).await, state.head.root);
        pass(2 * HISTORY.as_secs()).await;
        assert_eq!(roots(&world, ID).await, state.head.root.as_slice());
    }
}

#[tokio::test(start_paused = true)]
async fn move_carries_the_snapshots_until_they_expire() {
    let (world, node, mut source) = uploaded(300).await;
    let (first, first_s) = (source.clone(), world.bucket.memory.now_s());
    pass(2).await;
    node.store(ID, source.write(0, CHUNK_LEN));
    pass(3).await;

    let target = start_move(&node, &source);
    let repository = world.repository();
    while repository.progress(TARGET, &target.head, 0).await.expect("readable") != Progress::Uploaded {
        pass(1).await;
    }
    node.store(ID, source.delete());
    pass(70).await;
    assert_eq!(repository.verify(TARGET).await.expect("intact").snapshots, 3);
    let selection = world.select(TARGET, Some(first_s)).await.expect("a snapshot");
    let chunks = repository.download(&selection).await.expect("an index").try_concat().await.expect("chunks");
    assert_eq!((Some(selection.root()), chunks.len()), (first.head.root, 300));

    pass(2 * HISTORY.as_secs()).await;
    assert_eq!(repository.verify(TARGET).await.expect("intact").snapshots, 1);
    assert!(stored_len(&world) < 320 * CHUNK_LEN);
}

#[tokio::test(start_paused = true)]
async fn damaged_source_does_not_stop_the_targets_backup() {
    let (world, node, source) = uploaded(20).await;
    world.bucket.memory.objects.locked().retain(|name, _| !name.ends_with(".bundle"));
    let target = start_move(&node, &source);
    pass(4).await;
    assert_eq!(roots(&world, TARGET).await, target.head.root.as_slice());
    world.repository().verify(TARGET).await.expect("intact");
}

#[tokio::test(start_paused = true)]
async fn move_does_not_copy_data_written_to_source_afterwards() {
    let (world, node, mut source) = uploaded(1).await;
    let moved = source.clone();
    source.delete();
    source.head.lineage = source.head.continued_lineage();
    source.head.version = StateVersion { history: 60, term: 60, seq: 0 };
    node.store(ID, source.write(0, 1));
    pass(4).await;
    let target = start_move(&node, &moved);
    pass(4).await;
    assert_eq!(roots(&world, TARGET).await, target.head.root.as_slice());
}
