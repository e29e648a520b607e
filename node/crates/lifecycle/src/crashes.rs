//! Notices that a node keeps crashing, although its supervisor restarts it too quickly for anyone to see.
//!
//! A running node has a file in `state_dir`, and renames it when it drains. A start that finds the file follows a crash,
//! and adds its time there.

use crate::timers::{CRASH_RECORD_TIMEOUT, CRASH_WINDOW, STABLE_AFTER};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use ringway_config::Config;
use ringway_os::{Condition, ConditionKind};
use ringway_state::Store;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// An operator may kill a node once or twice, for example to try a failover.
const CRASHES_MIN: usize = 3;
/// No node's name ends like this.
const ENDED: &str = "ended~";

/// Marks this process as running. Has no file if the node has no disk.
pub struct CrashRecord {
    file: Option<PathBuf>,
    /// Tells a running node's file from one that a crash has left.
    _lock: Option<Flock<File>>,
    /// The time between the node's previous run and this one, if the disk shows one. It is zero after a crash.
    pub downtime: Option<Duration>,
}

impl CrashRecord {
    /// Records this start. If it follows several crashes, the node is in a condition until it has run for a while.
    pub fn begin(config: &Config, store: &Store) -> Self {
        if store.is_volatile {
            return Self { file: None, _lock: None, downtime: None };
        }
        let file = file_of(config, store);
        let downtime = downtime(&file);
        match add_start(&file, store.now_s()) {
            Ok(crashes) if crashes >= CRASHES_MIN => report(crashes),
            Ok(_) => {}
            Err(error) => tracing::info!(%error, "can't count this node's crashes in state_dir"),
        }
        let lock = File::open(&file).ok().and_then(|it| Flock::lock(it, FlockArg::LockSharedNonblock).ok());
        Self { file: Some(file), _lock: lock, downtime }
    }

    /// Returns whether another process is known to run with this node's name and `state_dir`.
    pub fn is_held(config: &Config, store: &Store) -> bool {
        let Ok(file) = File::open(file_of(config, store)) else { return false };
        matches!(Flock::lock(file, FlockArg::LockExclusiveNonblock), Err((_, Errno::EWOULDBLOCK)))
    }

    /// Records that this process ends on purpose.
    pub async fn end(self) {
        if let Some(file) = self.file {
            let _ = tokio::time::timeout(
                CRASH_RECORD_TIMEOUT,
                tokio::task::spawn_blocking(move || add_end(&file)),
            )
            .await;
        }
    }
}

fn file_of(config: &Config, store: &Store) -> PathBuf {
    store.root().join(format!("running-{}-{}", config.cluster, config.name))
}

fn downtime(file: &Path) -> Option<Duration> {
    if file.exists() {
        return Some(Duration::ZERO);
    }
    let ended_at = fs::metadata(file.with_added_extension(ENDED)).ok()?.modified().ok()?;
    Some(ended_at.elapsed().unwrap_or_default())
}

fn add_end(file: &Path) -> io::Result<()> {
    let ended = file.with_added_extension(ENDED);
    fs::rename(file, &ended)?;
    File::open(ended)?.set_modified(SystemTime::now())
}

/// Returns the number of recent crashes.
fn add_start(file: &Path, now_s: u64) -> io::Result<usize> {
    let mut restarts_s: Vec<u64> = match fs::read_to_string(file) {
        Ok(text) => text.lines().filter_map(|line| line.parse().ok()).chain([now_s]).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    restarts_s.retain(|time_s| time_s.abs_diff(now_s) <= CRASH_WINDOW.as_secs());

    DirBuilder::new().recursive(true).mode(0o700).create(file.with_file_name(""))?;
    fs::write(file, Vec::from_iter(restarts_s.iter().map(u64::to_string)).join("\n"))?;
    Ok(restarts_s.len())
}

fn report(crashes: usize) {
    let minutes = CRASH_WINDOW.as_secs() / 60;
    let condition = Condition::begin(
        ConditionKind::Restarting,
        "process",
        format!("the node has crashed or was killed {crashes} times in {minutes} minutes"),
        "find out what ends the process, such as a memory limit: the end of its previous log or its supervisor tells. \
         A minute of running ends this problem",
    );
    ringway_runtime::spawn(async move {
        tokio::time::sleep(STABLE_AFTER).await;
        drop(condition);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_is_no_crash_but_shows_the_previous_run() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("running");
        assert_eq!(downtime(&file), None);
        add_start(&file, 0)?;
        assert_eq!(downtime(&file), Some(Duration::ZERO));
        add_end(&file)?;
        assert!(downtime(&file).is_some());
        assert_eq!(add_start(&file, 1)?, 0);
        Ok(())
    }

    #[test]
    fn counts_only_recent_crashes() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("state/running");
        for (now_s, crashes) in [(0, 0), (5_000, 1), (5_300, 2), (5_600, 3), (6_300, 2), (9_000, 1)] {
            assert_eq!(add_start(&file, now_s)?, crashes, "at {now_s}");
        }
        Ok(())
    }
}
