//! Logs a child's stderr, and stdout lines that are not valid messages.

use super::health::ChildMonitor;
use super::lines::LogLineSplitter;
use super::rate_limit::{LineRateLimiter, RateLimiter};
use super::secrets::Secrets;
use std::time::Instant;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio_util::sync::CancellationToken;

/// Stderr lines are truncated to this length.
pub(super) const LOG_LINE_LEN_MAX: usize = 8 * 1024;
/// Limit on logged lines per child. 200 children at this rate make 20,000 lines a second, which a log can handle.
pub(super) const LOG_LINES_PER_SECOND: usize = 100;
/// Limit on bytes read from stderr per second, logged or not, so that a child can't keep the node busy. A hundred lines
/// of maximum length are a fifth of it.
const LOG_BYTES_PER_SECOND: usize = 4 * 1024 * 1024;
/// Limit on logged invalid stdout lines. They indicate a bug in the server, and a few suffice to find it.
const INVALID_LINES_PER_SECOND: usize = 5;
/// Invalid stdout lines are truncated to this length in the log.
const INVALID_LINE_LEN_MAX: usize = 200;

/// Identifies the child in the log.
#[derive(Debug)]
pub(super) struct ChildLabel {
    pub(super) route: String,
    pub(super) session: String,
}

/// Logs the child's stderr until EOF, or until `exited` is cancelled.
pub(super) async fn log_stderr(
    label: &ChildLabel,
    mut stderr: pipe::Receiver,
    monitor: &ChildMonitor,
    exited: &CancellationToken,
) {
    let mut splitter = LogLineSplitter::new(LOG_LINE_LEN_MAX);
    let mut logger =
        StderrLogger { label, monitor, limiter: LineRateLimiter::new(LOG_LINES_PER_SECOND, Instant::now()) };
    let mut bytes = vec![0; LOG_LINE_LEN_MAX];
    let mut byte_limiter = RateLimiter::new(LOG_BYTES_PER_SECOND, Instant::now());

    loop {
        let due = logger.limiter.report_due_at();
        let read = tokio::select! {
            read = stderr.read(&mut bytes) => read,
            () = sleep_until_if_set(due), if due.is_some() => {
                logger.report_dropped();
                continue;
            }
            () = exited.cancelled() => break,
        };
        let Some(len) = read.ok().filter(|len| *len > 0) else { break };
        splitter.push(&bytes[..len], |line| logger.write(&line));
        sleep_until_if_set(byte_limiter.spend(len, Instant::now())).await;
    }
    splitter.finish(|line| logger.write(&line));
    logger.report_dropped();
}

struct StderrLogger<'a> {
    label: &'a ChildLabel,
    monitor: &'a ChildMonitor,
    limiter: LineRateLimiter,
}

impl StderrLogger<'_> {
    fn write(&mut self, line: &str) {
        self.monitor.record_stderr(line);
        let ChildLabel { route, session } = self.label;
        if self.limiter.try_acquire(Instant::now()) {
            self.report_dropped();
            self.monitor.publish_stderr(session, line);
            let line = self.monitor.secrets.mask_referenced(line);
            tracing::info!(target: "ringway::child", route, session, "{line}");
        }
    }

    fn report_dropped(&mut self) {
        let ChildLabel { route, session } = self.label;
        if let Some(dropped) = self.limiter.take_dropped() {
            self.monitor.publish_stderr(session, &format!("[ringway dropped {dropped} lines]"));
            tracing::warn!(
                target: "ringway::child", route, session, dropped,
                "a stdio server exceeded the log rate limit; lines were dropped"
            );
        }
    }
}

/// Logs invalid stdout lines, with a rate limit.
pub(super) struct InvalidOutputLogger<'a> {
    label: &'a ChildLabel,
    secrets: &'a Secrets,
    limiter: LineRateLimiter,
    byte_limiter: RateLimiter,
}

impl<'a> InvalidOutputLogger<'a> {
    pub(super) fn new(label: &'a ChildLabel, secrets: &'a Secrets) -> Self {
        let now = Instant::now();
        let limiter = LineRateLimiter::new(INVALID_LINES_PER_SECOND, now);
        Self { label, secrets, limiter, byte_limiter: RateLimiter::new(LOG_BYTES_PER_SECOND, now) }
    }

    /// Logs what is wrong with a line, and sleeps if the byte rate is exceeded. Returns `false` above the rate of lines.
    pub(super) async fn log(&mut self, line: &[u8], problem: &str) -> bool {
        let (now, ChildLabel { route, session }) = (Instant::now(), self.label);
        let is_logged = self.limiter.try_acquire(now);
        if is_logged {
            let earlier = self.limiter.take_dropped().unwrap_or_default();
            // Mask secrets before truncating, which could split a secret.
            let text = String::from_utf8_lossy(&line[..line.len().min(LOG_LINE_LEN_MAX)]);
            let begins = format!("{:.INVALID_LINE_LEN_MAX$}", self.secrets.mask_referenced(&text));
            tracing::warn!(target: "ringway::child", route, session, %begins, earlier, "{problem}");
        }
        sleep_until_if_set(self.byte_limiter.spend(line.len() + 1, now)).await;
        is_logged
    }
}

async fn sleep_until_if_set(until: Option<Instant>) {
    if let Some(until) = until {
        tokio::time::sleep_until(until.into()).await;
    }
}
