//! Costs and single scenarios.

use super::world::{HISTORY, Node, Version, World, pass};
use crate::claims::GRACE_S;
use crate::timers::{AUDIT_INTERVAL, CLAIM_POLL, IDENTITY_INTERVAL};
use crate::{BackupError, Progress, Repository};
use proto::id::ClusterSecret;
use proto::wire::StateId;
use ringway_runtime::MutexExt;
use std::time::Duration;

pub(super) const ID: StateId = StateId([1; 16]);
/// The requests with which a first node checks the store and claims it.
const SETUP_REQUESTS: usize = 20;
pub(super) const CHUNK_LEN: usize = 16 * 1024;

/// Returns a world in which one node has uploaded a state of `chunks` chunks.
pub(super) async fn uploaded(chunks: usize) -> (World, Node, Version) {
    let world = World::new(0);
    let node = world.start_node(0);
    let mut state = Version::new(1);
    state.head.label.caller_name = Some("secret name".to_owned());
    for index in 0..chunks {
        state.write(index, CHUNK_LEN);
    }
    node.store(ID, &state);
    pass(4).await;
    assert_eq!(node.uploader.lag_s(), 0);
    (world, node, state)
}

fn take_requests(world: &World) -> usize {
    std::mem::take(&mut world.network().requests)
}

pub(super) fn stored_len(world: &World) -> usize {
    let objects = world.bucket.memory.objects.locked();
    objects.iter().filter(|(name, _)| name.starts_with("states/")).map(|(_, (data, _))| data.len()).sum()
}

pub(super) async fn restorable_root(world: &World) -> Option<[u8; 32]> {
    world.select(ID, None).await.ok().map(|selection| selection.root())
}

#[tokio::test(start_paused = true)]
async fn uploads_are_bundled_and_incremental() {
    let (world, node, mut state) = uploaded(1_000).await;
    assert!(take_requests(&world) < 15 + SETUP_REQUESTS);
    let full_len = stored_len(&world);
    node.store(ID, state.write(7, CHUNK_LEN));
    pass(4).await;
    assert_eq!(take_requests(&world), 2, "one commit, and one poll of the claims");

    let next_owner = world.start_node(0);
    next_owner.store(ID, state.write(700, CHUNK_LEN));
    pass(4).await;
    assert_eq!(restorable_root(&world).await, state.head.root);
    assert!(stored_len(&world) - full_len < 100_000);
}

#[tokio::test(start_paused = true)]
async fn interrupted_upload_continues() {
    let (world, node, mut state) = uploaded(1).await;
    for index in 0..1_000 {
        state.write(index, CHUNK_LEN);
    }
    node.store(ID, &state);
    while stored_len(&world) < 8_000_000 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    world.network().is_down = true;
    pass(5).await;
    assert_ne!(restorable_root(&world).await, state.head.root);
    world.network().is_down = false;
    node.uploader.flush().await;
    assert!(world.metrics.backup_uploaded.get() < 17_000_000);
}

#[tokio::test(start_paused = true)]
async fn idle_states_cost_no_requests() {
    let (world, node, _) = uploaded(1).await;
    for number in 0..200_u128 {
        node.store(StateId(number.to_le_bytes()), Version::new(1).write(0, 1));
    }
    pass(40).await;
    assert_eq!(world.repository().list(0).await.expect("a list").states.len(), 201);
    take_requests(&world);
    pass(2 * HISTORY.as_secs()).await;
    let identity_checks = 2 * HISTORY.as_secs() / IDENTITY_INTERVAL.as_secs() + 1;
    let polls = 2 * HISTORY.as_secs() / CLAIM_POLL.as_secs() + identity_checks;
    let daily_audits = 10 * 2;
    assert!(take_requests(&world) as u64 <= identity_checks + polls + daily_audits);
    assert_eq!(node.uploader.lag_s(), 0);
}

#[tokio::test(start_paused = true)]
async fn progress_shows_whether_a_version_is_uploaded() {
    let (world, node, mut state) = uploaded(1).await;
    let first = state.head.clone();
    node.store(ID, state.write(1, 1));
    let repository = world.repository();
    assert!(matches!(repository.progress(ID, &state.head, 0).await, Ok(Progress::Behind { .. })));
    pass(4).await;
    for head in [&first, &state.head] {
        assert_eq!(repository.progress(ID, head, 0).await.expect("readable"), Progress::Uploaded);
    }
    world.bucket.memory.objects.locked().clear();
    assert_eq!(repository.progress(ID, &first, 0).await.expect("readable"), Progress::NoSnapshot);
}

#[tokio::test(start_paused = true)]
async fn only_an_intact_or_absent_catalog_proves_a_deletion() {
    let world = World::new(0);
    let (node, mut state) = (world.start_node_with_interval(0, Duration::from_secs(1)), Version::new(1));
    node.store(ID, state.write(0, 1));
    pass(10).await;
    let (repository, deleted) = (world.repository(), state.delete().head.clone());
    let is_proven = async || matches!(repository.progress(ID, &deleted, 0).await, Ok(Progress::Uploaded));
    assert!(!is_proven().await);
    world.bucket.memory.objects.locked().values_mut().for_each(|object| object.0 = "damaged".into());
    assert!(!is_proven().await);
    world.bucket.memory.objects.locked().clear();
    assert!(is_proven().await);
}

#[tokio::test(start_paused = true)]
async fn change_is_due_one_interval_after_the_last_snapshot() {
    let (world, interval) = (World::new(0), Duration::from_secs(100));
    let (node, mut state) = (world.start_node_with_interval(0, interval), Version::new(1));
    let overdue = async |state: &Version| {
        let progress = world
            .repository()
            .progress(ID, &state.head, world.bucket.memory.now_s())
            .await
            .expect("readable");
        progress.overdue(Duration::from_secs(1), interval).is_some()
    };
    node.store(ID, state.write(0, 1));
    assert!(overdue(&state).await);

    // The sweep after the first interval does not start another one.
    pass(110).await;
    node.store(ID, state.write(0, 1));
    pass(4).await;
    assert_eq!(restorable_root(&world).await, state.head.root);

    world.network().is_down = true;
    for (seconds, is_overdue) in [(90, false), (20, true)] {
        pass(seconds).await;
        node.store(ID, state.write(0, 1));
        assert_eq!(overdue(&state).await, is_overdue);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_right_key_replaces_a_lost_format_object() {
    let (world, _node, _) = uploaded(1).await;
    world.bucket.memory.objects.locked().remove("meta/format");
    let other = Repository::with_bucket(world.bucket.clone(), &ClusterSecret::from_entropy([99; 32]));
    assert!(matches!(other.prepare_for_writing().await, Err(BackupError::WrongKey)));
    world.repository().prepare_for_writing().await.expect("the right key");
}

#[tokio::test(start_paused = true)]
async fn idle_states_are_uploaded_again_after_store_is_emptied() {
    for is_recreated in [false, true] {
        let (world, _node, state) = uploaded(3).await;
        pass(100).await;
        world.bucket.memory.objects.locked().clear();
        let _other = is_recreated.then(|| world.start_node(0));
        pass(IDENTITY_INTERVAL.as_secs() + 4).await;
        assert_eq!(restorable_root(&world).await, state.head.root);
    }
}

#[tokio::test(start_paused = true)]
async fn scattered_writes_leave_few_objects() {
    let (world, node, mut state) = uploaded(100).await;
    for index in 0..90 {
        node.store(ID, state.write(index, CHUNK_LEN));
        pass(2).await;
    }
    pass(2 * HISTORY.as_secs()).await;
    assert_eq!(world.repository().verify(ID).await.expect("intact").snapshots, 1);
    assert!(world.bucket.memory.objects.locked().len() < 35);
    assert!(stored_len(&world) < 150 * CHUNK_LEN);

    node.store(ID, state.delete());
    pass(40).await;
    assert!(stored_len(&world) < 300);
}

#[tokio::test(start_paused = true)]
async fn lag_is_zero_only_if_known() {
    let (world, _, state) = uploaded(1).await;
    world.network().is_down = true;
    let [empty, holder] = [0, 0].map(|skew_s| world.start_node(skew_s));
    holder.store(ID, &state);
    assert_eq!(holder.uploader.lag_s(), 1);
    pass(60).await;
    assert_eq!([empty.uploader.lag_s(), holder.uploader.lag_s()], [61, 61]);
    world.network().is_down = false;
    pass(6).await;
    assert_eq!([empty.uploader.lag_s(), holder.uploader.lag_s()], [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn wrong_clock_neither_dates_nor_expires_snapshots() {
    for skew_s in [-1_000_000, 1_000_000] {
        let (world, _, mut state) = uploaded(1).await;
        let (first_root, between_s) = (state.head.root, world.bucket.memory.now_s());
        let node = world.start_node(skew_s);
        node.store(ID, state.write(0, 1));
        pass(4).await;
        let root_at = async |time_s| Some(world.select(ID, Some(time_s)).await.ok()?.root());
        assert_eq!(root_at(between_s - 10).await, None);
        assert_eq!(root_at(between_s).await, first_root);
        assert_eq!(root_at(between_s + 4).await, state.head.root);
    }
}

#[tokio::test(start_paused = true)]
async fn new_generation_becomes_main_only_after_old_one_is_deleted() {
    let (world, _, old) = uploaded(20).await;
    let (node, mut new) = (world.start_node(0), Version::new(2));
    node.store(ID, new.write(0, 1));
    pass(2 * HISTORY.as_secs()).await;
    assert_eq!((restorable_root(&world).await, world.metrics.backup_unrestored.get()), (old.head.root, 1));

    let delete = |number| world.repository().delete_generation(&node.election, ID, number, Some(&new.head));
    assert!(matches!(delete(2).await, Err(BackupError::InUse)));
    delete(1).await.expect("unused");
    assert_eq!(restorable_root(&world).await, new.head.root);
    assert!(stored_len(&world) < CHUNK_LEN);
}

#[tokio::test(start_paused = true)]
async fn verify_finds_damage_and_a_lost_object_is_uploaded_again() {
    let (world, _node, state) = uploaded(20).await;
    let objects = &world.bucket.memory.objects;
    let name = objects.locked().keys().find(|name| name.ends_with(".bundle")).expect("a bundle").clone();
    let mut data = objects.locked()[&name].0.to_vec();
    data[100_000] ^= 1;
    objects.locked().insert(name.clone(), (data.into(), 0));
    assert!(matches!(world.repository().verify(ID).await, Err(BackupError::Damaged(found)) if found == name));
    objects.locked().remove(&name);
    assert!(matches!(world.repository().verify(ID).await, Err(BackupError::Missing(_))));

    pass(2 * HISTORY.as_secs()).await;
    world.repository().verify(ID).await.expect("intact");
    assert_eq!(restorable_root(&world).await, state.head.root);
}

#[tokio::test(start_paused = true)]
async fn idle_state_heals_within_a_day_or_when_it_is_suspect() {
    for is_suspect in [false, true] {
        let (world, node, state) = uploaded(20).await;
        pass(40).await;
        for (data, _) in
            world.bucket.memory.objects.locked().values_mut().filter(|(data, _)| data.len() > CHUNK_LEN)
        {
            *data = vec![0; data.len()].into();
        }
        node.disk.suspects.locked().extend(is_suspect.then_some(ID));
        pass(if is_suspect { 4 } else { AUDIT_INTERVAL.as_secs() }).await;
        assert_eq!(world.repository().verify(ID).await.expect("intact").snapshots, 1);
        assert_eq!((restorable_root(&world).await, world.metrics.backup_repairs.get()), (state.head.root, 1));
    }
}

/// Adds snapshots that thinning keeps, because a restore follows each.
async fn add_pinned_snapshots(world: &World, node: &Node, state: &mut Version, count: usize) {
    for _ in 0..count {
        let selection = world.select(ID, None).await.expect("a snapshot");
        state.head.lineage.restored = Some(selection.restore_mark(state.head.version));
        node.store(ID, state.write(0, 8));
        pass(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn bucket_grows_in_proportion_to_the_snapshots() {
    let (world, node, mut state) = uploaded(1).await;
    add_pinned_snapshots(&world, &node, &mut state, 60).await;
    pass(65).await;
    let snapshots = world.repository().verify(ID).await.expect("intact").snapshots;
    assert!(snapshots > 50 && stored_len(&world) < CHUNK_LEN + snapshots * 700, "{}", stored_len(&world));
}

#[tokio::test(start_paused = true)]
async fn catalog_is_abridged_only_while_the_state_is_busy() {
    for is_flushed in [false, true] {
        let (world, node, mut state) = uploaded(1).await;
        add_pinned_snapshots(&world, &node, &mut state, 20).await;
        let abridged_commits =
            async || world.repository().read_tip(ID).await.expect("a tip").abridged_commits();
        let mut was_abridged = false;
        for _ in 0..40 {
            node.store(ID, state.write(0, 8));
            pass(2).await;
            was_abridged = abridged_commits().await > 0;
            if was_abridged {
                break;
            }
        }
        assert!(was_abridged);
        assert!(world.repository().verify(ID).await.expect("intact").snapshots > 20);

        if is_flushed {
            assert!(node.uploader.flush().await)
        } else {
            pass(35).await
        }
        assert_eq!((abridged_commits().await, restorable_root(&world).await), (0, state.head.root));
    }
}

/// Starts another cluster that restores the state, and deletes it once it is the writer.
async fn succeed_and_delete(world: &World) -> Node {
    world.begin_cluster();
    let (node, mut state) = (world.start_node(0), Version::new(2));
    let selection = world.select(ID, None).await.expect("a snapshot");
    state.head.lineage.restored = Some(selection.restore_mark(state.head.version));
    state.write(0, 1);
    node.store(ID, state.delete());
    pass(60).await;
    node
}

#[tokio::test(start_paused = true)]
async fn predecessors_snapshots_are_erased_after_the_grace_period() {
    let (world, ..) = uploaded(20).await;
    let _successor = succeed_and_delete(&world).await;
    assert_eq!(restorable_root(&world).await, None);
    pass(GRACE_S - 100).await;
    assert!(stored_len(&world) > 20 * CHUNK_LEN);
    pass(200).await;
    assert!(stored_len(&world) < CHUNK_LEN);
}

#[tokio::test(start_paused = true)]
async fn restore_prefers_a_generation_that_was_continued_without_a_claim() {
    let (world, _, state) = uploaded(1).await;
    let write_as_0_4_0 = async || {
        let mut tip = world.repository().read_tip(ID).await.expect("a tip");
        let mut catalog = tip.catalog.clone();
        let generation = &mut catalog.generations[0];
        (generation.label.writer, generation.snapshots[0].time_s) = (None, world.bucket.memory.now_s());
        generation.version.seq += 1;
        world.repository().commit(&mut tip, catalog, Vec::new()).await.expect("no fault");
    };
    write_as_0_4_0().await;
    let _successor = succeed_and_delete(&world).await;
    write_as_0_4_0().await;
    assert_eq!(restorable_root(&world).await, state.head.root);
}

#[tokio::test(start_paused = true)]
async fn objects_reveal_no_names_ids_or_hashes() {
    let (world, _, state) = uploaded(2).await;
    for (name, (data, _)) in world.bucket.memory.objects.locked().iter() {
        assert!(!name.contains(&ID.to_string()));
        for plain in [b"secret".as_slice(), &ID.0, &state.head.root.expect("written")] {
            assert!(!data.windows(plain.len()).any(|window| window == plain), "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refuses_another_key_and_unconditional_writes() {
    let (world, ..) = uploaded(1).await;
    let prepare = async |key| Repository::with_bucket(world.bucket.clone(), &key).prepare_for_writing().await;
    assert!(matches!(prepare(ClusterSecret::from_entropy([2; 32])).await, Err(BackupError::WrongKey)));
    world.network().ignores_conditions = true;
    assert!(matches!(prepare(crate::test_util::key()).await, Err(BackupError::NoConditionalWrites)));
}

#[tokio::test(start_paused = true)]
async fn late_commit_with_a_deleted_commits_number_is_a_conflict() {
    let (world, node, mut state) = uploaded(1).await;
    let mut stale = world.repository().read_tip(ID).await.expect("a tip");
    node.store(ID, state.write(0, 1));
    pass(4).await;
    node.store(ID, state.delete());
    pass(70).await;
    assert!(stored_len(&world) < 300);

    let catalog = stale.catalog.clone();
    let committed = world.repository().commit(&mut stale, catalog, Vec::new()).await;
    assert!(matches!(committed, Err(BackupError::Conflict)));
    assert_eq!(restorable_root(&world).await, None);
}
