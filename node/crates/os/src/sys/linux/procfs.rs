//! Reads `/proc` and `/sys`.

use crate::sys::ThreadSample;
use crate::sys::system::{Activity, Descendants, ProcessUsage};
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

pub(super) fn descendants(ancestor: Pid) -> Descendants {
    let mut found = Descendants { pids: vec![ancestor], is_complete: true };
    let mut next = 0;
    while let Some(&pid) = found.pids.get(next) {
        match children(pid) {
            Ok(children) => found.pids.extend(children),
            Err(_) => found.is_complete = false,
        }
        next += 1;
    }
    found.pids.remove(0);
    found
}

pub(super) fn is_running(pid: Pid) -> bool {
    let is_halted = |stat: Vec<u8>| matches!(stat_field(&stat, 3), Some("T" | "t" | "Z" | "X"));
    !read_per_thread(pid, "stat").is_ok_and(|mut stats| stats.all(|stat| stat.is_ok_and(is_halted)))
}

pub(super) fn activity(pid: Pid) -> Activity {
    let threads = Vec::from_iter(read_per_thread(pid, "stat").into_iter().flatten().flatten());
    let has_state = |state| threads.iter().any(|stat| stat_field(stat, 3) == Some(state));
    // The user and system times of the process and of its ended children, in units of 10 ms.
    let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    let ticks: u64 = (14..=17).filter_map(|number| stat_field(&stat, number)?.parse::<u64>().ok()).sum();
    Activity {
        wants_cpu: has_state("R"),
        is_held_up: has_state("D"),
        cpu_time: Duration::from_millis(ticks * 10),
    }
}

pub(super) fn threads(pid: Pid) -> Vec<ThreadSample> {
    let parse = |stat: Vec<u8>| {
        let id = std::str::from_utf8(stat.split(|byte| *byte == b' ').next()?).ok()?.parse().ok()?;
        Some(ThreadSample { id: Pid::from_raw(id), is_runnable: stat_field(&stat, 3)? == "R" })
    };
    read_per_thread(pid, "stat").into_iter().flatten().flatten().filter_map(parse).collect()
}

/// Reads the shared, writable maps. Each line is `address perms offset device inode path`.
pub(super) fn mapped_inodes(pid: Pid) -> io::Result<Vec<u64>> {
    // All threads have the same maps, but a main thread that has exited shows none.
    let maps = read_per_thread(pid, "maps")?.find(|maps| !maps.as_ref().is_ok_and(Vec::is_empty));
    let maps = maps.transpose()?.unwrap_or_default();
    let inode = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        fields.nth(1).filter(|perms| matches!(perms.as_bytes(), [_, b'w', _, b's']))?;
        fields.nth(2)?.parse().ok()
    };
    Ok(String::from_utf8_lossy(&maps).lines().filter_map(inode).collect())
}

fn children(pid: Pid) -> io::Result<Vec<Pid>> {
    let lists = read_per_thread(pid, "children")?;
    if !Path::new("/proc/thread-self/children").exists() {
        return Ok(scan_children(pid).collect()); // a kernel without CONFIG_PROC_CHILDREN
    }
    let lists = lists.collect::<io::Result<Vec<_>>>()?.join(&b' ');
    Ok(String::from_utf8_lossy(&lists).split_whitespace().flat_map(str::parse).map(Pid::from_raw).collect())
}

/// Reads `file` for each thread of a process. Only the threads that have ended are left out.
fn read_per_thread(pid: Pid, file: &str) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    let threads = match fs::read_dir(format!("/proc/{pid}/task")) {
        // With `hidepid`, a living process may be missing too.
        Err(_) if kill(pid, None) == Err(Errno::ESRCH) => None,
        threads => Some(threads?),
    };
    let has_ended = |error: &io::Error| matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH));
    let contents = threads.into_iter().flatten().map(move |thread| fs::read(thread?.path().join(file)));
    Ok(contents.filter(move |content| !content.as_ref().is_err_and(has_ended)))
}

/// Finds the children of a process by scanning the whole process table.
pub(super) fn scan_children(parent_pid: Pid) -> impl Iterator<Item = Pid> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_child = move |pid: &i32| {
        let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
        parse_parent(&stat) == Some(parent_pid)
    };
    numbers.filter(is_child).map(Pid::from_raw)
}

fn parse_parent(stat: &[u8]) -> Option<Pid> {
    stat_field(stat, 4)?.parse().ok().map(Pid::from_raw)
}

/// Returns field `number` (3 or higher) of `/proc/PID/stat` (proc(5)). Field 2 is a name in parentheses, which may
/// itself contain spaces and parentheses.
fn stat_field(stat: &[u8], number: usize) -> Option<&str> {
    stat_fields(stat)?.nth(number - 3)
}

/// Returns the fields from number 3 on.
pub(super) fn stat_fields(stat: &[u8]) -> Option<impl Iterator<Item = &str>> {
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    let rest = std::str::from_utf8(&stat[name_end + 1..]).ok()?;
    Some(rest.split_ascii_whitespace())
}

/// Returns the number in the line `name number ...`.
pub(super) fn named_value(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_ascii_whitespace().next()?.parse().ok())
}

/// Returns the CPU time used by this container, or else by the machine.
pub(super) fn total_cpu_time() -> Option<Duration> {
    let cgroup_stat = fs::read_to_string("/sys/fs/cgroup/cpu.stat").ok();
    cgroup_stat
        .as_deref()
        .and_then(parse_cgroup_cpu_time)
        .or_else(|| parse_machine_cpu_time(&fs::read_to_string("/proc/stat").ok()?))
}

fn parse_cgroup_cpu_time(stat: &str) -> Option<Duration> {
    let micros = stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?;
    Some(Duration::from_micros(micros.trim().parse().ok()?))
}

/// Sums the busy times in `cpu user nice system idle iowait irq softirq steal ...`, which are in units of 10 ms.
fn parse_machine_cpu_time(stat: &str) -> Option<Duration> {
    let times = stat.lines().next()?.split_whitespace().skip(1).map(str::parse::<u64>);
    let times: Vec<_> = times.collect::<Result<_, _>>().ok()?;
    let busy =
        times.iter().enumerate().filter(|(index, _)| !matches!(index, 3 | 4)).take(6).map(|(_, time)| time);
    Some(Duration::from_millis(busy.sum::<u64>() * 10))
}

pub(super) fn process_usage() -> Option<ProcessUsage> {
    let stat = fs::read("/proc/self/stat").ok()?;
    let field = |number| stat_field(&stat, number)?.parse::<u64>().ok();
    let number = |name| nix::unistd::sysconf(name).ok().flatten().and_then(|value| u64::try_from(value).ok());
    let ticks = number(nix::unistd::SysconfVar::CLK_TCK)? as f64;
    let page = number(nix::unistd::SysconfVar::PAGE_SIZE)?;
    let system = fs::read_to_string("/proc/stat").ok()?;
    let booted: u64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let (files_max, _) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE).ok()?;
    Some(ProcessUsage {
        cpu_s: (field(14)? + field(15)?) as f64 / ticks,
        started_s: booted as f64 + field(22)? as f64 / ticks,
        virtual_len: field(23)?,
        resident: field(24)? * page,
        // Exclude the descriptor that reads this directory.
        open_files: (fs::read_dir("/proc/self/fd").ok()?.count() as u64).saturating_sub(1),
        files_max,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::SystemTime;

    #[test]
    fn parses_parent_pid_despite_odd_process_name() {
        assert_eq!(parse_parent(b"7 (sh) S 3 7 7 0 -1"), Some(Pid::from_raw(3)));
        assert_eq!(parse_parent(b"7 (a) S 9 (b) x) R 12 7 7 0"), Some(Pid::from_raw(12)));
        assert_eq!(parse_parent(b"7 (\xff\xfe) Z 1 7"), Some(Pid::from_raw(1)));
        assert_eq!(parse_parent(b"7 (sh) S"), None);
        assert_eq!(parse_parent(b""), None);
    }

    #[test]
    fn parses_cgroup_and_machine_cpu_time() {
        let millis = |time: Option<Duration>| time.map(|time| time.as_millis());
        assert_eq!(millis(parse_cgroup_cpu_time("usage_usec 1500\nuser_usec 7\n")), Some(1));
        assert_eq!(millis(parse_machine_cpu_time("cpu  1 2 3 400 500 6 7 8 90 100\ncpu0 1\n")), Some(270));
        assert_eq!((parse_cgroup_cpu_time("nr 1"), parse_machine_cpu_time("cpu x")), (None, None));
        assert!(total_cpu_time().is_some());
    }

    #[test]
    fn process_usage_is_plausible() {
        // CPU time is counted in ticks of 10 ms.
        let mut readings = (0..100_000).map(|_| process_usage().expect("there is a /proc"));
        let usage = readings.find(|usage| usage.cpu_s > 0.0).expect("reading takes CPU time");
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs_f64();
        assert!(usage.cpu_s < 100_000.0, "{}", usage.cpu_s);
        // The boot time has a precision of one second.
        assert!(usage.started_s < now + 2.0 && usage.started_s > now - 86_400.0, "{}", usage.started_s);
        assert!(usage.resident > 1 << 20 && usage.virtual_len > usage.resident);
        assert!(usage.open_files >= 3 && usage.open_files < usage.files_max);
    }

    #[test]
    fn ended_process_is_known_to_have_nothing() {
        let absent = Pid::from_raw(i32::MAX);
        assert!(mapped_inodes(absent).is_ok_and(|inodes| inodes.is_empty()));
        assert!(descendants(absent).is_complete && !is_running(absent));
    }

    #[test]
    fn unreadable_process_is_unknown() {
        // Like a hidden process, the number 0 exists for kill(2), but not in `/proc`.
        let hidden = Pid::from_raw(0);
        assert!(mapped_inodes(hidden).is_err() && !descendants(hidden).is_complete && is_running(hidden));

        // Not even root can read a directory as a file.
        assert!(read_per_thread(Pid::this(), "fd").expect("threads").any(|content| content.is_err()));
    }
}
