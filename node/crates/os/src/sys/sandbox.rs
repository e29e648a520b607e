//! What a sandbox allows a child process, independently of how a system enforces that.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

/// Files that mark the directory of a project.
pub const PROJECT_FILES: [&str; 5] =
    ["deno.json", "package.json", "pyproject.toml", "requirements.txt", "setup.py"];

/// The trees with programs, libraries, settings, certificates and fonts.
const SYSTEM_TREES: [&str; 33] = [
    "/bin",
    "/etc",
    "/etc/resolv.conf",
    "/gnu",
    "/home/linuxbrew/.linuxbrew",
    "/lib",
    "/lib32",
    "/lib64",
    "/nix",
    "/opt",
    "/proc",
    "/run/NetworkManager",
    "/run/current-system",
    "/run/resolvconf",
    "/run/systemd/resolve",
    "/sbin",
    "/snap",
    "/sys",
    "/usr",
    "/var/cache/apt",
    "/var/cache/fontconfig",
    "/var/lib/apt",
    "/var/lib/aspell",
    "/var/lib/ca-certificates",
    "/var/lib/dbus",
    "/var/lib/dpkg",
    "/var/lib/gems",
    "/var/lib/ghostscript",
    "/var/lib/libreoffice",
    "/var/lib/rpm",
    "/var/lib/snapd",
    "/var/lib/sss/mc",
    "/var/lib/texmf",
];

/// Returns the real paths of the trees that every server may read.
pub fn system_trees() -> &'static [PathBuf] {
    static REAL: LazyLock<Vec<PathBuf>> =
        LazyLock::new(|| SYSTEM_TREES.iter().flat_map(std::fs::canonicalize).collect());
    &REAL
}

/// The paths and the ports that a sandbox hides from a child process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sandbox {
    pub state_dir: PathBuf,
    pub files: BTreeSet<PathBuf>,
    pub ports: LocalPorts,
    /// Trees in `state_dir` that the child may read.
    pub readable: Vec<PathBuf>,
    /// The real paths of trees that the child can't change.
    pub read_only: BTreeSet<PathBuf>,
    /// The real paths of the directories that hold users' private folders. Like `state_dir`, they stay hidden whatever the
    /// list allows.
    pub folder_parents: BTreeSet<PathBuf>,
    /// The folders there that belong to the child's user, and that the list may allow.
    pub own_folders: Vec<PathBuf>,
    /// Restricts a server further; an installer has no list. The list can't reveal a hidden path.
    pub allowed: Option<AllowList>,
}

impl Sandbox {
    /// Returns whether the child can't change `path`, which need not exist.
    pub fn is_read_only(&self, path: &Path) -> bool {
        let real = real_path(path).unwrap_or_default();
        is_within(&real, &self.read_only)
            || self.allowed.as_ref().is_some_and(|list| !list.permits(&real, Access::Write))
    }
}

/// Decides which TCP ports of its own machine a server may use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LocalPorts {
    /// The ports that the route allows, whoever listens there.
    pub listed: BTreeSet<u16>,
    /// The [closed](super::System::close_ports) ports that trust any process of this machine. A system that can't close a
    /// port for one host closes these for all hosts, which costs each server 65,535 rules.
    pub unguarded: BTreeSet<u16>,
    /// Is equal for the servers of one user, which may reach each other. `None` for a server without a user.
    pub user: Option<u64>,
}

/// The only trees that a child may change, and the only ones that it may read besides the [system's](system_trees). All
/// paths are [real](real_path), and need not exist.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AllowList {
    /// The node's home and its caches, of which the child can read only the listed parts, even within the system's trees.
    pub closed: BTreeSet<PathBuf>,
    pub readable: BTreeSet<PathBuf>,
    /// What only other routes may write. It stays hidden if it lies beside the server's code, or in the system's trees.
    pub foreign: BTreeSet<PathBuf>,
    /// The child can also connect to the sockets here. A missing path is created before the start, as a directory unless
    /// one of the next two sets has the path.
    pub writable: BTreeSet<PathBuf>,
    /// The real path for each named path that leads through a symlink.
    pub links: BTreeMap<PathBuf, PathBuf>,
    /// The writable files that start empty.
    pub empty_files: BTreeSet<PathBuf>,
    /// The writable files that the child may create and replace, with companions such as a journal. A rule for their
    /// directory would allow too much, so the child's writes wait for the [broker](FileBroker).
    pub by_name: BTreeSet<PathBuf>,
    /// The child's own directory for named shared memory and for files without a name.
    pub scratch_dir: Option<PathBuf>,
    /// Whether the broker sees every file operation, and reports the refused ones. That slows the child, and lets
    /// signals interrupt its calls.
    pub is_traced: bool,
}

impl AllowList {
    pub fn permits(&self, real: &Path, access: Access) -> bool {
        let is_readable = || !self.is_closed(real) || is_within(real, &self.readable);
        (access == Access::Read && is_readable()) || is_within(real, &self.writable)
    }

    /// Returns the [foreign](Self::foreign) paths that the child could read, and that hold nothing of what it needs.
    pub fn exposed_foreign_paths(&self) -> impl Iterator<Item = &PathBuf> {
        let is_needed = |path: &Path| {
            let mut needed = self.readable.iter().chain(&self.writable).chain(system_trees());
            needed.any(|needed| needed.starts_with(path)) || is_within(path, &self.writable)
        };
        self.foreign.iter().filter(move |path| self.permits(path, Access::Read) && !is_needed(path))
    }

    pub fn is_closed(&self, real: &Path) -> bool {
        is_within(real, &self.closed) || !is_within(real, system_trees())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Access {
    /// Includes listing and executing.
    Read,
    Write,
    Connect,
}

/// Something that the node's user may do, and that the sandbox has refused.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Denial {
    pub path: String,
    pub access: Access,
    pub cause: DenialCause,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DenialCause {
    /// The [`AllowList`] lacks the path. Holds what to add: the path's repository, environment, project or directory.
    Unlisted(String),
    /// The path is among the settings and logins in the node's home, or in another user's folder.
    Personal,
    /// The path is in a directory that all programs share, such as `/tmp`.
    Temporary,
    /// The path is in an installed package.
    Installed,
    /// The path is one of the node's files, or in `state_dir`.
    Hidden,
    /// The path is a new entry of a directory above a hidden path.
    BesideHidden,
    /// The path is a local address, with a port of the node or of another route's server.
    ClosedPort(u16),
    /// The path is a local address, at which another user's server listens.
    ForeignPort(u16),
}

/// What this system's sandbox can do besides hiding paths.
#[derive(Clone, Copy, Debug, Default)]
pub struct SandboxSupport {
    /// Whether the kernel can deny TCP connections by their port.
    pub denies_ports: bool,
    /// Whether the node can intercept a server's calls, and so protect the modes of files.
    pub has_broker: bool,
    /// Whether the node can make a server's TCP connections, and so tell local ports from those of other hosts.
    pub brokers_connections: bool,
    /// Whether a server gets terminals and System V objects of its own.
    pub has_namespaces: bool,
    /// Whether a confined process can rename or link a file into another directory.
    pub allows_moves: bool,
    pub denies_truncation: bool,
    /// Whether signals and abstract sockets can be kept within the sandbox.
    pub has_scopes: bool,
    /// Whether an [`AllowList`] applies to sockets with a path.
    pub denies_named_sockets: bool,
}

/// Why this system can't provide a sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxUnavailable {
    #[error("it needs Linux with Landlock, but this is the {system} system layer")]
    Unsupported { system: &'static str },
    #[error("it needs Linux 5.13 or later with Landlock enabled")]
    NoLandlock,
    #[error(transparent)]
    Seccomp(io::Error),
}

/// Serves the few file operations that a sandbox's rules can't express, which wait until it runs. The spawning process
/// calls it on a new thread, before it spawns the command.
pub type FileBroker = Box<dyn FnOnce(&dyn Fn(BrokerEvent)) + Send>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum BrokerEvent {
    Denied(Denial),
    /// Completes the sentence "The sandboxed server ...".
    Problem(String),
}

/// Resolves the symlinks in the existing part of a path.
pub fn real_path(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let (existing, mut real) = path.ancestors().find_map(|step| Some((step, step.canonicalize().ok()?)))?;
    for component in path.strip_prefix(existing).ok()?.components() {
        let Component::Normal(name) = component else { return None };
        real.push(name);
    }
    Some(real)
}

pub(super) fn is_within<'a>(path: &Path, trees: impl IntoIterator<Item = &'a PathBuf>) -> bool {
    trees.into_iter().any(|tree| path.starts_with(tree))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_allows_only_its_paths_and_reads_of_the_system() {
        let [closed, readable, writable] =
            ["/home", "/home/code", "/home/data"].map(|path| [path.into()].into());
        let list = AllowList { closed, readable, writable, ..AllowList::default() };
        for (path, expected) in [
            ("/usr/a", [true, false, false]),
            ("/srv/a", [false; 3]),
            ("/home/.ssh", [false; 3]),
            ("/home/code/a", [true, false, false]),
            ("/home/data/a", [true; 3]),
            ("/home/database", [false; 3]),
        ] {
            let accesses = [Access::Read, Access::Write, Access::Connect];
            assert_eq!(accesses.map(|access| list.permits(path.as_ref(), access)), expected, "{path}");
        }
    }

    #[test]
    fn real_path_may_end_in_missing_names() {
        assert_eq!(real_path("/usr/../no-such/dir/".as_ref()), Some("/no-such/dir".into()));
        assert_eq!(real_path("/no-such/../usr".as_ref()), None);
    }
}
