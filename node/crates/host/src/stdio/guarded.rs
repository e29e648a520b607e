//! The node's interface to the guardian process: starts the guardian, asks it to spawn children, and receives their
//! status from the warden processes.

use super::guardian::{END_SESSION, RunName, SpawnRequest, WardenReport, send_descriptors};
use super::processes::ProcessTree;
use super::stdout::Stdout;
use nix::unistd::Pid;
use ringway_config::{ChildCommand, is_confidential};
use ringway_os::sys::{self, Denial, System};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as Socket;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf, pipe};
use tokio::process::{ChildStderr, Command};
use tokio::sync::{Semaphore, mpsc};

/// The arguments that run this program as a guardian.
#[cfg(not(test))]
const GUARDIAN_ARGS: [&str; 1] = ["guardian"];
/// The test binary has no subcommands, but it can run a single named test.
#[cfg(test)]
const GUARDIAN_ARGS: [&str; 3] =
    ["stdio::guarded::tests::guardian_refuses_to_run_without_node", "--exact", "--nocapture"];

/// Timeout for the guardian to start a child. It forks within a millisecond and starts in ten, so this only trips on an
/// unusable machine.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on concurrent requests to the guardian. On macOS, sending descriptors to a full socket fails instead of
/// blocking.
const STARTING_MAX: usize = 32;
/// More than a sandbox reports in a minute.
const DENIALS_CAPACITY: usize = 128;

/// The environment variable with a child's session name, which also helps to find its processes.
pub(super) const SESSION_ENV_VAR: &str = "RINGWAY_SESSION";
/// The environment variable with the path of a child's state folder.
const FOLDER_ENV_VAR: &str = "RINGWAY_STATE";

/// A handle to the process that forks this node's children. The guardian exits once this is dropped and all children
/// have exited.
#[derive(Debug)]
pub(super) struct GuardianHandle {
    socket: UnixStream,
    starting: Semaphore,
    system: &'static dyn System,
}

impl GuardianHandle {
    pub(super) fn start(system: &'static dyn System) -> io::Result<Self> {
        system.forbid_inspection(); // only with the first child, so that a node without children can be debugged
        let (ours, theirs) = Socket::pair()?;
        ours.set_nonblocking(true)?;
        let mut process = guardian_command(system)?
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::piped()) // so that a blocked stderr of the node can't block the guardian
            .spawn()?;
        let socket = UnixStream::from_std(ours)?;
        if let Some(stderr) = process.stderr.take() {
            ringway_runtime::spawn(log_guardian(stderr));
        }

        ringway_runtime::spawn(async move {
            match process.wait().await {
                Ok(status) if status.success() => {}
                Ok(status) => {
                    tracing::error!(%status, "the guardian process that supervises stdio servers has exited")
                }
                Err(error) => {
                    tracing::error!(%error, "can't wait for the guardian process that supervises stdio servers")
                }
            }
        });
        Ok(Self { socket, starting: Semaphore::new(STARTING_MAX), system })
    }

    pub(super) fn has_exited(&self) -> bool {
        // The guardian never writes to this socket, so any read result means EOF.
        !matches!(self.socket.try_read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Starts a child process.
    ///
    /// # Errors
    ///
    /// The spawn error, or `ConnectionAborted` if the guardian is gone.
    pub(super) async fn start_child(&self, request: &[u8]) -> io::Result<GuardedChild> {
        let _permit = self.starting.acquire().await.map_err(io::Error::other)?;
        let result = tokio::time::timeout(START_TIMEOUT, self.request_child(request)).await;
        result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the guardian does not respond"))?
    }

    async fn request_child(&self, request: &[u8]) -> io::Result<GuardedChild> {
        let (control, wardens_control) = Socket::pair()?;
        let (stdin, childs_stdin) = io::pipe().map(|(reader, writer)| (writer, reader))?;
        let (stdout, childs_stdout) = io::pipe()?;
        let (stderr, childs_stderr) = io::pipe()?;
        {
            let descriptors =
                [wardens_control.as_fd(), childs_stdin.as_fd(), childs_stdout.as_fd(), childs_stderr.as_fd()];
            let hand_over = || send_descriptors(self.socket.as_fd(), descriptors);
            let handed_over = self.socket.async_io(Interest::WRITABLE, hand_over).await;
            handed_over.map_err(|_| io::ErrorKind::ConnectionAborted)?;
        }

        // The node must not keep the child's ends open.
        drop((childs_stdin, childs_stdout, childs_stderr));
        control.set_nonblocking(true)?;
        let (reports, warden_link) = UnixStream::from_std(control)?.into_split();
        let (denials_tx, denials) = mpsc::channel(DENIALS_CAPACITY);
        let mut guarded = GuardedChild {
            pid: 0,
            stdin: pipe::Sender::from_owned_fd(stdin.into())?,
            stdout: Arc::new(Stdout::new(pipe::Receiver::from_owned_fd(stdout.into())?)),
            stderr: pipe::Receiver::from_owned_fd(stderr.into())?,
            warden_link: WardenLink(warden_link),
            reports: WardenReports {
                socket: reports,
                processes: ProcessTree::new(self.system),
                denials: denials_tx,
            },
            denials,
        };
        guarded.reports.processes.stdout = Arc::downgrade(&guarded.stdout);

        tokio::select! {
            biased;
            result = guarded.send_request(request) => result?,
            () = self.wait_exited() => return Err(io::ErrorKind::ConnectionAborted.into()),
        }

        // Kept open until now, because macOS may garbage-collect a socket whose only descriptor is in transit.
        drop(wardens_control);
        Ok(guarded)
    }

    async fn wait_exited(&self) {
        while self.socket.readable().await.is_ok() && !self.has_exited() {}
    }
}

fn guardian_command(system: &dyn System) -> io::Result<Command> {
    let mut command = Command::new(system.executable()?);
    command.arg0("ringway").args(GUARDIAN_ARGS).env(sys::SYSTEM_ENV_VAR, system.name());
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_confidential(name)) {
        command.env_remove(name);
    }
    Ok(command)
}

/// A child process with its pipes and the connection to its warden.
#[derive(Debug)]
pub(super) struct GuardedChild {
    pub(super) pid: i32,
    pub(super) stdin: pipe::Sender,
    pub(super) stdout: Arc<Stdout>,
    pub(super) stderr: pipe::Receiver,
    pub(super) warden_link: WardenLink,
    pub(super) reports: WardenReports,
    /// Is filled while `reports` is read.
    pub(super) denials: mpsc::Receiver<Denial>,
}

impl GuardedChild {
    async fn send_request(&mut self, request: &[u8]) -> io::Result<()> {
        let aborted = io::Error::from(io::ErrorKind::ConnectionAborted);
        if self.warden_link.0.write_all(request).await.is_err() {
            return Err(aborted);
        }

        loop {
            match self.reports.next().await {
                Some(WardenReport::Forked(pid)) => self.reports.processes.warden = Some(Pid::from_raw(pid)),
                Some(WardenReport::Started(pid)) => {
                    self.pid = pid;
                    self.reports.processes.set_child(Some(pid));
                    return Ok(());
                }
                Some(WardenReport::Failed(errno)) => return Err(io::Error::from_raw_os_error(errno)),
                Some(WardenReport::FailedWithText(len)) => {
                    let mut text = String::new();
                    (&mut self.reports.socket)
                        .take(len.unsigned_abs().into())
                        .read_to_string(&mut text)
                        .await?;
                    return Err(io::Error::other(text));
                }
                Some(WardenReport::Ended(_) | WardenReport::Denied(_)) | None => return Err(aborted),
            }
        }
    }
}

/// The control socket's write half. If it is dropped, the warden acts as if the node had died.
#[derive(Debug)]
pub(super) struct WardenLink(OwnedWriteHalf);

impl WardenLink {
    /// Requests a graceful stop of the child from the warden.
    pub(super) async fn stop_child(mut self) {
        let _ = self.0.write_u8(END_SESSION).await; // fails if the warden has exited
        self.0.forget();
    }
}

/// Logs what the guardian writes to stderr, until it and all its wardens have ended.
async fn log_guardian(stderr: ChildStderr) {
    let mut lines = BufReader::new(stderr).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        tracing::error!("error in the guardian process that supervises stdio servers: {line}");
    }
}

/// Receives a warden's reports about its child.
#[derive(Debug)]
pub(super) struct WardenReports {
    socket: OwnedReadHalf,
    pub(super) processes: ProcessTree,
    denials: mpsc::Sender<Denial>,
}

impl WardenReports {
    /// Waits for the child's exit status. Returns `None` if its warden was killed, which kills the child too.
    pub(super) async fn wait_exit_status(&mut self, child: i32) -> Option<ExitStatus> {
        let report = self.next().await;
        self.processes.set_child(None);
        if let Some(WardenReport::Ended(status)) = report {
            return Some(status);
        }
        self.processes.system.kill_orphaned_group(Pid::from_raw(child));
        None
    }

    /// Waits until no process is left below the warden.
    pub(super) async fn wait_all_exited(mut self) {
        while self.next().await.is_some() {}
    }

    /// Returns the next report other than a denial.
    async fn next(&mut self) -> Option<WardenReport> {
        loop {
            let mut bytes = [0; WardenReport::LEN];
            self.socket.read_exact(&mut bytes).await.ok()?;
            let report = WardenReport::from_bytes(bytes)?;
            let WardenReport::Denied(len) = report else { return Some(report) };

            let mut json = vec![0; len.try_into().ok()?];
            self.socket.read_exact(&mut json).await.ok()?;
            let _ = self.denials.try_send(serde_json::from_slice(&json).ok()?);
        }
    }
}

impl Drop for WardenReports {
    fn drop(&mut self) {
        self.processes.set_child(None); // its pid may be reused unnoticed from now on
    }
}

impl SpawnRequest {
    /// Builds the spawn request for `command`, with the session's `name` and folder.
    pub(super) fn for_command(
        command: &ChildCommand,
        name: &str,
        folder: Option<&str>,
        caller_env: &BTreeMap<String, String>,
    ) -> io::Result<Self> {
        // The child may have another working directory.
        let absolute = folder.map(std::path::absolute).transpose()?;
        let folder = absolute.as_deref().and_then(|path| path.to_str()).or(folder);
        // Of a saved home's state, the server knows only the home.
        let folder = folder.filter(|_| !command.state.saves_homes);
        let mut launch = command.launch(folder, caller_env).map_err(io::Error::other)?;
        launch.env.extend(folder.map(|path| (FOLDER_ENV_VAR.to_owned(), path.to_owned())));
        launch.env.insert(SESSION_ENV_VAR.to_owned(), name.to_owned());
        Ok(Self {
            launch,
            folder: absolute,
            open_files: sys::open_files::original_limit(),
            ..Self::default()
        })
    }

    /// Names the run directory after what outlasts the process: its state, or else its caller's home.
    pub(super) fn name_run_dir(&mut self) -> io::Result<()> {
        let Some(state_dir) = &self.launch.state_dir else { return Ok(()) };
        let home = self.home.as_ref().and_then(|plan| plan.path.as_ref());
        self.run_name = Some(match self.folder.as_ref().or(home) {
            Some(owner) => RunName::of(owner, state_dir)?,
            None => RunName::random()?,
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdio::guardian;
    use nix::sys::wait::waitpid;
    use nix::unistd::{ForkResult, fork};

    /// Also the entry point of every guardian that the test binary starts: see [`GUARDIAN_ARGS`].
    #[test]
    fn guardian_refuses_to_run_without_node() {
        if std::env::args().next().is_some_and(|name| name == "ringway") {
            become_guardian();
        }
        let mut command = guardian_command(sys::current()).expect("the test binary").into_std();
        let output = command.stdin(Stdio::null()).output().expect("a process");
        assert_eq!(String::from_utf8_lossy(&output.stderr), "a guardian is started by a node, not by hand\n");
    }

    /// Runs a guardian. It must be single-threaded, so this forks to leave the test harness's main thread behind.
    #[expect(unsafe_code, reason = "fork(2) has no safe wrapper")]
    fn become_guardian() -> ! {
        // SAFETY: the test harness has opened nothing.
        unsafe { sys::current().close_inherited() };
        // SAFETY: the main thread only waits for this one, and holds no lock that the guardian needs.
        match unsafe { fork() }.expect("a process") {
            ForkResult::Child => guardian::run().unwrap_or_else(|error| eprintln!("{error}")),
            ForkResult::Parent { child } => _ = waitpid(child, None),
        }
        std::process::exit(0)
    }
}
