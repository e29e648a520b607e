//! Measurements of memory and processes. All sizes are in bytes.

use nix::unistd::Pid;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The memory that this process and its descendants can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySpace {
    pub limit: u64,
    /// Includes caches that the kernel can reclaim.
    pub free: u64,
    pub source: MemorySource,
}

impl MemorySpace {
    pub fn used(self) -> u64 {
        self.limit.saturating_sub(self.free)
    }

    /// Applies both limits. The source is the one that leaves less free.
    pub fn intersect(self, other: Self) -> Self {
        let tighter = if other.free < self.free { other } else { self };
        Self { limit: self.limit.min(other.limit), ..tighter }
    }
}

/// What sets a memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemorySource {
    Machine,
    CgroupV1,
    CgroupV2,
    Setting,
}

impl MemorySource {
    pub fn name(self) -> &'static str {
        match self {
            Self::Machine => "machine",
            Self::CgroupV1 => "cgroup v1",
            Self::CgroupV2 => "cgroup v2",
            Self::Setting => "max_memory",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct MemoryReading {
    pub space: MemorySpace,
    /// The whole machine's anonymous and shared memory. Shows growth at once, whereas a cgroup's statistics may lag.
    pub allocated: u64,
    /// The shared part of `allocated`, which includes the files in tmpfs.
    pub shared: u64,
}

/// The pids that this process and its descendants can use. Each thread takes one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PidSpace {
    pub limit: u64,
    pub free: u64,
}

impl PidSpace {
    pub fn new(limit: u64, used: u64) -> Self {
        Self { limit, free: limit.saturating_sub(used) }
    }
}

/// The counters of one process, whose cost to read does not depend on its size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessSample {
    pub pid: i32,
    /// The parent, if this process is a fork that has not executed another program.
    pub forked_from: Option<i32>,
    /// Memory that no file on a disk backs. Pages that processes share count fully for each.
    pub memory: u64,
    /// The part of `memory` that is in swap.
    pub swapped: u64,
    /// The part of `memory` that is mapped shared memory.
    pub mapped_shared: u64,
    pub threads: u64,
    /// The number of page faults times the page size. Copying a shared page raises this, but not `memory`.
    pub faulted: u64,
    /// The total of all writes, including those of reaped children. `None` if the process forbids inspection.
    pub written: Option<u64>,
    /// Includes the time of reaped children.
    pub cpu_time: Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct ThreadSample {
    pub id: Pid,
    /// Whether the thread runs or waits for a core.
    pub is_runnable: bool,
}

/// A file that consists of memory, and that a process holds open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryFile {
    /// The numbers of the device and the inode.
    pub id: (u64, u64),
    pub size: u64,
    /// `None` if the file ends with its last user.
    pub path: Option<PathBuf>,
    pub created: Option<SystemTime>,
    pub is_writable: bool,
}
