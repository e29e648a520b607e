//! Scripted worlds in which a history is damaged, has no room, or can't be sent.

use super::tests::{ANN, Script, noise, pause};
use crate::disk::history_file::{HISTORY_SUFFIX, UNREADABLE_SUFFIX};
use crate::operations::{self, UnpackedArchive};
use crate::sim::callers::{label, state_id};
use crate::sim::world::DAY;
use crate::versions::{self, Versions};
use crate::{Result, StateError};
use ringway_runtime::MutexExt;

impl Script {
    /// Restarts a node with a changed history file. An empty file is removed.
    fn restart_with_history(&self, machine: usize, change: impl FnOnce(&mut Vec<u8>)) {
        self.world.stop(machine, false);
        let drive = self.drive(machine);
        let mut files = drive.locked().snapshot();
        let name = format!("{}{HISTORY_SUFFIX}", state_id(ANN));
        let path = files.keys().find(|path| path.ends_with(&name)).expect("a history").clone();
        change(files.get_mut(&path).expect("listed"));
        files.retain(|other, data| *other != path || !data.is_empty());
        drive.locked().restore(files);
        self.world.start(machine);
    }

    /// Writes two versions, and returns the time of the first.
    async fn write_twice(&self) -> u64 {
        self.write(ANN, &["the first text", "two"]).await;
        pause(5).await;
        Versions::list(&self.node(), state_id(ANN), false).await.expect("readable").past[0].saved_ms
    }

    async fn export_at(&self, time_ms: u64) -> Result<()> {
        versions::export_at(&self.node(), state_id(ANN), time_ms, false).await.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn unreadable_history_stays_until_its_state_is_deleted() {
    let script = Script::new(1, DAY).await;
    let first_ms = script.write_twice().await;
    script.write(ANN, &["three"]).await;
    pause(5).await;
    script.restart_with_history(0, |file| file[..8_192].fill(0));
    pause(5).await;
    script.write(ANN, &["four"]).await;
    pause(5).await;
    script.restart_with_history(0, |_| {});
    pause(5).await;

    let name = format!("{}{UNREADABLE_SUFFIX}{HISTORY_SUFFIX}", state_id(ANN));
    let kept = || script.drive(0).locked().content(&name);
    assert!(String::from_utf8_lossy(&kept().expect("kept")).contains("the first text"));
    assert_eq!(script.texts(ANN).await, ["four", "three", "two"]);
    assert!(matches!(script.export_at(first_ms).await, Err(StateError::HistoryDamaged)));
    operations::delete(&script.node(), state_id(ANN)).await.expect("no fault");
    assert_eq!(kept(), None);
}

#[tokio::test(start_paused = true)]
async fn damaged_version_is_not_reported_as_absent() {
    for part in ["the first text", "\"versions\":["] {
        let script = Script::new(1, DAY).await;
        let first_ms = script.write_twice().await;
        script.restart_with_history(0, |file| {
            let offset = file.windows(part.len()).position(|window| window == part.as_bytes());
            file[offset.expect("stored")] ^= 1;
        });
        pause(5).await;
        assert!(matches!(script.export_at(first_ms).await, Err(StateError::HistoryDamaged)), "{part}");
    }
}

#[tokio::test(start_paused = true)]
async fn import_tells_if_the_replaced_version_is_not_kept() {
    let script = Script::new(1, DAY).await;
    script.drive(0).locked().size = Some(3_000_000);
    let import = async |text: &str| {
        let mut archive = UnpackedArchive::default();
        archive.metadata.text = Some(text.into());
        let replaced = operations::replace(&script.node(), state_id(ANN), &label(ANN), archive).await;
        replaced.expect("no fault").undo.not_kept
    };
    let large = noise(400_000, 0);
    for (text, not_kept) in [("new", false), (&large, false), (&large, false), ("small", true)] {
        assert_eq!(import(text).await, not_kept, "{text:.9}");
    }
}

#[tokio::test(start_paused = true)]
async fn holder_gets_the_history_after_a_long_failure() {
    let script = Script::new(2, DAY).await;
    script.write_twice().await;
    script.restart_with_history(1, Vec::clear);
    script.drive(1).locked().is_full = true;
    pause(900).await;
    assert_eq!(script.history_len(1, ANN), 0);
    script.drive(1).locked().is_full = false;
    pause(70).await;
    assert!(script.history_len(1, ANN) > 0);
}

#[tokio::test(start_paused = true)]
async fn drain_outlasts_a_short_failure_to_send_the_history() {
    let script = Script::new(2, DAY).await;
    script.write_twice().await;
    script.restart_with_history(1, Vec::clear);
    script.drive(1).locked().is_full = true;
    pause(30).await;
    let freeing = async {
        pause(3).await;
        script.drive(1).locked().is_full = false;
    };
    tokio::join!(script.drain_and_wipe(0), freeing);
    assert!(script.history_len(1, ANN) > 0);
}
