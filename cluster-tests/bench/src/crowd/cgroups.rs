//! Gives each node a memory cgroup below this process's own.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::context::progress;

/// A killed node's servers exit within a second or two.
const REMOVAL_DEADLINE: Duration = Duration::from_secs(10);
/// In `cgroup.procs`, the writing process.
const THIS_PROCESS: &str = "0";

#[derive(Debug, PartialEq, Eq)]
struct Version {
    name: &'static str,
    mount: &'static str,
    /// The middle field of this hierarchy's line in `/proc/self/cgroup`.
    controllers: &'static str,
    limit_file: &'static str,
    swap_file: &'static str,
    events_file: &'static str,
}

const V1: Version = Version {
    name: "v1",
    mount: "/sys/fs/cgroup/memory",
    controllers: "memory",
    limit_file: "memory.limit_in_bytes",
    swap_file: "memory.swappiness",
    events_file: "memory.oom_control",
};
const V2: Version = Version {
    name: "v2",
    mount: "/sys/fs/cgroup",
    controllers: "",
    limit_file: "memory.max",
    swap_file: "memory.swap.max",
    events_file: "memory.events",
};

/// The nodes' cgroups, which are removed on drop.
#[derive(Debug)]
pub(super) struct Cgroups {
    version: &'static Version,
    parent: PathBuf,
    nodes: Vec<PathBuf>,
    /// Where this process has moved, because a v2 cgroup with processes can't give controllers to its children.
    leaf: Option<PathBuf>,
}

impl Cgroups {
    pub(super) fn create(names: &[&str], limit: u64) -> anyhow::Result<Cgroups> {
        let (version, parent) = find_own(&fs::read_to_string("/proc/self/cgroup")?).context("no cgroup")?;
        let mut cgroups = Cgroups { version, parent, nodes: Vec::new(), leaf: None };
        if *version == V2
            && !fs::read_to_string(cgroups.parent.join("cgroup.subtree_control"))?.contains("memory")
        {
            let leaf = cgroups.create_dir("bench")?;
            write(cgroups.leaf.insert(leaf), "cgroup.procs", THIS_PROCESS)?;
            write(&cgroups.parent, "cgroup.subtree_control", "+memory")?;
        }

        for name in names {
            let dir = cgroups.create_dir(name)?;
            cgroups.nodes.push(dir.clone());
            write(&dir, version.limit_file, &limit.to_string())?;
            let _ = write(&dir, version.swap_file, "0"); // absent in a kernel without swap
        }
        Ok(cgroups)
    }

    pub(super) fn version(&self) -> &'static str {
        self.version.name
    }

    /// Returns the command prefix that runs a program in a node's cgroup.
    pub(super) fn wrapper(&self, name: &str) -> Vec<String> {
        let file = self.dir(name).join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &file].map(str::to_owned).into()
    }

    /// Counts the processes that the kernel has killed for memory.
    pub(super) fn oom_kills(&self) -> anyhow::Result<usize> {
        let mut kills = 0;
        for dir in &self.nodes {
            let events = fs::read_to_string(dir.join(self.version.events_file))?;
            let count = events.lines().find_map(|line| line.strip_prefix("oom_kill "));
            kills += count.context("the kernel does not count OOM kills")?.parse::<usize>()?;
        }
        Ok(kills)
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.parent.join(format!("crowd-{}-{name}", std::process::id()))
    }

    fn create_dir(&self, name: &str) -> anyhow::Result<PathBuf> {
        let dir = self.dir(name);
        fs::create_dir(&dir).with_context(|| format!("creating {}", dir.display()))?;
        Ok(dir)
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        self.nodes.iter().for_each(|dir| remove_when_empty(dir));
        if let Some(leaf) = &self.leaf {
            let _ = write(&self.parent, "cgroup.subtree_control", "-memory");
            let _ = write(&self.parent, "cgroup.procs", THIS_PROCESS);
            remove_when_empty(leaf);
        }
    }
}

/// Finds the memory cgroup in the text of `/proc/self/cgroup`.
fn find_own(memberships: &str) -> Option<(&'static Version, PathBuf)> {
    [&V1, &V2].into_iter().find_map(|version| {
        let mut entries = memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
        let (_, path) = entries.find(|(controllers, _)| *controllers == version.controllers)?;
        Some((version, Path::new(version.mount).join(path)))
    })
}

fn write(dir: &Path, file: &str, value: &str) -> anyhow::Result<()> {
    fs::write(dir.join(file), value).with_context(|| format!("writing {file} in {}", dir.display()))
}

fn remove_when_empty(dir: &Path) {
    let began = Instant::now();
    while let Err(error) = fs::remove_dir(dir) {
        if began.elapsed() > REMOVAL_DEADLINE {
            return progress(&format!("can't remove {}: {error}", dir.display()));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_hierarchy_with_memory_controller() {
        assert_eq!(find_own("0::/\n4:memory:/a/b\n"), Some((&V1, "/sys/fs/cgroup/memory/a/b".into())));
        assert_eq!(find_own("1:cpu:/\n0::/a\n"), Some((&V2, "/sys/fs/cgroup/a".into())));
    }
}
