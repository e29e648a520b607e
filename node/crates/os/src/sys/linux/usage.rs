//! Measures the machine's memory, and other processes. Needs no privileges.

use super::cgroup::Cgroup;
use super::procfs::{named_value, stat_fields};
use crate::sys::{MemoryReading, MemorySource, MemorySpace, ProcessSample};
use nix::unistd::{Pid, SysconfVar, sysconf};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// The unit of CPU times in `/proc`.
const TICK_MS: u64 = 10;

pub(super) fn memory() -> Option<MemoryReading> {
    let machine = parse_meminfo(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let cgroup = Cgroup::current().and_then(|cgroup| cgroup.space());
    let space = cgroup.map_or(machine.space, |cgroup| cgroup.intersect(machine.space));
    Some(MemoryReading { space, ..machine })
}

/// Swap counts as memory, because the kernel kills nothing until both have run out.
fn parse_meminfo(text: &str) -> Option<MemoryReading> {
    let space = MemorySpace {
        limit: sum_kib(text, &["MemTotal:", "SwapTotal:"])?,
        free: sum_kib(text, &["MemAvailable:", "SwapFree:"])?,
        source: MemorySource::Machine,
    };
    let shared = sum_kib(text, &["Shmem:"])?;
    Some(MemoryReading { space, allocated: sum_kib(text, &["AnonPages:"])? + shared, shared })
}

pub(super) fn oom_kills() -> Option<u64> {
    let of_cgroup = Cgroup::current().and_then(|cgroup| cgroup.oom_kills());
    of_cgroup.or_else(|| named_value(&fs::read_to_string("/proc/vmstat").ok()?, "oom_kill"))
}

pub(super) fn sample(pid: Pid) -> Option<ProcessSample> {
    let stat = read(pid, "stat")?;
    let fields: Vec<_> = stat_fields(stat.as_bytes())?.take(15).collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let page_len = sysconf(SysconfVar::PAGE_SIZE).ok()?? as u64;

    // An exiting process has none of these sizes, and gVisor has only `VmRSS`.
    let status = read(pid, "status")?;
    let resident = sum_kib(&status, &["RssAnon:", "RssShmem:"]).or_else(|| sum_kib(&status, &["VmRSS:"]));
    let swapped = sum_kib(&status, &["VmSwap:"]).unwrap_or(0);
    Some(ProcessSample {
        pid: pid.as_raw(),
        forked_from: (field(9)? & libc::PF_FORKNOEXEC as u64 != 0).then_some(field(4)? as i32),
        memory: resident.unwrap_or(0) + swapped,
        swapped,
        faulted: field(10)? * page_len,
        written: read(pid, "io").and_then(|io| named_value(&io, "wchar:")).unwrap_or(0),
        cpu_time: Duration::from_millis((14..=17).filter_map(field).sum::<u64>() * TICK_MS),
    })
}

pub(super) fn proportional_memory(pid: Pid) -> Option<u64> {
    let rollup = read(pid, "smaps_rollup")?;
    // Before Linux 5.3, there is only the total, which includes mapped files.
    sum_kib(&rollup, &["Pss_Anon:", "Pss_Shmem:", "SwapPss:"])
        .or_else(|| sum_kib(&rollup, &["Pss:", "SwapPss:"]))
}

pub(super) fn unlinked_files(pid: Pid) -> Vec<Metadata> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let files = descriptors.flat_map(|descriptor| fs::metadata(descriptor.path()));
    files.filter(|file| file.is_file() && file.nlink() == 0).collect()
}

/// Reads a file that may contain the name of the process, which need not be UTF-8.
fn read(pid: Pid, file: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).ok()?).into_owned())
}

/// Adds values in KiB, and returns bytes.
fn sum_kib(text: &str, names: &[&str]) -> Option<u64> {
    names.iter().map(|name| Some(named_value(text, name)? * 1024)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_memory_includes_swap_and_cache() {
        let text = "MemTotal:  900 kB\nMemFree: 1 kB\nMemAvailable: 300 kB\nSwapTotal: 100 kB\nSwapFree: 50 kB\n\
                    AnonPages: 400 kB\nShmem: 20 kB\n";
        let MemoryReading { space, allocated, shared } = parse_meminfo(text).expect("all values");
        assert_eq!([space.limit, space.free, allocated, shared], [1000, 350, 420, 20].map(|kib| kib << 10));
    }
}
