//! Spawns child processes for tests, waits until they are ready, signals them and cleans them up.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::{places, system, wait};

/// The variable from which a node derives its default `state_dir`.
pub(super) const STATE_HOME: &str = "XDG_STATE_HOME";

const SANDBOX: &str = "RINGWAY_SANDBOX";

/// Variables with these prefixes configure a node, its traces or its backup.
const SETTING_PREFIXES: [&str; 5] = ["RINGWAY_", "OTEL_", "AWS_", "AZURE_", "GOOGLE_"];

/// Number of log lines that a failing test prints per process.
const LOG_LINES_SHOWN: usize = 40;

/// How to detect that a process is ready.
#[derive(Debug, Clone, Copy)]
pub enum Ready<'a> {
    /// A stdout line starts with this prefix.
    Stdout(&'a str),
    /// A stderr line contains this text.
    Stderr(&'a str),
    /// The address accepts connections. For third-party programs without a ready line.
    Listening(SocketAddr),
}

/// A child process that is killed on drop. On Linux it also dies with the test process.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    pid: libc::pid_t,
    /// The signal sent on drop and when the parent exits.
    stop_signal: libc::c_int,
    log: PathBuf,
    stdout: Arc<Mutex<Vec<String>>>,
}

impl Process {
    /// Starts `command` with stderr in `<dir>/<name>.log`. Returns the process and its ready line, which may be empty.
    pub async fn spawn(
        name: &str,
        command: Command,
        dir: &Path,
        ready: Ready<'_>,
        deadline: Duration,
    ) -> anyhow::Result<(Process, String)> {
        Process::spawn_with_stop_signal(libc::SIGKILL, name, command, dir, ready, deadline).await
    }

    /// Like [`Process::spawn`], but stops the process with SIGTERM, so that it can stop its own children.
    pub async fn spawn_parent(
        name: &str,
        command: Command,
        dir: &Path,
        ready: Ready<'_>,
        deadline: Duration,
    ) -> anyhow::Result<(Process, String)> {
        Process::spawn_with_stop_signal(libc::SIGTERM, name, command, dir, ready, deadline).await
    }

    async fn spawn_with_stop_signal(
        stop_signal: libc::c_int,
        name: &str,
        mut command: Command,
        dir: &Path,
        ready: Ready<'_>,
        deadline: Duration,
    ) -> anyhow::Result<(Process, String)> {
        system::raise_open_files().context("raising the limit on open files")?;
        let log = dir.join(format!("{name}.log"));
        let stderr = log_file(&log)?;
        // A restart appends to the same log, so search only the new part for the ready line.
        let from = stderr.metadata()?.len();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        isolate_env(&mut command);
        stop_with_parent(&mut command, stop_signal);
        let mut child = command.spawn().with_context(|| format!("starting {:?}", command.as_std()))?;
        let pid = child
            .id()
            .context("the child exited immediately")?
            .try_into()
            .context("the pid is out of range")?;
        let stdout = Arc::new(Mutex::new(Vec::new()));
        let pipe = child.stdout.take().context("no stdout")?;
        // Drain stdout until the child exits, since a full pipe would block it.
        tokio::spawn(collect_lines(pipe, stdout.clone()));
        let mut process = Process { name: name.to_owned(), child, pid, stop_signal, log, stdout };

        let line = wait::try_wait_for(&format!("{name} is ready"), deadline, async || {
            process.ready_line(ready, from)
        })
        .await;
        match line {
            Ok(Some(line)) => Ok((process, line)),
            Ok(None) => bail!("{name} ended before it was ready\n{}", process.log_tail()),
            Err(error) => Err(error.context(process.log_tail())),
        }
    }

    /// Returns the ready line, `None` if the process exited without one, or an error if it is not ready yet.
    fn ready_line(&mut self, ready: Ready<'_>, from: u64) -> anyhow::Result<Option<String>> {
        // Check for exit first: only then is the output read below complete.
        let ended = self.child.try_wait()?.is_some();
        let line = match ready {
            Ready::Stdout(start) => self.stdout().into_iter().find(|line| line.starts_with(start)),
            Ready::Stderr(part) => {
                let log = std::fs::read(&self.log)?;
                let output = log.get(usize::try_from(from)?..).unwrap_or_default();
                String::from_utf8_lossy(output).lines().find(|line| line.contains(part)).map(str::to_owned)
            }
            Ready::Listening(at) => TcpStream::connect(at).ok().map(|_| String::new()),
        };
        match line {
            Some(line) => Ok(Some(line)),
            None if ended => Ok(None),
            None => bail!("still waiting for {ready:?}"),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> libc::pid_t {
        self.pid
    }

    /// Returns the stdout lines written so far.
    pub fn stdout(&self) -> Vec<String> {
        self.stdout.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the stderr output written so far.
    pub fn log(&self) -> String {
        std::fs::read(&self.log).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default()
    }

    /// Returns the last log lines under a heading, for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
        format!("--- {} (pid {}), last lines of {} ---\n{tail}\n---", self.name, self.pid, self.log.display())
    }

    /// Returns the peak resident memory (`VmHWM`) in bytes since `reset_peak_memory`. Linux only.
    pub fn peak_memory(&self) -> anyhow::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
        let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().context("VmHWM is no number")?;
        Ok(kib * 1024)
    }

    /// Resets the peak to the current resident memory and returns that value.
    pub fn reset_peak_memory(&self) -> anyhow::Result<u64> {
        /// "Reset the peak resident set size to the process's current one", proc(5).
        const RESET_PEAK: &str = "5";
        let path = format!("/proc/{}/clear_refs", self.pid);
        std::fs::write(&path, RESET_PEAK).with_context(|| format!("writing {path}"))?;
        self.peak_memory()
    }

    /// Sends a signal. Fails if the process has exited.
    pub fn signal(&self, signal: libc::c_int) -> anyhow::Result<()> {
        system::signal(self.unreaped_pid()?, signal).with_context(|| format!("signalling {}", self.name))
    }

    /// A reaped child's pid may already belong to another process.
    fn unreaped_pid(&self) -> anyhow::Result<libc::pid_t> {
        anyhow::ensure!(self.child.id().is_some(), "{} has ended", self.name);
        Ok(self.pid)
    }

    /// See [`system::freeze`].
    pub fn freeze(&self) -> anyhow::Result<()> {
        system::freeze(self.unreaped_pid()?).with_context(|| format!("freezing {}", self.name))
    }

    /// Resumes a frozen process.
    pub fn thaw(&self) -> anyhow::Result<()> {
        self.signal(libc::SIGCONT)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn terminate(&mut self, deadline: Duration) -> anyhow::Result<ExitStatus> {
        self.signal(libc::SIGTERM)?;
        self.wait(deadline).await
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&mut self) -> anyhow::Result<ExitStatus> {
        self.signal(libc::SIGKILL)?;
        self.wait(Duration::from_secs(10)).await
    }

    pub async fn wait(&mut self, deadline: Duration) -> anyhow::Result<ExitStatus> {
        match tokio::time::timeout(deadline, self.child.wait()).await {
            Ok(status) => Ok(status?),
            Err(_) => bail!("{} has not ended within {deadline:?}\n{}", self.name, self.log_tail()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // `kill_on_drop` handles SIGKILL.
        if self.stop_signal != libc::SIGKILL {
            // The process may have exited already.
            let _ = self.signal(self.stop_signal);
        }
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
    }
}

/// Removes inherited settings that the test did not set, and keeps node state out of the user's home.
pub fn isolate_env(command: &mut Command) {
    let is_own = |name: &OsString| command.as_std().get_envs().any(|(own, _)| own == name);
    let inherited = std::env::vars_os().map(|(name, _)| name);
    let inherited = inherited
        .filter(|name| SETTING_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)));
    let foreign: Vec<OsString> = inherited.filter(|name| !is_own(name) && name != system::VARIABLE).collect();
    let chooses_sandbox = is_own(&SANDBOX.into());
    let names_state_dir = is_own(&"STATE_DIRECTORY".into());
    if !is_own(&STATE_HOME.into()) {
        command.env(STATE_HOME, places::scratch_path("state").expect("the target directory is writable"));
    }
    if !names_state_dir {
        command.env_remove("STATE_DIRECTORY");
    }
    for name in foreign {
        command.env_remove(name);
    }
    // The portable layer has no sandbox, and a node refuses a file with `auth` and a command until that is accepted.
    if system::is_portable() && !chooses_sandbox {
        command.env(SANDBOX, "false");
    }
}

/// Builds a command that runs `program` through the prefix `wrapper`, such as `taskset` or `nsenter`.
pub fn wrapped_command(wrapper: &[String], program: &Path) -> Command {
    let Some((first, rest)) = wrapper.split_first() else { return Command::new(program) };
    let mut command = Command::new(first);
    command.args(rest).arg(program);
    command
}

/// Kills the child when the spawning thread exits or the handle is dropped.
///
/// Do not spawn from tokio's blocking pool, whose threads exit when idle.
pub fn die_with_parent(command: &mut Command) {
    stop_with_parent(command, libc::SIGKILL);
}

/// Sends `signal` to the child when the spawning thread exits. Only SIGKILL is also sent on drop.
fn stop_with_parent(command: &mut Command, signal: libc::c_int) {
    command.kill_on_drop(signal == libc::SIGKILL);
    system::signal_at_parent_exit(command, signal);
}

fn log_file(path: &Path) -> anyhow::Result<File> {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.with_context(|| format!("opening {}", path.display()))
}

async fn collect_lines(pipe: ChildStdout, into: Arc<Mutex<Vec<String>>>) {
    let mut lines = BufReader::new(pipe).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        into.lock().unwrap_or_else(PoisonError::into_inner).push(line);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use std::net::TcpListener;

    use super::super::marked;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn finds_ready_line_after_other_output() {
        let dir = places::scratch("ready").unwrap();
        let command = shell("echo first; echo ready port=7; exec sleep 60");
        let (mut process, line) =
            Process::spawn("child", command, &dir, Ready::Stdout("ready "), TIMEOUT).await.unwrap();
        assert_eq!(line, "ready port=7");
        let status = process.terminate(TIMEOUT).await.unwrap();
        assert!(!status.success());
        assert!(process.signal(libc::SIGTERM).is_err(), "a signal to a pid that is no longer ours");
    }

    #[tokio::test]
    async fn silent_process_is_ready_once_listening() {
        let dir = places::scratch("listening").unwrap();
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = socket.local_addr().unwrap();
        let spawn = async |script, at| {
            Process::spawn("child", shell(script), &dir, Ready::Listening(at), TIMEOUT).await
        };
        let (_process, line) = spawn("exec sleep 60", at).await.unwrap();
        assert_eq!(line, "");
        let closed = SocketAddr::from(([127, 0, 0, 1], 1));
        let error = spawn("echo no port >&2; exit 3", closed).await.unwrap_err();
        assert!(error.to_string().contains("no port"), "{error:#}");
    }

    #[tokio::test]
    async fn early_exit_error_includes_log() {
        let dir = places::scratch("early").unwrap();
        let command = shell("echo no port >&2; exit 3");
        let error =
            Process::spawn("child", command, &dir, Ready::Stderr("ready"), TIMEOUT).await.unwrap_err();
        assert!(error.to_string().contains("no port"), "{error:#}");
    }

    #[tokio::test]
    async fn dropped_parent_stops_its_children() {
        let dir = places::scratch("parent").unwrap();
        let mark = marked::new("parent");
        let mut command = shell("sleep 60 & trap 'kill $!; exit' TERM; echo up; wait");
        command.env(marked::VARIABLE, &mark);
        let (process, _) =
            Process::spawn_parent("parent", command, &dir, Ready::Stdout("up"), TIMEOUT).await.unwrap();
        assert_eq!(marked::all(&mark).len(), 2);
        drop(process);
        wait::wait_until("both are gone", TIMEOUT, async || marked::all(&mark).is_empty()).await;
    }

    #[tokio::test]
    async fn drop_kills_frozen_child() {
        let dir = places::scratch("dropped").unwrap();
        let mark = marked::new("dropped");
        let mut command = shell("echo up; exec sleep 60");
        command.env(marked::VARIABLE, &mark);
        let (process, _) =
            Process::spawn("child", command, &dir, Ready::Stdout("up"), TIMEOUT).await.unwrap();
        process.freeze().unwrap();
        assert_eq!(marked::all(&mark).len(), 1);
        drop(process);
        wait::wait_until("the child is gone", TIMEOUT, async || marked::all(&mark).is_empty()).await;
    }
}
