//! Reads the system's process table.

use nix::unistd::Pid;

pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) parent: Pid,
    pub(super) group: Pid,
    pub(super) is_stopped: bool,
}

/// Returns all processes except zombies.
pub(super) fn running() -> Vec<Process> {
    let parse = |row: &str| {
        let fields: Vec<_> = row.split_whitespace().take(4).collect();
        let [pid, parent, group] = [0, 2, 3].map(|at| Pid::from_raw(fields[at].parse().expect("a number")));
        let is_stopped = fields[1].starts_with('T');
        (!fields[1].starts_with(['Z', 'X'])).then_some(Process { pid, parent, group, is_stopped })
    };
    table().lines().filter_map(parse).collect()
}

pub(super) fn parent(pid: Pid) -> Pid {
    running().iter().find(|process| process.pid == pid).expect("a running process").parent
}

/// Returns one row per process, starting with pid, state, parent and process group. Reads `/proc`, since many
/// containers have no `ps`.
#[cfg(target_os = "linux")]
fn table() -> String {
    let row = |entry: std::fs::DirEntry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        Some(format!("{pid}{}", stat.rsplit_once(')')?.1))
    };
    std::fs::read_dir("/proc").expect("/proc is mounted").flatten().filter_map(row).collect()
}

#[cfg(not(target_os = "linux"))]
fn table() -> String {
    let arguments = ["-A", "-o", "pid=", "-o", "state=", "-o", "ppid=", "-o", "pgid="];
    let output = std::process::Command::new("ps").args(arguments).output().expect("ps is installed");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("ASCII")
}
