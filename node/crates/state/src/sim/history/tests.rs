//! Scripted worlds, which show that the history is there when it should be.

use super::*;
use crate::moving::{MoveExtent, move_state};
use crate::operations::{self, UnpackedArchive};
use crate::restoration::Restoration;
use crate::rng::Rng;
use crate::sim::callers::label;
use crate::sim::disk::{Drive, Snapshot};
use crate::sim::world::DAY;
use crate::versions::Versions;
use crate::{Checkout, OpenMode, Result, StateError, handover};
use proto::wire::Phase;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{advance, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Two states that a world does not create by itself.
pub(super) const ANN: usize = 3;
const BOB: usize = 4;

pub(super) struct Script {
    pub(super) world: Arc<World>,
    _membership: AbortOnDropHandle<()>,
}

pub(super) async fn pause(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

pub(super) fn noise(len: usize, seed: u8) -> String {
    crate::tests::noise(len, seed).into_iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}

impl Script {
    pub(super) async fn new(nodes: usize, history: Duration) -> Self {
        let world = World::new(Rng::new(0), false);
        world.machines().all.clear();
        world.machines().history = Some(history);
        for _ in 0..nodes {
            world.machines().add();
        }
        Self { _membership: world.boot().await, world }
    }

    pub(super) fn node(&self) -> Arc<States> {
        let first = self.world.machines().running()[0];
        self.world.node(first).expect("a node").1
    }

    pub(super) fn drive(&self, machine: usize) -> Arc<Mutex<Drive>> {
        self.world.machines().all[machine].drive.clone()
    }

    pub(super) fn history_len(&self, machine: usize, state: usize) -> usize {
        self.drive(machine)
            .locked()
            .content(&format!("{}{HISTORY_SUFFIX}", state_id(state)))
            .map_or(0, |file| file.len())
    }

    async fn check_out(&self, state: usize) -> Checkout {
        let node = self.node();
        Checkout::new(
            &node,
            node.open(state_id(state), OpenMode::OrCreate(&label(state))).await.expect("no fault"),
        )
        .await
        .expect("no fault")
    }

    pub(super) async fn write(&self, state: usize, texts: &[&str]) {
        let checkout = self.check_out(state).await;
        for text in texts {
            checkout.begin_save().await.commit(Some((*text).into()), false).await.expect("saved");
        }
    }

    /// Returns the texts of all versions, the current one first.
    pub(super) async fn texts(&self, state: usize) -> Vec<String> {
        let (node, id) = (self.node(), state_id(state));
        let versions = Versions::list(&node, id, false).await.expect("readable");
        let mut texts = Vec::new();
        for time_ms in
            [versions.current.saved_ms()].into_iter().chain(versions.past.iter().map(|past| past.saved_ms))
        {
            let export = versions::export_at(&node, id, time_ms, false).await.expect("readable");
            texts.push(export.metadata.text.unwrap_or_default().to_string());
        }
        texts
    }

    pub(super) async fn drain_and_wipe(&self, machine: usize) {
        self.world.machines().view_mut(machine).phase = Phase::Draining;
        handover::finish(&self.world.node(machine).expect("a node").1).await;
        self.world.stop(machine, false);
        self.drive(machine).locked().restore(Snapshot::new());
    }

    async fn move_ann_to_bob(&self, may_replace: bool) -> Result<Option<u64>> {
        Ok(move_state(&self.node(), state_id(ANN), &label(BOB), may_replace, MoveExtent::Complete)
            .await?
            .kept_ms)
    }
}

#[tokio::test(start_paused = true)]
async fn history_survives_the_replacement_of_all_nodes_at_once() {
    let script = Script::new(3, DAY).await;
    script.write(ANN, &["one", "two", "three"]).await;
    for _ in 0..3 {
        script.world.machines().add();
    }
    script.world.start_all();
    pause(3).await;
    tokio::join!(script.drain_and_wipe(0), script.drain_and_wipe(1), script.drain_and_wipe(2));
    pause(20).await;
    assert_eq!(script.texts(ANN).await, ["three", "two", "one"]);
}

#[tokio::test(start_paused = true)]
async fn history_survives_the_loss_of_each_disk_in_turn() {
    let script = Script::new(3, DAY).await;
    script.write(ANN, &["one", "two", "three"]).await;
    for machine in 0..3 {
        script.world.stop(machine, false);
        script.drive(machine).locked().restore(Snapshot::new());
        script.world.start(machine);
        let mut restoration = Restoration::watch(&script.world.node(machine).expect("a node").1);
        restoration.wait_for(|stage| *stage == Restoration::Ended).await.expect("no fault");
        assert!(script.history_len(machine, ANN) > 0, "n{machine} is ready without the history");
    }
    assert_eq!(script.texts(ANN).await, ["three", "two", "one"]);
}

#[tokio::test(start_paused = true)]
async fn large_version_survives_a_power_loss_right_after_its_end() {
    let script = Script::new(1, DAY).await;
    let large = noise(1_200_000, 0);
    script.write(ANN, &[&large, "emptied"]).await;
    script.world.stop(0, true);
    script.world.start(0);
    pause(8).await;
    assert!(script.texts(ANN).await == ["emptied", &large]);
    assert!(script.drive(0).locked().used_len() < 1_400_000, "the state's own file is not compacted");
}

#[tokio::test(start_paused = true)]
async fn deletion_erases_the_history_on_a_node_that_returns() {
    for is_recreated in [false, true] {
        let script = Script::new(3, DAY).await;
        script.write(ANN, &["diary one", "diary two"]).await;
        pause(5).await;
        assert!(script.history_len(2, ANN) > 0);
        script.world.stop(2, false);
        operations::delete(&script.node(), state_id(ANN)).await.expect("no fault");
        if is_recreated {
            script.write(ANN, &["new", "newer"]).await;
        }
        script.world.start(2);
        pause(30).await;
        for machine in 0..3 {
            let drive = script.drive(machine);
            for suffix in [".state", HISTORY_SUFFIX] {
                let file = drive.locked().content(&format!("{}{suffix}", state_id(ANN))).unwrap_or_default();
                assert!(!String::from_utf8_lossy(&file).contains("diary"), "{suffix} at n{machine}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_history_ages_out_but_not_by_one_clock() {
    for (nodes, error_days) in [(1, 400), (3, 400), (3, -400)] {
        let script = Script::new(nodes, DAY).await;
        let set_error =
            |days: i64| script.world.machines().all[0].clock_error_ms = days * DAY.as_millis() as i64;
        script.write(ANN, &["one"]).await;
        set_error(error_days.min(0));
        script.write(ANN, &["two"]).await;
        set_error(error_days.max(0));
        pause(70).await;
        assert_eq!(script.texts(ANN).await, ["two", "one"]);
        assert!((0..nodes).all(|machine| script.history_len(machine, ANN) > 0));

        for machine in 0..nodes {
            Versions::list(&script.world.node(machine).expect("a node").1, state_id(ANN), false)
                .await
                .expect("readable"); // reads the clocks
        }
        advance(DAY * 2).await;
        pause(70).await;
        assert!((0..nodes).all(|machine| script.history_len(machine, ANN) == 0));
    }
}

#[tokio::test(start_paused = true)]
async fn history_stays_within_its_share_of_the_disk() {
    let script = Script::new(1, DAY).await;
    script.drive(0).locked().size = Some(3_000_000);
    script.write(BOB, &["one", "two"]).await;
    for seed in 0..20 {
        script.write(ANN, &[&noise(40_000, seed)]).await;
        pause(2).await;
        assert!(script.history_len(0, ANN) <= 300_000);
    }
    assert!(script.texts(ANN).await[3] == noise(40_000, 16));
    assert_eq!(script.texts(BOB).await, ["two", "one"]);
}

#[tokio::test(start_paused = true)]
async fn write_takes_the_space_of_the_history() {
    let script = Script::new(1, DAY).await;
    script.write(ANN, &[&noise(50_000, 0), "small"]).await;
    pause(5).await;
    let drive = script.drive(0);
    let used_len = drive.locked().used_len();
    drive.locked().quota = Some(used_len);
    script.write(BOB, &[&noise(30_000, 1)]).await;
    assert_eq!(script.texts(ANN).await, ["small"]);
}

#[tokio::test(start_paused = true)]
async fn import_is_reported_unless_it_creates_the_state() {
    let script = Script::new(1, Duration::ZERO).await;
    let (node, id) = (script.node(), state_id(ANN));
    for has_existed in [false, true] {
        operations::replace(&node, id, &label(ANN), UnpackedArchive::default()).await.expect("no fault");
        assert_eq!(script.check_out(ANN).await.is_replaced, has_existed);
        operations::delete(&node, id).await.expect("no fault");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_version_stays_for_a_week_without_state_history() {
    let script = Script::new(1, Duration::ZERO).await;
    let (node, id) = (script.node(), state_id(ANN));
    script.write(ANN, &["one", "two"]).await;
    let mut archive = UnpackedArchive::default();
    archive.metadata.text = Some("wrong".into());
    let replaced = operations::replace(&node, id, &label(ANN), archive).await.expect("no fault");
    let kept_ms = replaced.undo.kept_ms.expect("present");
    assert!(script.check_out(ANN).await.is_replaced);

    advance(DAY * 6).await;
    pause(3).await;
    assert!(matches!(
        versions::restore(&node, id, kept_ms - 1, false, None).await,
        Err(StateError::NoVersion)
    ));
    assert_eq!(versions::restore(&node, id, kept_ms, false, None).await.expect("no fault").saved_ms, kept_ms);
    assert_eq!(script.texts(ANN).await, ["two", "wrong", "two"]);
    advance(DAY * 2).await;
    pause(3).await;
    assert_eq!(script.texts(ANN).await, ["two", "wrong"]);
}

#[tokio::test(start_paused = true)]
async fn move_carries_the_history_and_keeps_the_targets_data() {
    let script = Script::new(3, DAY).await;
    script.write(ANN, &["one", "two"]).await;
    script.write(BOB, &["own"]).await;
    assert!(matches!(script.move_ann_to_bob(false).await, Err(StateError::TargetHasData)));
    assert_eq!(script.texts(BOB).await, ["own"]);
    assert!(script.move_ann_to_bob(true).await.expect("no fault").is_some());
    assert!(matches!(script.move_ann_to_bob(true).await, Err(StateError::NotFound)));
    script.world.stop(0, false);
    pause(3).await;
    assert_eq!(script.texts(BOB).await, ["two", "own", "two", "one"]);
}

#[tokio::test(start_paused = true)]
async fn move_can_be_repeated_after_a_power_loss_at_any_write() {
    for changes in 0.. {
        let script = Script::new(1, DAY).await;
        script.write(ANN, &["one", "two"]).await;
        script.check_out(BOB).await.begin_save().await.commit(None, false).await.expect("saved");
        script.drive(0).locked().changes_until_power_loss = Some(changes);
        if script.move_ann_to_bob(false).await.is_ok() {
            return assert!(changes > 10);
        }
        script.world.stop(0, true);
        script.world.start(0);
        pause(3).await;

        let has_arrived = script.check_out(BOB).await.text().is_some();
        if has_arrived {
            script.write(BOB, &["three"]).await;
        }
        let repeated = script.move_ann_to_bob(false).await;
        assert!(matches!(repeated, Ok(_) | Err(StateError::NotFound)), "{changes}: {repeated:?}");
        assert_eq!(
            script.texts(BOB).await,
            ["three", "two", "two", "one"][usize::from(!has_arrived)..],
            "{changes}"
        );
        assert_eq!(script.node().holder().head(state_id(ANN)).expect("a head").root, None);
    }
}
