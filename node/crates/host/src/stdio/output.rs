//! Runs a command to its end under a guardian, with the same environment as a stdio server.

use super::guarded::{GuardedChild, GuardianHandle};
use super::guardian::SpawnRequest;
use super::health::{classify_exit, classify_spawn_error};
use super::lines::LogLineSplitter;
use super::log::LOG_LINE_LEN_MAX;
use crate::timers::WARDEN_EXIT_TIMEOUT;
use futures_util::FutureExt;
use proto::wire::{CommandFailure, StartFailure};
use ringway_config::ChildCommand;
use ringway_os::sys;
use ringway_runtime::{BoxFuture, boxed};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

/// Returns the command's stdout. Its stderr is discarded, because that may quote secrets which the node can't mask.
pub fn run_command(command: &ChildCommand, len_max: u64) -> BoxFuture<'_, Result<Vec<u8>, CommandFailure>> {
    boxed(async move {
        let request =
            SpawnRequest::for_command(command, "headers", None, &BTreeMap::new()).map_err(not_started)?;
        run_to_end(&request, len_max, command.start_timeout, drop).await
    })
}

fn not_started(error: io::Error) -> CommandFailure {
    tracing::warn!(%error, "can't start a route's headers_command or installer");
    CommandFailure::Process(classify_spawn_error(&error))
}

pub(super) async fn run_to_end(
    request: &SpawnRequest,
    len_max: u64,
    time_max: Duration,
    mut on_stderr_line: impl FnMut(String),
) -> Result<Vec<u8>, CommandFailure> {
    let GuardedChild { pid, stdin, stdout, mut stderr, warden_link, mut reports, .. } =
        start(request).await.map_err(not_started)?;
    drop(stdin);
    let mut reading_stderr = Box::pin(
        async {
            let (mut lines, mut bytes) = (LogLineSplitter::new(LOG_LINE_LEN_MAX), [0; 1024]);
            while let Ok(len @ 1..) = stderr.read(&mut bytes).await {
                lines.push(&bytes[..len], &mut on_stderr_line);
            }
            lines.finish(on_stderr_line);
        }
        .fuse(),
    );

    let running = async {
        let is_too_long = |output: &[u8]| output.len() as u64 > len_max;
        let output =
            Vec::from(stdout.read_until(is_too_long).await.map_err(|_| CommandFailure::InvalidOutput)?);
        if is_too_long(&output) {
            return Err(CommandFailure::OutputTooLong);
        }
        let cause = classify_exit(reports.wait_exit_status(pid).await);
        if cause == StartFailure::Exited(0) { Ok(output) } else { Err(CommandFailure::Process(cause)) }
    };

    let result = tokio::select! {
        result = timeout(time_max, running) => result.unwrap_or(Err(CommandFailure::TimedOut)),
        never = reading_stderr.as_mut().then(|()| std::future::pending()) => never,
    };
    drop(warden_link);
    let _ = timeout(WARDEN_EXIT_TIMEOUT, reports.wait_all_exited()).await;
    reading_stderr.now_or_never();
    result
}

/// Starts the command with a guardian of its own, which exits after the command.
async fn start(request: &SpawnRequest) -> io::Result<GuardedChild> {
    GuardianHandle::start(sys::current())?.start_child(&request.to_bytes()?).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_upstream::HeadersCommand;
    use std::sync::Arc;
    use std::time::Duration;

    fn shell(script: &str, start_timeout: Duration) -> Arc<HeadersCommand> {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        HeadersCommand::shared(
            &ChildCommand { program: "sh".into(), arguments, start_timeout, ..Default::default() }.into(),
            run_command,
        )
    }

    #[tokio::test]
    async fn requests_and_replicas_share_one_command_run() {
        let [one, other] =
            [(); 2].map(|()| shell(r#"echo "{\"X-Pid\": \"$$\", \"TE\": \"a\"}""#, Duration::from_secs(60)));
        let (first, concurrent) = tokio::join!(one.headers(None), other.headers(None));
        assert_eq!(first, concurrent);
        let rejected = first.as_ref().ok();
        assert_eq!(format!("{rejected:?}"), r#"Some([("x-pid", Sensitive)])"#);

        let (second, concurrent) = tokio::join!(one.headers(rejected), other.headers(rejected));
        assert_ne!(second, first);
        assert_eq!([&concurrent, &one.headers(None).await], [&second; 2]);
    }

    #[tokio::test]
    async fn failures_name_their_cause() {
        for (script, timeout_ms, cause) in [
            ("echo {}; exit 3", 60_000, CommandFailure::Process(StartFailure::Exited(3))),
            ("head -c 99999 /dev/zero", 60_000, CommandFailure::OutputTooLong),
            ("head -c 99999 /dev/zero >&2; cat", 60_000, CommandFailure::InvalidOutput),
            (r#"printf %s '{"a": "b\r\nc: d"}'"#, 60_000, CommandFailure::InvalidOutput),
            ("echo {}; sleep 60", 50, CommandFailure::TimedOut),
        ] {
            assert_eq!(
                shell(script, Duration::from_millis(timeout_ms)).headers(None).await,
                Err(cause),
                "{script}"
            );
        }
    }
}
