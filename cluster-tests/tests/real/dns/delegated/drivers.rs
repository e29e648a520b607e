//! Runs one process per SDK (`watch.mjs`, `watch.py`), each with any number of independent sessions.
//!
//! Each stdin line starts a session. With `stays`, it calls the fixture's counter and receives a notification every
//! [`PAUSE`]; otherwise it makes one call. Each stdout line is an [`Event`].

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use cluster_tests::real::process::die_with_parent;
use cluster_tests::real::tours::SdkClient;
use serde::Deserialize;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Child;

const PAUSE: Duration = Duration::from_secs(1);
/// The clients' request timeout. It exceeds 10 s, so a recovery within 10 s cannot be due to it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Deserialize)]
pub(super) struct Event {
    session: String,
    /// The event's time, on the clock of [`now`].
    pub(super) at: f64,
    pub(super) kind: EventKind,
    pub(super) detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum EventKind {
    Result,
    Notification,
    /// A call failed.
    Error,
    /// The SDK abandoned the session or could not open it.
    Died,
}

/// Returns seconds since the Unix epoch, the clock that the drivers share with the test.
pub(super) fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

pub(super) struct Driver {
    pub(super) sdk: SdkClient,
    child: Child,
    output: PathBuf,
}

impl Driver {
    pub(super) fn start(sdk: SdkClient, dir: &Path) -> Driver {
        let mut command = sdk.driver("watch").unwrap();
        // Avoid proxy settings, per-session certificate loading, and DNS lookups that queue for a thread.
        command.env_clear().env("SSL_CERT_DIR", dir).env("UV_THREADPOOL_SIZE", "32");
        let file = |ending| dir.join(format!("{}.{ending}", sdk.name()));
        let [stdout, stderr] = ["jsonl", "log"].map(|ending| File::create(file(ending)).unwrap());
        command.stdin(Stdio::piped()).stdout(stdout).stderr(stderr);
        die_with_parent(&mut command);
        Driver { sdk, child: command.spawn().unwrap(), output: file("jsonl") }
    }

    pub(super) async fn open(&mut self, session: &str, url: &str, stays: bool) {
        let (pause_ms, timeout_ms) = (PAUSE.as_millis(), TIMEOUT.as_millis());
        let order = json!({"session": session, "url": url, "stays": stays, "pause_ms": pause_ms, "timeout_ms": timeout_ms});
        self.child.stdin.as_mut().unwrap().write_all(format!("{order}\n").as_bytes()).await.unwrap();
    }

    pub(super) fn events(&self, session: &str) -> Vec<Event> {
        let output = std::fs::read_to_string(&self.output).unwrap();
        let quoted = format!("\"{session}\"");
        let lines =
            output.split_inclusive('\n').filter(|line| line.ends_with('\n') && line.contains(&quoted));
        let events = lines.map(|line| serde_json::from_str::<Event>(line).unwrap());
        events.filter(|event| event.session == session).collect()
    }
}
