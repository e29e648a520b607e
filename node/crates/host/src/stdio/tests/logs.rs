//! Tests for the logging of a child's stderr.

use super::*;
use crate::stdio::log::{LOG_LINE_LEN_MAX, LOG_LINES_PER_SECOND};
use std::sync::OnceLock;
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Level};

/// Captures this thread's log output while the guard lives.
struct CapturedLog(tempfile::NamedTempFile);

impl CapturedLog {
    fn capture() -> (Self, DefaultGuard) {
        // While only one subscriber exists, tracing disables a call site that a thread without one reaches first.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(tracing_subscriber::registry()));
        let log = Self(tempfile::NamedTempFile::new().expect("a file"));
        let file = log.0.reopen().expect("a file");
        let subscriber =
            tracing_subscriber::fmt().json().with_max_level(Level::INFO).with_writer(file).finish();
        (log, tracing::subscriber::set_default(subscriber))
    }

    /// The logged lines about children.
    fn lines(&self) -> Vec<serde_json::Value> {
        let text = fs::read_to_string(&self.0).expect("UTF-8");
        let lines = text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
        lines.filter(|line| line["target"] == "ringway::child").collect()
    }
}

on_each_system!(stderr_is_logged_with_route_and_session);
async fn stderr_is_logged_with_route_and_session(children: Children) {
    let (log, _guard) = CapturedLog::capture();
    let (_pipe, _) = start(&children, "echo 'out of order' >&2; exit 7").await;
    wait_all_exited(&children).await;
    let find_line = |message: &str| log.lines().into_iter().find(|line| line["fields"]["message"] == message);
    let line = find_line("out of order").expect("the line");
    assert_eq!((&line["fields"]["route"], &line["fields"]["session"]), (&"/shell".into(), &SESSION.into()));
    let end = find_line("a child has failed").expect("its end");
    assert_eq!(end["fields"]["status"], "exit status: 7");
}

#[tokio::test]
async fn referenced_values_are_masked() {
    let (log, _guard) = CapturedLog::capture();
    let mut command = sh("echo $MODE with $TOKEN >&2; echo bad $TOKEN");
    for (name, value) in [("MODE", "production"), ("TOKEN", "${env:NO_SUCH_VARIABLE:-a-secret-token}")] {
        command.env.insert(name.to_owned(), value.to_owned());
    }
    let children = Children::new(None);
    let _pipe = children.start(ROUTE, &command, SESSION, None).await.expect("a shell");
    wait_all_exited(&children).await;
    let lines = log.lines();
    assert!(lines.iter().any(|line| line["fields"]["message"] == "production with ***"), "{lines:?}");
    assert!(lines.iter().any(|line| line["fields"]["begins"] == "bad ***"), "{lines:?}");
}

on_each_system!(stderr_flood_is_limited_and_drops_are_counted);
async fn stderr_flood_is_limited_and_drops_are_counted(children: Children) {
    let (log, _guard) = CapturedLog::capture();
    let (_pipe, _) = start(&children, "seq 1 5000 >&2; head -c 100000 /dev/zero | tr '\\0' x >&2").await;
    wait_all_exited(&children).await;
    let (mut written, mut dropped) = (0, 0);
    for line in log.lines() {
        let message = line["fields"]["message"].as_str().expect("text");
        let more = &line["fields"]["dropped"];
        dropped += more.as_u64().unwrap_or(0);
        written += u64::from(message.starts_with(char::is_numeric) || message.ends_with("bytes more)"));
        assert!(message.len() < LOG_LINE_LEN_MAX + 50, "{} bytes", message.len());
    }
    assert!(
        written >= LOG_LINES_PER_SECOND as u64 && dropped > 1_000,
        "{written} written, {dropped} dropped"
    );
    assert_eq!(written + dropped, 5_001);
}
