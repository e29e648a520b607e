//! A process of a local cluster.

use crate::timers::{PROCESS_START_TIMEOUT, PROCESS_STOP_TIMEOUT};
use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use ringway_config::is_setting;
use ringway_os::sys;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The environment variables that child processes inherit, since they describe this machine and not one node.
const INHERITED: [&str; 4] =
    [sys::SYSTEM_ENV_VAR, "RINGWAY_INSTALL_DIR", "RINGWAY_OUTGOING_PROXY", "RINGWAY_NO_PROXY"];

pub(super) struct ChildProcess {
    pub(super) started: Instant,
    child: Child,
    /// Closed when the command dies. Kept outside `child`, whose `wait` would close it.
    _stdin: Option<ChildStdin>,
    /// The words of its ready line.
    ready: Vec<String>,
}

impl ChildProcess {
    /// Starts this executable with `args`, and waits for the line `ringway ... ready ...`.
    pub(super) async fn start(
        args: &[String],
        state_dir: Option<PathBuf>,
        stderr: Stdio,
    ) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("can't find this program's path")?;
        let mut command = Command::new(program);
        // Each process gets its own settings.
        for (name, _) in std::env::vars_os() {
            if is_setting(&name) && !INHERITED.iter().any(|kept| name == *kept) {
                command.env_remove(name);
            }
        }

        command.envs(state_dir.map(|dir| ("RINGWAY_STATE_DIR", dir)));
        let (flags, server) = args.split_at(args.iter().position(|arg| arg == "--").unwrap_or(args.len()));
        command.args(flags).arg("--exit-with-stdin").args(server);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).kill_on_drop(true);
        command.process_group(0); // Ctrl-C reaches only the command, which then stops its processes in order
        sys::current().kill_with_parent(command.as_std_mut()); // a stopped process can't read its stdin
        let mut child = command.spawn().with_context(|| format!("can't start ringway {}", args[0]))?;
        let stdout = child.stdout.take().context("the child has no stdout")?;
        let mut lines = BufReader::new(stdout).lines();
        match tokio::time::timeout(PROCESS_START_TIMEOUT, lines.next_line()).await {
            Ok(Ok(Some(line))) => Ok(Self {
                _stdin: child.stdin.take(),
                started: Instant::now(),
                child,
                ready: line.split_whitespace().map(str::to_owned).collect(),
            }),
            Ok(_) => bail!("ringway {} ended before it was ready", args[0]),
            Err(_) => bail!("ringway {} is not ready after {PROCESS_START_TIMEOUT:?}", args[0]),
        }
    }

    /// Returns the value of `key=value` in the ready line.
    pub(super) fn ready_line_value(&self, key: &str) -> anyhow::Result<String> {
        let ready_value = self.ready.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
        ready_value.map(str::to_owned).with_context(|| format!("the ready line has no {key}"))
    }

    pub(super) fn last_word_of_ready_line(&self) -> anyhow::Result<String> {
        self.ready.last().cloned().context("the ready line is empty")
    }

    /// Returns the process id, or `None` once the process has been reaped and the id may be reused.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = self.pid().context("the process has exited")?;
        Ok(kill(Pid::from_raw(pid.try_into()?), signal)?)
    }

    pub(super) async fn wait(&mut self) -> anyhow::Result<ExitStatus> {
        Ok(self.child.wait().await?)
    }

    /// Sends SIGTERM, and SIGKILL after [`PROCESS_STOP_TIMEOUT`].
    async fn terminate(mut self) {
        let _ = self.signal(Signal::SIGTERM);
        if tokio::time::timeout(PROCESS_STOP_TIMEOUT, self.child.wait()).await.is_err() {
            let _ = self.child.kill().await;
        }
    }
}

/// Stops one group after the other, and waits until the nodes' guardians have stopped the stdio servers. The groups
/// must hold all remaining child processes of the command.
pub(super) async fn stop_all(groups: impl IntoIterator<Item = Vec<ChildProcess>>) {
    // Where this is unsupported, the guardians finish after the command.
    let _ = sys::current().adopt_orphans();
    for group in groups {
        group.into_iter().map(ChildProcess::terminate).collect::<JoinSet<()>>().join_all().await;
    }
    // Subscribe before reaping, so that no exit is missed.
    let Ok(mut exits) = signal(SignalKind::child()) else { return };
    let reaping = async { while sys::reap(|_, _| ()) && exits.recv().await.is_some() {} };
    let _ = tokio::time::timeout(PROCESS_STOP_TIMEOUT, reaping).await;
}

/// Exits when standard input is closed, which tells a [`ChildProcess`] that the command has died.
pub(super) fn exit_with_stdin() {
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(1);
    });
}
