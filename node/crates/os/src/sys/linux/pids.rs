//! Finds the tightest limit on threads and processes: that of a cgroup, of the user or of the machine.

use super::cgroup::Cgroup;
use super::procfs::named_value;
use crate::sys::PidSpace;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::getuid;
use std::fs;

pub(super) fn space() -> Option<PidSpace> {
    let mut spaces =
        Cgroup::current("pids").ok()?.map_or(Ok(Vec::new()), |cgroup| cgroup.pid_spaces()).ok()?;
    if let Some(threads) = machine_threads() {
        for name in ["pid_max", "threads-max"] {
            let limit = fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
            spaces.extend(limit.trim().parse().map(|limit| PidSpace::new(limit, threads)));
        }
        spaces.extend(user_space(threads));
    }
    spaces.into_iter().min_by_key(|space| space.free)
}

pub(super) fn refusals() -> Option<u64> {
    Cgroup::current("pids").ok()??.pid_refusals().ok()
}

/// Parses `load load load runnable/threads pid`.
fn machine_threads() -> Option<u64> {
    fs::read_to_string("/proc/loadavg").ok()?.split([' ', '/']).nth(4)?.parse().ok()
}

fn user_space(machine_threads: u64) -> Option<PidSpace> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NPROC).ok()?;
    // Counting reads the whole process table, so an upper bound serves while the limit is far.
    if machine_threads < limit / 2 {
        return Some(PidSpace::new(limit, machine_threads));
    }
    (!is_machine_root()).then(|| PidSpace::new(limit, user_threads()))
}

/// The kernel exempts root from `RLIMIT_NPROC`, but not the root of a user namespace.
fn is_machine_root() -> bool {
    let is_remapped = |map: String| !map.split_whitespace().take(2).eq(["0", "0"]);
    getuid().is_root() && !fs::read_to_string("/proc/self/uid_map").is_ok_and(is_remapped)
}

fn user_threads() -> u64 {
    let user = u64::from(getuid().as_raw());
    let threads_of = |entry: fs::DirEntry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let status = fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        named_value(&status, "Threads:").filter(|_| named_value(&status, "Uid:") == Some(user))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(threads_of).sum()
}
