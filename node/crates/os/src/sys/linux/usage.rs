//! Measures the machine's memory, and other processes. Needs no privileges.

use super::cgroup::Cgroup;
use super::procfs::{named_value, stat_fields};
use crate::sys::{MemoryFile, MemoryReading, MemorySource, MemorySpace, ProcessSample};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::{Pid, SysconfVar, sysconf};
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The unit of CPU times in `/proc`.
const TICK_MS: u64 = 10;
/// The unit of `st_blocks`.
const BLOCK_LEN: u64 = 512;
/// Where shm_open(3) creates files.
const SHM_DIR: &str = "/dev/shm";

pub(super) fn memory() -> Option<MemoryReading> {
    let machine = parse_meminfo(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let cgroup = Cgroup::current("memory").ok()?.map_or(Ok(None), |cgroup| cgroup.space()).ok()?;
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
    let of_cgroup = Cgroup::current("memory").ok()?.map_or(Ok(None), |cgroup| cgroup.oom_kills()).ok()?;
    of_cgroup.or_else(|| named_value(&fs::read_to_string("/proc/vmstat").ok()?, "oom_kill"))
}

pub(super) fn sample(pid: Pid) -> Option<ProcessSample> {
    let stat = read(pid, "stat")?;
    let fields: Vec<_> = stat_fields(stat.as_bytes())?.take(18).collect();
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
        threads: field(20)?,
        mapped_shared: sum_kib(&status, &["RssShmem:"]).unwrap_or(0),
        faulted: field(10)? * page_len,
        written: read(pid, "io").and_then(|io| named_value(&io, "wchar:")),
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

pub(super) fn memory_files(pid: Pid) -> Vec<MemoryFile> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| memory_file(&descriptor.path())).collect()
}

/// Checks the name first, because the metadata of another file may hang with its file system. Subdirectories are left
/// out, since `state_dir` may be one.
fn memory_file(descriptor: &Path) -> Option<MemoryFile> {
    let target = fs::read_link(descriptor).ok()?;
    if !target.as_os_str().as_bytes().starts_with(b"/memfd:") && target.parent() != Some(Path::new(SHM_DIR)) {
        return None;
    }
    let file = fs::metadata(descriptor).ok().filter(Metadata::is_file)?;
    Some(MemoryFile {
        id: (file.dev(), file.ino()),
        size: file.blocks() * BLOCK_LEN,
        path: (file.nlink() > 0).then_some(target),
        created: file.created().ok(),
        // The link's permissions show how the file was opened.
        is_writable: !fs::symlink_metadata(descriptor).ok()?.permissions().readonly(),
    })
}

pub(super) fn named_memory() -> Option<(&'static str, u64)> {
    let space = statfs(SHM_DIR).ok().filter(|space| space.filesystem_type() == TMPFS_MAGIC)?;
    Some((SHM_DIR, space.blocks().saturating_sub(space.blocks_free()) * space.block_size() as u64))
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
    fn finds_open_memory_files() -> std::io::Result<()> {
        use std::io::Write;
        let mut unnamed =
            fs::File::from(nix::sys::memfd::memfd_create("a", nix::sys::memfd::MFdFlags::MFD_CLOEXEC)?);
        let (mut named, mut on_disk) = (tempfile::NamedTempFile::new_in(SHM_DIR)?, tempfile::tempfile()?);
        unnamed.write_all(&vec![1; 2 << 20]).and(unnamed.set_len(1 << 30))?;
        named.write_all(&vec![1; 4 << 20]).and(on_disk.write_all(b"text"))?;

        let files = memory_files(Pid::this());
        let find = |file: &fs::File| {
            let id = file.metadata().map(|file| (file.dev(), file.ino())).ok()?;
            files.iter().find(|file| file.id == id).map(|file| (file.size >> 20, file.path.as_deref()))
        };
        assert_eq!(find(&unnamed), Some((2, None)));
        assert_eq!(find(named.as_file()), Some((4, Some(named.path()))));
        assert_eq!(find(&on_disk), None);
        Ok(())
    }

    #[test]
    fn machine_memory_includes_swap_and_cache() {
        let text = "MemTotal:  900 kB\nMemFree: 1 kB\nMemAvailable: 300 kB\nSwapTotal: 100 kB\nSwapFree: 50 kB\n\
                    AnonPages: 400 kB\nShmem: 20 kB\n";
        let MemoryReading { space, allocated, shared } = parse_meminfo(text).expect("all values");
        assert_eq!([space.limit, space.free, allocated, shared], [1000, 350, 420, 20].map(|kib| kib << 10));
    }
}
