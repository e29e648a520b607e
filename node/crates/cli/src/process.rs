//! A child process of the demo.

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use ringway_config::is_setting;
use ringway_runtime::sys;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

/// Startup timeout. Binding the sockets takes milliseconds, and probing absent seeds a second.
const READY_TIME: Duration = Duration::from_secs(15);

pub(super) struct DemoChild {
    child: Child,
    /// Closed when the demo dies. Kept outside `child`, whose `wait` would close it.
    _stdin: Option<ChildStdin>,
    /// The words of its ready line.
    ready: Vec<String>,
}

impl DemoChild {
    /// Starts this executable with `args`, and waits for the line `ringway ... ready ...`.
    pub(super) async fn start(args: &[String], state_dir: Option<PathBuf>) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("can't find this program's path")?;
        let mut command = Command::new(program);
        // Each process gets its own settings.
        std::env::vars_os()
            .filter(|(name, _)| is_setting(name) && name != sys::SYSTEM_ENV_VAR)
            .for_each(|(name, _)| _ = command.env_remove(name));
        command.envs(state_dir.map(|dir| ("RINGWAY_STATE_DIR", dir)));
        let (flags, server) = args.split_at(args.iter().position(|arg| arg == "--").unwrap_or(args.len()));
        command.args(flags).arg("--exit-with-stdin").args(server);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        command.process_group(0); // Ctrl-C reaches only the demo, which then stops its processes in order
        sys::current().kill_with_parent(command.as_std_mut()); // a stopped process can't read its stdin
        let mut child = command.spawn().with_context(|| format!("can't start ringway {}", args.join(" ")))?;
        let stdout = child.stdout.take().context("the child has no stdout")?;
        let mut lines = BufReader::new(stdout).lines();
        match tokio::time::timeout(READY_TIME, lines.next_line()).await {
            Ok(Ok(Some(line))) => Ok(Self {
                _stdin: child.stdin.take(),
                child,
                ready: line.split_whitespace().map(str::to_owned).collect(),
            }),
            Ok(_) => bail!("ringway {} ended before it was ready", args.join(" ")),
            Err(_) => bail!("ringway {} is not ready after {READY_TIME:?}", args.join(" ")),
        }
    }

    /// Returns the value of `key=value` in the ready line.
    pub(super) fn ready_value(&self, key: &str) -> anyhow::Result<String> {
        let ready_value = self.ready.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
        ready_value.map(str::to_owned).with_context(|| format!("the ready line has no {key}"))
    }

    pub(super) fn last_word(&self) -> anyhow::Result<String> {
        self.ready.last().cloned().context("the ready line is empty")
    }

    /// Waits for the process to exit, and describes its status.
    pub(super) async fn wait_exit(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }

    /// Sends SIGTERM, and SIGKILL after `grace`.
    pub(super) async fn terminate(mut self, grace: Duration) {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
        if tokio::time::timeout(grace, self.child.wait()).await.is_err() {
            let _ = self.child.kill().await;
        }
    }
}

/// Exits when standard input is closed, which tells a [`DemoChild`] that the demo has died.
pub(super) fn exit_with_stdin() {
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(1);
    });
}
