//! The interface to the operating system.

use super::sandbox::{Denial, FileBroker, Sandbox, SandboxSupport, SandboxUnavailable};
use super::usage::{MemoryFile, MemoryReading, PidSpace, ProcessSample, ThreadSample};
use nix::sys::stat::FileStat;
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fmt::Debug;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use tokio::net::TcpStream;

/// System-specific operations. The provided methods are optional features, and do nothing by default.
pub trait System: Debug + Sync {
    /// The value of `RINGWAY_SYSTEM` that selects this implementation.
    fn name(&self) -> &'static str;

    /// The argument for clock_gettime(2).
    fn clock_id(&self, clock: Clock) -> libc::clockid_t;

    /// Returns a path that re-executes this program.
    fn executable(&self) -> io::Result<PathBuf>;

    /// Closes the file descriptors above stderr.
    ///
    /// # Safety
    ///
    /// Nothing in this process may own such a descriptor.
    #[expect(unsafe_code, reason = "closes descriptors by number")]
    unsafe fn close_inherited(&self);

    /// Kills the rest of a process group whose leader has just exited or lost its parent. Not needed on a system that
    /// can [adopt orphans](Self::adopt_orphans).
    fn kill_orphaned_group(&self, _leader: Pid) {}

    /// Makes this process the parent of all descendants that lose their own parent.
    fn adopt_orphans(&self) -> io::Result<()> {
        Ok(())
    }

    /// Sends SIGKILL to the [adopted](Self::adopt_orphans) processes: the children for which `is_own` is false. No
    /// other thread may reap children meanwhile.
    fn kill_adopted(&self, _is_own: &dyn Fn(Pid) -> bool) {}

    /// Makes the kernel kill the command's process when the spawning thread exits.
    fn kill_with_parent(&self, _command: &mut Command) {}

    /// Prevents programs started by this thread, or its future threads, from inheriting the right to bind ports below
    /// 1024.
    fn withhold_low_ports(&self) {}

    fn descendants(&self, _ancestor: Pid) -> Descendants {
        Descendants { pids: Vec::new(), is_complete: false }
    }

    /// Returns the inodes of the files that a process can change through a memory map, or `None` if they are unknown.
    fn mapped_inodes(&self, _pid: Pid) -> Option<Vec<u64>> {
        None
    }

    /// Whether a [listed](Self::descendants) process may have a thread that is neither stopped nor dead.
    fn is_running(&self, _pid: Pid) -> bool {
        false
    }

    /// Returns what a [listed](Self::descendants) process does, as far as the system shows it.
    fn activity(&self, _pid: Pid) -> Activity {
        Activity::default()
    }

    /// Removes this process's environment from the process table. The variables keep their values.
    ///
    /// # Safety
    ///
    /// The process must have one thread, and must not have changed its environment.
    #[expect(unsafe_code, reason = "changes the environment")]
    unsafe fn hide_environment(&self) {}

    /// Denies unprivileged processes access to the memory and descriptors of this process and its forks. Also disables
    /// core dumps.
    fn forbid_inspection(&self) {}

    /// Makes the OOM killer pick this process and its future descendants first, largest first. Call before
    /// [`Self::forbid_inspection`].
    fn volunteer_for_oom_kill(&self) {}

    /// Checks that [`confine`](Self::confine) can work.
    fn check_sandbox(&self) -> Result<SandboxSupport, SandboxUnavailable> {
        Err(SandboxUnavailable::Unsupported { system: self.name() })
    }

    /// Keeps all sandboxes of `state_dir` from these local ports, also the running ones, until the result is dropped.
    fn close_ports(&self, _state_dir: &Path, _ports: &BTreeSet<u16>) -> io::Result<Box<dyn Send>> {
        Ok(Box::new(()))
    }

    /// Runs the command in a sandbox, with access to the `own` directories in `state_dir`. This process must have one
    /// thread, and may enter the sandbox's namespaces.
    fn confine(
        &self,
        _command: &mut Command,
        _sandbox: &Sandbox,
        _own: &[PathBuf],
    ) -> io::Result<Option<FileBroker>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns what the sandbox's allow list denies of a real path, although this process's user may do it. Knows none of
    /// the child's own directories. May block on files.
    fn find_denial(&self, _sandbox: &Sandbox, _real: &Path) -> Option<Denial> {
        None
    }

    /// In process 1 of a container, forks and reaps orphans until the fork exits, then returns its exit code. Returns
    /// `None` in the process that is to run the program. Must be called before any thread is started.
    fn run_init(&self) -> io::Result<Option<ExitCode>> {
        Ok(None)
    }

    /// Sets the name by which `ps` and `pkill` know this process.
    fn set_process_name(&self, _name: &CStr) {}

    /// Allows or forbids transparent huge pages for this process and its future children.
    fn allow_huge_pages(&self, _allow: bool) {}

    /// Sets a pipe's capacity, unless the pipe holds more, or the user's pipes are at their limit.
    fn resize_pipe(&self, _pipe: BorrowedFd<'_>, _capacity: i32) {}

    /// Limits the bytes that the kernel buffers for a connection before sending them.
    fn limit_unsent(&self, _tcp: &TcpStream, _len: u32) {}

    /// Fails a connection whose data or probes stay unacknowledged for `time`.
    fn limit_retransmissions(&self, _tcp: &TcpStream, _time: Duration) {}

    /// Holds back partial segments for up to 200 ms, or until the socket is closed (`TCP_CORK`).
    fn cork(&self, _tcp: &TcpStream) {}

    /// Returns whether a TCP port that is bound but not listening refuses connections. macOS drops them silently.
    fn refuses_before_listen(&self) -> bool {
        false
    }

    /// The CPU time used so far by this container, or else by the machine.
    fn total_cpu_time(&self) -> Option<Duration> {
        None
    }

    /// The resources that this process uses.
    fn process_usage(&self) -> Option<ProcessUsage> {
        None
    }

    /// Reads the current limits and usage of this process's cgroups and of the machine.
    fn memory(&self) -> Option<MemoryReading> {
        None
    }

    /// Returns how many processes the kernel has killed for lack of memory in this cgroup, or else on the machine.
    fn oom_kills(&self) -> Option<u64> {
        None
    }

    /// Reads the tightest limit on threads and processes. A container can't see the limits of the cgroups above it.
    fn pids(&self) -> Option<PidSpace> {
        None
    }

    /// Returns a number that rises when the limit of a cgroup refuses a thread or process.
    fn pid_refusals(&self) -> Option<u64> {
        None
    }

    fn threads(&self, _pid: Pid) -> Vec<ThreadSample> {
        Vec::new()
    }

    /// Keeps threads and their future children on as many CPUs as this container's quota pays for. Every call chooses the
    /// same CPUs. Does nothing without a quota.
    fn pin_within_quota(&self, _threads: &[ThreadSample]) {}

    fn sample_process(&self, _pid: Pid) -> Option<ProcessSample> {
        None
    }

    /// Like [`ProcessSample::memory`], but divides each page among the processes that share it. Takes milliseconds for
    /// each gigabyte, and fails for a process that forbids inspection.
    fn proportional_memory(&self, _pid: Pid) -> Option<u64> {
        None
    }

    /// Returns the files that a process holds open, but that have no name.
    fn unlinked_files(&self, _pid: Pid) -> Vec<Metadata> {
        Vec::new()
    }

    /// Returns the shared-memory files that a process holds open, once for each descriptor. Never waits for a disk.
    fn memory_files(&self, _pid: Pid) -> Vec<MemoryFile> {
        Vec::new()
    }

    /// Returns the TCP ports on which any of these processes listens, in ascending order. Reads the table of all sockets.
    fn listening_ports(&self, _pids: &[Pid]) -> Vec<u16> {
        Vec::new()
    }

    /// Changes a process's soft `RLIMIT_DATA`, unless the process has chosen another one than `former`.
    fn replace_data_limit(&self, _pid: Pid, _former: u64, _limit: u64) {}

    /// Returns the directory of named shared memory, and the total size of its files.
    fn named_memory(&self) -> Option<(&'static str, u64)> {
        None
    }

    /// Asks the scheduler to run this thread soon after it wakes. The thread gets no larger share of the CPU.
    fn prefer_low_latency(&self) {}

    /// Creates a watcher for the files in `folder`. Fails if it could miss changes on that file system, or if this
    /// process has too many watchers.
    fn file_watcher(&self, _folder: &File) -> io::Result<Box<dyn FileWatcher>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The processes below one process.
#[derive(Debug)]
pub struct Descendants {
    /// Parents come before their children.
    pub pids: Vec<Pid>,
    /// False if the children of a process could not be read.
    pub is_complete: bool,
}

/// What some threads are doing. By default they sleep.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// Whether a thread runs, or waits for a processor.
    pub wants_cpu: bool,
    /// Whether a thread can't continue, as during a wait for a disk.
    pub is_held_up: bool,
    pub cpu_time: Duration,
}

impl std::iter::Sum for Activity {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            wants_cpu: sum.wants_cpu || part.wants_cpu,
            is_held_up: sum.is_held_up || part.is_held_up,
            cpu_time: sum.cpu_time + part.cpu_time,
        })
    }
}

/// Reports which files may have changed.
///
/// A watch fires once, before the end of the first system call that changes the file or makes a change possible. It
/// follows the file, so it also covers other hard links. A directory's watch covers its metadata and its names.
pub trait FileWatcher: Debug + Send {
    /// Watches the file at `path` in `folder`, and returns its metadata as of the start of the watch.
    ///
    /// Follows no links. Fails if the file is open or mapped for writing, and with
    /// [`QuotaExceeded`](io::ErrorKind::QuotaExceeded) if no more files can be watched.
    fn add(&mut self, folder: &File, path: &[u8], kind: WatchKind) -> io::Result<(WatchId, FileStat)>;

    /// Ends a watch, which counts as firing.
    fn remove(&mut self, id: WatchId);

    /// Returns the watches that have fired since the last call. After an error, any watch may have fired.
    fn take_fired(&mut self) -> io::Result<Vec<WatchId>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WatchId(pub i32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchKind {
    Directory,
    File,
    Symlink,
}

#[derive(Clone, Copy, Debug)]
pub enum Clock {
    /// Monotonic, and keeps counting while the machine is suspended.
    Boot,
    /// Monotonic and cheap to read; may be 10 ms behind.
    Coarse,
    /// Unix time, cheap to read; may be 10 ms behind.
    CoarseDate,
}

/// The values of the `process_*` metrics.
#[derive(Debug)]
pub struct ProcessUsage {
    pub cpu_s: f64,
    pub resident: u64,
    pub virtual_len: u64,
    pub open_files: u64,
    pub files_max: u64,
    pub started_s: f64,
}
