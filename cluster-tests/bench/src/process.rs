//! Reads a process's CPU time, resident memory and open file count.

use std::time::Duration;

use anyhow::Context as _;

use cluster_tests::real::system::cpu_time;

/// Returns the total CPU time of `pids` and their children, such as nginx's workers.
pub(super) fn total_cpu_time(pids: &[libc::pid_t]) -> anyhow::Result<Duration> {
    let mut sum = Duration::ZERO;
    for pid in pids {
        sum += cpu_time(*pid)?;
        for child in children(*pid)? {
            sum += cpu_time(child)?;
        }
    }
    Ok(sum)
}

/// Returns the children of a process's main thread.
fn children(pid: libc::pid_t) -> anyhow::Result<Vec<libc::pid_t>> {
    let file = format!("/proc/{pid}/task/{pid}/children");
    let pids = std::fs::read_to_string(&file).with_context(|| format!("reading {file}"))?;
    pids.split_whitespace().map(|pid| pid.parse().context("a pid that is no number")).collect()
}

/// Returns the resident memory (`VmRSS`) in bytes.
pub(super) fn resident(pid: libc::pid_t) -> anyhow::Result<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Returns the highest resident memory so far (`VmHWM`) in bytes.
pub(super) fn peak_resident(pid: libc::pid_t) -> anyhow::Result<u64> {
    status_bytes(pid, "VmHWM:")
}

/// Returns the resident memory without the pages of files, such as the program (`RssAnon`), in bytes.
pub(super) fn anonymous(pid: libc::pid_t) -> anyhow::Result<u64> {
    status_bytes(pid, "RssAnon:")
}

fn status_bytes(pid: libc::pid_t, label: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line =
        status.lines().find_map(|line| line.strip_prefix(label)).with_context(|| format!("no {label}"))?;
    let kib: u64 =
        line.trim().trim_end_matches("kB").trim().parse().with_context(|| format!("{label}{line}"))?;
    Ok(kib * 1024)
}

/// Returns a process's number of open file descriptors.
pub(super) fn open_files(pid: libc::pid_t) -> anyhow::Result<usize> {
    let folder = format!("/proc/{pid}/fd");
    // Only root can list the descriptors of a node with children, but since Linux 6.2 the directory's size is their
    // count.
    if let Ok(count @ 1..) = std::fs::metadata(&folder).map(|metadata| metadata.len()) {
        return Ok(count.try_into()?);
    }
    Ok(std::fs::read_dir(&folder).with_context(|| format!("reading {folder}"))?.count())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn reads_own_cpu_time_and_memory() {
        let me = libc::pid_t::try_from(std::process::id()).expect("a pid");
        let before = cpu_time(me).expect("this process lives");
        let sum: u64 = std::hint::black_box((0..1_000_000u64).map(std::hint::black_box).sum());
        assert!(sum > 0 && cpu_time(me).expect("this process lives") > before);
        assert!(resident(me).expect("this process lives") > 100 * 1024);
    }
}
