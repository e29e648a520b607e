//! Reads the memory and pids controllers of cgroup v1 and v2.

use super::procfs::named_value;
use crate::sys::{MemorySource, MemorySpace, PidSpace};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

/// Version 1 shows the absence of a limit as almost `i64::MAX`.
const UNLIMITED: u64 = 1 << 62;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Version {
    V1,
    V2,
}

#[derive(Debug)]
struct Mount {
    version: Version,
    /// In version 1, these include the controllers.
    options: String,
    /// The cgroup that appears at `point`.
    root: PathBuf,
    point: PathBuf,
}

/// A cgroup in the hierarchy that has a certain controller.
#[derive(Debug)]
pub(super) struct Cgroup<'a> {
    mount: &'a Mount,
    dir: PathBuf,
}

impl<'a> Cgroup<'a> {
    /// Returns the cgroup that this process is in now.
    pub(super) fn current(controller: &str) -> io::Result<Option<Self>> {
        static MOUNTS: OnceLock<Vec<Mount>> = OnceLock::new();
        let process = Path::new("/proc/self");
        let mounts = match MOUNTS.get() {
            Some(mounts) => mounts,
            None => {
                let table = read(process, "mountinfo")?;
                MOUNTS.get_or_init(|| table.lines().filter_map(Mount::parse).collect())
            }
        };
        Ok(Self::locate(&read(process, "cgroup")?, mounts, controller))
    }

    /// Each line of `membership` is `number:controllers:path`. Version 2 has the controllers that no line names.
    fn locate(membership: &str, mounts: &'a [Mount], controller: &str) -> Option<Self> {
        let path_of = |controller| {
            let mut entries = membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
            entries.find_map(|(names, path)| lists(names, controller).then_some(Path::new(path)))
        };
        let (version, path) = match path_of(controller) {
            Some(path) => (Version::V1, path),
            None => (Version::V2, path_of("")?),
        };

        // A later mount may cover an earlier one.
        let mut candidates = mounts.iter().rev().filter(|mount| {
            mount.version == version && (version == Version::V2 || lists(&mount.options, controller))
        });
        candidates.find_map(|mount| {
            Some(Self { mount, dir: mount.point.join(path.strip_prefix(&mount.root).ok()?) })
        })
    }

    /// Returns what the limits of this cgroup and its ancestors leave, if there are any.
    pub(super) fn space(&self) -> io::Result<Option<MemorySpace>> {
        let spaces = self.ancestors().map(|dir| match self.mount.version {
            Version::V1 => space_v1(dir, dir == self.dir),
            Version::V2 => space_v2(dir),
        });
        Ok(spaces.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().reduce(MemorySpace::intersect))
    }

    pub(super) fn oom_kills(&self) -> io::Result<Option<u64>> {
        let file = match self.mount.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        };
        let count = |dir| read(dir, file).map(|events| named_value(&events, "oom_kill"));
        self.ancestors().map(count).find_map(Result::transpose).transpose()
    }

    /// Returns what the limit on pids leaves, for this cgroup and each ancestor that has one.
    pub(super) fn pid_spaces(&self) -> io::Result<Vec<PidSpace>> {
        let mut spaces = Vec::new();
        for dir in self.ancestors() {
            if let Some(limit) = read_number(dir, "pids.max")? {
                spaces.extend(read_number(dir, "pids.current")?.map(|used| PidSpace::new(limit, used)));
            }
        }
        Ok(spaces)
    }

    /// Depending on its version, the kernel counts a refusal in the cgroup of the process or in that of the limit.
    pub(super) fn pid_refusals(&self) -> io::Result<u64> {
        let mut count = 0;
        for dir in self.ancestors() {
            if dir == self.dir || read_number(dir, "pids.max")?.is_some() {
                count += named_value(&read(dir, "pids.events")?, "max").unwrap_or(0);
            }
        }
        Ok(count)
    }

    fn ancestors(&self) -> impl Iterator<Item = &Path> {
        self.dir.ancestors().take_while(|dir| dir.starts_with(&self.mount.point))
    }
}

impl Mount {
    /// Parses `id parent device root point ... - type source options` (proc_pid_mountinfo(5)).
    fn parse(line: &str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let (version, options) = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup", _, options] => (Version::V1, options),
            ["cgroup2", ..] => (Version::V2, ""),
            _ => return None,
        };
        let mut paths =
            mount.split(' ').skip(3).map(|path| path.replace(r"\040", " ").replace(r"\134", r"\"));
        Some(Self {
            version,
            options: options.to_owned(),
            root: paths.next()?.into(),
            point: paths.next()?.into(),
        })
    }
}

fn space_v1(dir: &Path, is_own: bool) -> io::Result<Option<MemorySpace>> {
    let limit = read_number(dir, "memory.limit_in_bytes")?;
    let Some(limit) = limit.filter(|limit| is_own || *limit < UNLIMITED) else { return Ok(None) };
    let Some((usage, stat)) = read_usage(dir, "memory.usage_in_bytes")? else { return Ok(None) };
    // This covers the ancestors that a container can't see.
    let limit = named_value(&stat, "hierarchical_memory_limit").unwrap_or(limit);

    // Version 1 does not break down kernel memory. Where that is large, it is mostly the cache of file names.
    let kernel = read_number(dir, "memory.kmem.usage_in_bytes")?.unwrap_or(0);
    let reclaimable = sum(&stat, &["total_active_file", "total_inactive_file"]) + kernel;
    let used = usage.saturating_sub(reclaimable).max(sum(&stat, &["total_rss", "total_shmem"]));
    let free = limit.saturating_sub(used);
    Ok((limit < UNLIMITED).then_some(MemorySpace { limit, free, source: MemorySource::CgroupV1 }))
}

fn space_v2(dir: &Path) -> io::Result<Option<MemorySpace>> {
    // Above `memory.high`, the kernel stalls every process that allocates, including the node.
    let limits = [read_number(dir, "memory.max")?, read_number(dir, "memory.high")?];
    let Some(limit) = limits.into_iter().flatten().min() else { return Ok(None) };
    let Some((usage, stat)) = read_usage(dir, "memory.current")? else { return Ok(None) };
    let reclaimable = sum(&stat, &["active_file", "inactive_file", "slab_reclaimable"]);
    let used = usage.saturating_sub(reclaimable).max(sum(&stat, &["anon", "shmem"]));
    Ok(Some(MemorySpace { limit, free: limit.saturating_sub(used), source: MemorySource::CgroupV2 }))
}

/// Returns the usage and the statistics. Reads the usage twice, so that cache that comes or goes meanwhile does not
/// count as used.
fn read_usage(dir: &Path, file: &str) -> io::Result<Option<(u64, String)>> {
    let before = read_number(dir, file)?;
    let stat = read(dir, "memory.stat")?;
    Ok(before.min(read_number(dir, file)?).map(|usage| (usage, stat)))
}

fn sum(stat: &str, names: &[&str]) -> u64 {
    names.iter().filter_map(|name| named_value(stat, name)).sum()
}

/// Returns no text for a file that this system does not offer to the node. Any other failure says nothing about a limit.
fn read(dir: &Path, file: &str) -> io::Result<String> {
    match fs::read(dir.join(file)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            Ok(String::new())
        }
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}

fn read_number(dir: &Path, file: &str) -> io::Result<Option<u64>> {
    Ok(read(dir, file)?.trim().parse().ok())
}

fn lists(list: &str, name: &str) -> bool {
    list.split(',').any(|item| item == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, files: &[(&str, &str)]) {
        fs::create_dir_all(dir).expect("a directory");
        for (name, text) in files {
            fs::write(dir.join(format!("memory.{name}")), text).expect("a file");
        }
    }

    fn limit_and_free(version: Version, point: &Path, path: &str) -> Option<(u64, u64)> {
        let mount = &Mount { version, options: String::new(), root: "/".into(), point: point.into() };
        Cgroup { mount, dir: point.join(path) }
            .space()
            .expect("readable")
            .map(|space| (space.limit, space.free))
    }

    #[test]
    fn locates_the_memory_controller() {
        let table = [
            "1 0 0:1 / /v2 rw shared:4 - cgroup2 cgroup2 rw",
            r"2 0 0:2 /docker/a\134x2db /v1 ro - cgroup cgroup rw,cpu,memory",
            "3 0 0:3 / /pids rw - cgroup cgroup rw,pids",
        ];
        let mounts: Vec<_> = table.into_iter().filter_map(Mount::parse).collect();
        for (membership, dir) in [
            ("0::/", Some("/v2")),
            ("3:pids:/a\n0::/system.slice/a:b", Some("/v2/system.slice/a:b")),
            ("4:cpu,memory:/docker/a\\x2db/c\n0::/", Some("/v1/c")),
            ("4:cpu,memory:/other\n0::/", None),
        ] {
            assert_eq!(
                Cgroup::locate(membership, &mounts, "memory").map(|found| found.dir),
                dir.map(PathBuf::from)
            );
        }
    }

    #[test]
    fn v2_follows_the_tightest_ancestor() {
        let root = tempfile::tempdir().expect("a directory");
        let (parent, own) = (root.path(), &root.path().join("own"));
        let space = || limit_and_free(Version::V2, parent, "own");
        let stat = "anon 90\nfile 350\nshmem 50\ninactive_file 200\nactive_file 100\nslab_reclaimable 10\n";
        write(own, &[("max", "max\n"), ("high", "max\n"), ("current", "460\n"), ("stat", stat)]);
        assert_eq!(space(), None);

        write(own, &[("max", "600\n"), ("high", "500\n")]);
        assert_eq!(space(), Some((500, 350)));
        write(own, &[("current", "150\n")]);
        assert_eq!(space(), Some((500, 360)), "the statistics still show a dropped cache");
        write(parent, &[("max", "2000\n"), ("current", "1900\n"), ("stat", "")]);
        assert_eq!(space(), Some((500, 100)));
    }

    #[test]
    fn unreadable_limit_is_unknown() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir(root.path().join("memory.max")).expect("a directory");
        assert!(space_v2(root.path()).is_err());
    }

    #[test]
    fn v1_sees_the_limit_of_a_hidden_ancestor() {
        let root = tempfile::tempdir().expect("a directory");
        let space = || limit_and_free(Version::V1, root.path(), "");
        write(
            root.path(),
            &[("limit_in_bytes", "9223372036854771712"), ("usage_in_bytes", "400"), ("stat", "")],
        );
        assert_eq!(space(), None);
        write(root.path(), &[("stat", "hierarchical_memory_limit 600\ntotal_inactive_file 100\n")]);
        assert_eq!(space(), Some((600, 300)));
    }

    #[test]
    fn pids_are_limited_by_ancestors_in_both_versions() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        for (dir, max, current) in [("", "max", "900"), ("pod", "100", "70"), ("pod/own", "max", "20")] {
            let dir = root.path().join(dir);
            fs::create_dir_all(&dir)?;
            for (file, text) in [("pids.max", max), ("pids.current", current), ("pids.events", "max 1")] {
                fs::write(dir.join(file), text)?;
            }
        }
        for (membership, kind) in [("3:pids:/pod/own", "cgroup x rw,pids"), ("0::/pod/own", "cgroup2 x rw")] {
            let own = format!("1 0 0:1 / {} rw - {kind}", root.path().display());
            let table = [&own, "2 0 0:2 / /memory rw - cgroup x rw,memory"];
            let mounts = Vec::from_iter(table.into_iter().filter_map(Mount::parse));
            let cgroup = Cgroup::locate(membership, &mounts, "pids").expect("a cgroup");
            assert_eq!((cgroup.pid_spaces()?, cgroup.pid_refusals()?), (vec![PidSpace::new(100, 70)], 2));
        }
        Ok(())
    }
}
