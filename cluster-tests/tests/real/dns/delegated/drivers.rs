//! One process for each SDK, which runs any number of independent sessions (`watch.mjs` and `watch.py`).
//!
//! Each line on its stdin starts a session. One that `stays` calls the fixture's counter and receives a notification
//! every [`PAUSE`]; any other makes one call. Each line on its stdout is an [`Event`].

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use cluster_tests::real::process::die_with_parent;
use cluster_tests::real::tours::Guest;
use cluster_tests::real::{places, prepared};
use serde::Deserialize;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

const PAUSE: Duration = Duration::from_secs(1);
/// The clients' timeout for a request. Above 10 s, so that it can't be what lets a client continue in that time.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Deserialize)]
pub(super) struct Event {
    session: String,
    /// By [`now`].
    pub(super) at: f64,
    pub(super) kind: Kind,
    pub(super) detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Result,
    Notification,
    /// A call failed.
    Error,
    /// The SDK gave up the session, or could not open it.
    Died,
}

/// Seconds since the Unix epoch: the clock that the drivers share with the test.
pub(super) fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

pub(super) struct Driver {
    pub(super) sdk: Guest,
    child: Child,
    output: PathBuf,
}

impl Driver {
    pub(super) fn start(sdk: Guest, dir: &Path) -> Driver {
        let typescript = |version: &str| {
            let mut node = Command::new(prepared::program("node").unwrap());
            node.arg(prepared::npm("typescript").unwrap().dir.join("watch.mjs")).arg(version);
            node
        };
        let python = |set| {
            let mut python = Command::new(prepared::python(set).unwrap());
            python.arg(places::client_sources().join("python/watch.py"));
            python
        };
        let mut command = match sdk {
            Guest::TypeScriptV1 => typescript("v1"),
            Guest::TypeScriptV2 => typescript("v2"),
            Guest::PythonV1 => python("python"),
            Guest::PythonV2 => python("python-v2"),
        };
        // No proxy settings; no certificates to load for each session; no lookup waits for another one's thread.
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
        let (output, quoted) = (std::fs::read_to_string(&self.output).unwrap(), format!("\"{session}\""));
        let lines =
            output.split_inclusive('\n').filter(|line| line.ends_with('\n') && line.contains(&quoted));
        let events = lines.map(|line| serde_json::from_str::<Event>(line).unwrap());
        events.filter(|event| event.session == session).collect()
    }
}
