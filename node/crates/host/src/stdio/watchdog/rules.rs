//! Finds the rules of a server's sandbox that have gone stale. Everything here may block on files.
//!
//! A rule holds an inode, and covers the tree below it. A rule is *stale* if its path now names another inode, so that
//! the server lacks an access which a new server would have. The rule keeps its inode alive, so no other file gets that
//! number.

use crate::stdio::guardian::SpawnRequest;
use ringway_os::sys::{Access, AllowList, Sandbox, real_path};
use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The files that running programs read again, and that systems replace. Most programs run without `ld.so.cache`, so an
/// update of the system is not worth every server's memory.
const SYSTEM_FILES: [&str; 5] =
    ["/etc/group", "/etc/hosts", "/etc/nsswitch.conf", "/etc/passwd", "/etc/resolv.conf"];

/// The rules behind the paths that a server needs.
#[derive(Debug, Default)]
pub(super) struct Rules {
    inodes: Vec<Rule>,
    /// A named symlink is stale if its new target is not allowed like the former one.
    list: AllowList,
}

#[derive(Debug)]
struct Rule {
    path: PathBuf,
    /// The path at or below `path` that the server needs.
    needed: PathBuf,
    /// What `path` named at the start.
    held: Entry,
    /// Whether a new server would find the directory created again.
    is_created_at_start: bool,
}

/// What a path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entry {
    Inode(u64, u64),
    /// A symlink gets no rule.
    Link,
    Missing,
    Unknown,
}

/// Inspects each path once for all servers.
#[derive(Default)]
pub(super) struct Entries(HashMap<PathBuf, Entry>);

impl Rules {
    /// Reads the inodes of a server that has just started.
    pub(super) fn of(request: &SpawnRequest) -> Self {
        let Some(mut sandbox) = request.launch.sandbox.clone() else { return Self::default() };
        request.allow_code(&mut sandbox);
        Self::new(&hidden_paths(&sandbox), &sandbox.allowed.unwrap_or_default())
    }

    fn new(hidden: &BTreeSet<PathBuf>, list: &AllowList) -> Self {
        let system_files = SYSTEM_FILES.into_iter().map(Path::new);
        let read = list.readable.iter().map(PathBuf::as_path).chain(system_files);
        let written = list.writable.iter().map(|path| (path.as_path(), Access::Write));

        let mut rules = Vec::new();
        for (needed, access) in read.map(|path| (path, Access::Read)).chain(written) {
            let Some(path) = find_rule(needed, access, hidden, list) else { continue };
            let held = Entry::at(path);
            if held == Entry::Unknown {
                continue;
            }
            rules.push(Rule {
                path: path.to_owned(),
                needed: needed.to_owned(),
                held,
                is_created_at_start: access == Access::Write && needed.is_dir(),
            });
        }
        Self { inodes: rules, list: list.clone() }
    }

    /// Returns a path that the server has lost.
    pub(super) fn find_stale(&self, entries: &mut Entries) -> Option<&Path> {
        let replaced = self.inodes.iter().find(|rule| rule.is_stale(entries)).map(|rule| &rule.needed);
        let redirected = || self.list.links.iter().find(|(link, held)| self.is_redirected(link, held));
        replaced.or_else(|| Some(redirected()?.0)).map(PathBuf::as_path)
    }

    fn is_redirected(&self, link: &Path, held: &Path) -> bool {
        let access = if self.list.permits(held, Access::Write) { Access::Write } else { Access::Read };
        link.canonicalize().is_ok_and(|target| target != held && !self.list.permits(&target, access))
    }
}

impl Rule {
    fn is_stale(&self, entries: &mut Entries) -> bool {
        match entries.at(&self.path) {
            Entry::Link | Entry::Unknown => false,
            Entry::Missing => self.is_created_at_start,
            now @ Entry::Inode(..) if now == self.held => false,
            Entry::Inode(..) => {
                self.is_created_at_start || matches!(entries.at(&self.needed), Entry::Inode(..))
            }
        }
    }
}

impl Entry {
    fn at(path: &Path) -> Self {
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_symlink() => Self::Link,
            Ok(metadata) => Self::Inode(metadata.dev(), metadata.ino()),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Self::Missing,
            Err(_) => Self::Unknown,
        }
    }
}

impl Entries {
    fn at(&mut self, path: &Path) -> Entry {
        *self.0.entry(path.to_owned()).or_insert_with(|| Entry::at(path))
    }
}

/// Returns the path of the innermost rule on which an access depends. `None` for a path that is hidden from a new
/// server too, or that the broker serves by name.
fn find_rule<'a>(
    path: &'a Path,
    access: Access,
    hidden: &BTreeSet<PathBuf>,
    list: &AllowList,
) -> Option<&'a Path> {
    if hidden.iter().chain(&list.by_name).any(|tree| path.starts_with(tree)) {
        return None;
    }

    // The directories above a denied tree get no rule, and each of their entries gets one.
    let is_above_denied =
        |dir: &Path| hidden.iter().chain(&list.closed).any(|tree| tree != dir && tree.starts_with(dir));
    let beside_denied = path.ancestors().take_while(|step| !is_above_denied(step)).last();
    if access == Access::Read && !list.is_closed(path) {
        return beside_denied;
    }

    let is_listed = |step: &&Path| {
        list.writable.contains(*step) || (access == Access::Read && list.readable.contains(*step))
    };
    path.ancestors().filter(is_listed).last().max(beside_denied)
}

/// Returns the real paths that a sandbox hides, and the symlinks that lead to them.
fn hidden_paths(sandbox: &Sandbox) -> BTreeSet<PathBuf> {
    let real = sandbox.files.iter().chain([&sandbox.state_dir]).filter_map(|path| real_path(path));
    let links = sandbox.files.iter().flat_map(|file| file.ancestors()).filter(|step| step.is_symlink());
    let real_links = links.filter_map(|link| Some(real_path(link.parent()?)?.join(link.file_name()?)));
    real.chain(real_links).chain(sandbox.folder_parents.iter().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_a_lost_access_is_stale() -> std::io::Result<()> {
        let dir = std::env::temp_dir().canonicalize()?.join(format!("ringway-rules-{}", std::process::id()));
        let paths = |names: &[&str]| names.iter().map(|name| dir.join(name)).collect::<BTreeSet<_>>();
        let replace = |name: &str| {
            let file = dir.join(name);
            fs::create_dir_all(file.parent().expect("a directory"))?;
            fs::write(dir.join("next"), "")?;
            fs::rename(dir.join("next"), file)
        };
        let list = AllowList {
            closed: paths(&["home"]),
            readable: paths(&["home/file", "home/late", "home/data/a", "open/file", "etc/file", "etc/key"]),
            writable: paths(&["home/data", "home/data/b", "open/log", "home/db", "open/db"]),
            by_name: paths(&["home/db", "open/db"]),
            links: [(dir.join("current"), dir.join("home/data"))].into(),
            ..AllowList::default()
        };
        for name in ["home/file", "home/data/a", "home/data/b", "open/file", "open/log", "etc/file"] {
            replace(name)?;
        }
        let start = || Rules::new(&paths(&["etc/key"]), &list);
        let stale = |rules: &Rules| rules.find_stale(&mut Entries::default()).map(Path::to_owned);

        let rules = start();
        for name in ["home/data/a", "home/data/b", "etc/key", "open/db", "home/db", "home/db"] {
            replace(name)?;
            assert_eq!(stale(&rules), None, "{name}");
        }
        for name in ["home/file", "home/late", "open/file", "open/log", "etc/file"] {
            let rules = start();
            replace(name)?;
            assert_eq!(stale(&rules), Some(dir.join(name)));
        }

        let rules = start();
        for (target, is_stale) in [("home/data", false), ("home/data/a", false), ("open", true)] {
            std::os::unix::fs::symlink(target, dir.join("current"))?;
            assert_eq!(stale(&rules), is_stale.then(|| dir.join("current")), "{target}");
            fs::remove_file(dir.join("current"))?;
        }
        fs::remove_file(dir.join("home/file"))?;
        assert_eq!(stale(&rules), None);
        fs::remove_dir_all(dir.join("home/data"))?;
        assert_eq!(stale(&rules), Some(dir.join("home/data")));
        fs::remove_dir_all(dir)
    }
}
