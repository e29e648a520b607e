//! The Linux implementation. Errors of optional settings are ignored, because some sandboxes lack them.

mod affinity;
mod cgroup;
mod environment;
mod init;
mod inotify;
mod pids;
mod ports;
mod procfs;
mod sandbox;
mod usage;

use super::portable::Portable;
use super::system::{Activity, Clock, Descendants, FileWatcher, ProcessUsage, System};
use crate::sys::{
    Denial, FileBroker, MemoryFile, MemoryReading, PidSpace, ProcessSample, Sandbox, SandboxSupport,
    SandboxUnavailable, ThreadSample,
};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use socket2::SockRef;
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use tokio::net::TcpStream;

#[derive(Debug)]
pub struct Linux;

impl System for Linux {
    fn name(&self) -> &'static str {
        "linux"
    }

    fn clock_id(&self, clock: Clock) -> libc::clockid_t {
        match clock {
            Clock::Boot => libc::CLOCK_BOOTTIME,
            Clock::Coarse => libc::CLOCK_MONOTONIC_COARSE,
            Clock::CoarseDate => libc::CLOCK_REALTIME_COARSE,
        }
    }

    fn executable(&self) -> io::Result<PathBuf> {
        Ok("/proc/self/exe".into()) // works after the file has been replaced or deleted
    }

    #[expect(unsafe_code, reason = "close_range(2) has no safe wrapper")]
    unsafe fn close_inherited(&self) {
        // SAFETY: the caller guarantees that the descriptors have no owner.
        unsafe {
            if libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, 0_u32) != 0 {
                Portable.close_inherited(); // before Linux 5.9, or under a seccomp filter
            }
        }
    }

    fn adopt_orphans(&self) -> io::Result<()> {
        Ok(prctl::set_child_subreaper(true)?)
    }

    fn kill_adopted(&self, is_own: &dyn Fn(Pid) -> bool) {
        // A child keeps its pid until it is reaped, so this can't kill an unrelated process.
        for pid in procfs::scan_children(Pid::this()).filter(|pid| !is_own(*pid)) {
            let _ = kill(pid, Signal::SIGKILL); // fails for a process of another user
        }
    }

    #[expect(unsafe_code, reason = "the compiler can't check code that runs between fork and exec")]
    fn kill_with_parent(&self, command: &mut Command) {
        let parent = Pid::this();
        let prepare = move || {
            prctl::set_pdeathsig(Signal::SIGKILL)?;
            // The parent may have died before that call.
            if Pid::parent() == parent { Ok(()) } else { Err(Errno::ESRCH.into()) }
        };
        // SAFETY: the closure makes two system calls and does not allocate.
        unsafe { command.pre_exec(prepare) };
    }

    #[expect(unsafe_code, reason = "PR_CAP_AMBIENT has no safe wrapper")]
    fn withhold_low_ports(&self) {
        const CAP_NET_BIND_SERVICE: libc::c_ulong = 10;
        let lower = libc::PR_CAP_AMBIENT_LOWER as libc::c_ulong;
        let unused = 0 as libc::c_ulong;
        // SAFETY: the call takes only numbers.
        unsafe { libc::prctl(libc::PR_CAP_AMBIENT, lower, CAP_NET_BIND_SERVICE, unused, unused) };
    }

    fn mapped_inodes(&self, pid: Pid) -> Option<Vec<u64>> {
        procfs::mapped_inodes(pid).ok()
    }

    fn descendants(&self, ancestor: Pid) -> Descendants {
        procfs::descendants(ancestor)
    }

    fn activity(&self, pid: Pid) -> Activity {
        procfs::activity(pid)
    }

    fn is_running(&self, pid: Pid) -> bool {
        procfs::is_running(pid)
    }

    #[expect(unsafe_code, reason = "changes the environment")]
    unsafe fn hide_environment(&self) {
        // SAFETY: the caller upholds the same contract.
        unsafe { environment::hide() };
    }

    fn forbid_inspection(&self) {
        let _ = prctl::set_dumpable(false);
    }

    fn volunteer_for_oom_kill(&self) {
        let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    }

    fn check_sandbox(&self) -> Result<SandboxSupport, SandboxUnavailable> {
        sandbox::check()
    }

    fn close_ports(&self, state_dir: &Path, ports: &BTreeSet<u16>) -> io::Result<Box<dyn Send>> {
        sandbox::close_ports(state_dir, ports)
    }

    fn confine(
        &self,
        command: &mut Command,
        sandbox: &Sandbox,
        own: &[PathBuf],
    ) -> io::Result<Option<FileBroker>> {
        sandbox::confine(command, sandbox, own)
    }

    fn find_denial(&self, sandbox: &Sandbox, real: &Path) -> Option<Denial> {
        sandbox::find_denial(sandbox, real)
    }

    fn run_init(&self) -> io::Result<Option<ExitCode>> {
        if std::process::id() == 1 { init::fork_program() } else { Ok(None) }
    }

    fn set_process_name(&self, name: &CStr) {
        let _ = prctl::set_name(name);
    }

    fn resize_pipe(&self, pipe: BorrowedFd<'_>, capacity: i32) {
        let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(capacity));
    }

    fn allow_huge_pages(&self, allow: bool) {
        let _ = prctl::set_thp_disable(!allow);
    }

    fn limit_unsent(&self, tcp: &TcpStream, len: u32) {
        let _ = SockRef::from(tcp).set_tcp_notsent_lowat(len);
    }

    fn limit_retransmissions(&self, tcp: &TcpStream, time: Duration) {
        let _ = SockRef::from(tcp).set_tcp_user_timeout(Some(time));
    }

    fn cork(&self, tcp: &TcpStream) {
        let _ = SockRef::from(tcp).set_tcp_cork(true);
    }

    fn refuses_before_listen(&self) -> bool {
        true
    }

    fn total_cpu_time(&self) -> Option<Duration> {
        procfs::total_cpu_time()
    }

    fn process_usage(&self) -> Option<ProcessUsage> {
        procfs::process_usage()
    }

    fn memory(&self) -> Option<MemoryReading> {
        usage::memory()
    }

    fn oom_kills(&self) -> Option<u64> {
        usage::oom_kills()
    }

    fn pids(&self) -> Option<PidSpace> {
        pids::space()
    }

    fn pid_refusals(&self) -> Option<u64> {
        pids::refusals()
    }

    fn threads(&self, pid: Pid) -> Vec<ThreadSample> {
        procfs::threads(pid)
    }

    fn pin_within_quota(&self, threads: &[ThreadSample]) {
        affinity::pin_within_quota(threads);
    }

    fn sample_process(&self, pid: Pid) -> Option<ProcessSample> {
        usage::sample(pid)
    }

    fn proportional_memory(&self, pid: Pid) -> Option<u64> {
        usage::proportional_memory(pid)
    }

    fn unlinked_files(&self, pid: Pid) -> Vec<Metadata> {
        usage::unlinked_files(pid)
    }

    fn memory_files(&self, pid: Pid) -> Vec<MemoryFile> {
        usage::memory_files(pid)
    }

    fn listening_ports(&self, pids: &[Pid]) -> Vec<u16> {
        ports::listening(pids)
    }

    #[expect(unsafe_code, reason = "prlimit(2) has no safe wrapper")]
    fn replace_data_limit(&self, pid: Pid, former: u64, limit: u64) {
        let mut limits = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        // SAFETY: the kernel writes one structure, which outlives the call.
        let result =
            unsafe { libc::prlimit(pid.as_raw(), libc::RLIMIT_DATA, std::ptr::null(), &raw mut limits) };
        if result != 0 || limits.rlim_cur != former {
            return;
        }
        limits.rlim_cur = limit.min(limits.rlim_max);
        // SAFETY: the kernel reads one structure, which outlives the call.
        unsafe { libc::prlimit(pid.as_raw(), libc::RLIMIT_DATA, &raw const limits, std::ptr::null_mut()) };
    }

    fn named_memory(&self) -> Option<(&'static str, u64)> {
        usage::named_memory()
    }

    #[expect(unsafe_code, reason = "sched_setattr(2) has no safe wrapper")]
    fn prefer_low_latency(&self) {
        // Since Linux 6.12, a waking thread preempts those with a longer slice. The default is at least 0.7 ms.
        const SLICE_NS: u64 = 500_000;
        // SAFETY: the structure consists of integers, and the kernel accesses only its given size.
        unsafe {
            let mut attributes: libc::sched_attr = std::mem::zeroed();
            if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0)
                == 0
            {
                attributes.sched_runtime = SLICE_NS;
                libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
            }
        }
    }

    fn file_watcher(&self, folder: &File) -> io::Result<Box<dyn FileWatcher>> {
        Ok(Box::new(inotify::InotifyWatcher::new(folder)?))
    }
}
