//! Landlock rules that deny some paths and allow the rest.
//!
//! Landlock can only allow whole trees. So the ancestors of a hidden path get no rule, and each of their other entries
//! gets one. Entries created there later are denied, which also covers a secret that is replaced.

use crate::sys::system::Sandbox;
use landlock::{
    ABI, Access, AccessFs, BitFlags, PathBeneath, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    Scope,
};
use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const VERSION: ABI = ABI::V4;

/// Builds the file system ruleset. The trees in `own` are allowed even inside `state_dir`.
pub(super) fn build_ruleset(sandbox: &Sandbox, own: &[PathBuf]) -> io::Result<RulesetCreated> {
    let ruleset = Ruleset::default().handle_access(AccessFs::from_all(VERSION));
    // Signal scoping needs Linux 6.12; the library skips it on older kernels.
    let ruleset = ruleset.and_then(|it| it.scope(Scope::Signal)?.create()).map_err(io::Error::other)?;
    let state_dir = sandbox.state_dir.canonicalize()?;
    let mut hidden: Vec<_> = sandbox.files.iter().flat_map(|file| paths_to_protect(file)).collect();
    hidden.push(state_dir.clone());
    let inodes = hidden.iter().flat_map(|path| path.ancestors()).flat_map(fs::metadata);
    let mut rules =
        RulesetBuilder { ruleset, denied: inodes.map(|it| inode(&it)).collect(), hidden, state_dir };
    rules.allow(Path::new("/"))?;
    for path in own {
        // Don't follow a final symlink, which another child could have created.
        rules.allow(&with_real_parent(path).unwrap_or_default())?;
    }
    Ok(rules.ruleset)
}

struct RulesetBuilder {
    ruleset: RulesetCreated,
    state_dir: PathBuf,
    hidden: Vec<PathBuf>,
    /// The inodes of the hidden paths and their ancestors. Rules apply to inodes, which hard links and bind mounts
    /// share.
    denied: HashSet<(u64, u64)>,
}

impl RulesetBuilder {
    /// Allows everything at and below `path` that is not hidden. Paths that can't be opened stay denied.
    fn allow(&mut self, path: &Path) -> io::Result<()> {
        if self.hidden.iter().any(|hidden| is_same_or_backup(path, hidden)) {
            return Ok(());
        }
        let opened = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path);
        let Ok((metadata, file)) = opened.and_then(|file| Ok((file.metadata()?, file))) else {
            return Ok(());
        };
        if metadata.is_symlink() {
            return Ok(());
        }
        if !self.denied.contains(&inode(&metadata)) {
            let access = if metadata.is_dir() { AccessFs::from_all } else { AccessFs::from_file };
            return self.add(file, access(VERSION));
        }
        // Entries that lead to hidden paths are known even if the directory can't be listed.
        let step = |hidden: &PathBuf| Some(path.join(hidden.strip_prefix(path).ok()?.iter().next()?));
        let mut entries: HashSet<_> = self.hidden.iter().filter_map(step).collect();
        if entries.is_empty() || !metadata.is_dir() {
            return Ok(()); // another name of a denied inode
        }
        // `ReadDir` is inherited, so above `state_dir` it would reveal other callers' file names.
        if !self.state_dir.starts_with(path) {
            self.add(file, AccessFs::ReadDir.into())?;
        }
        entries.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
        entries.iter().try_for_each(|entry| self.allow(entry))
    }

    fn add(&mut self, file: File, access: BitFlags<AccessFs>) -> io::Result<()> {
        match (&mut self.ruleset).add_rule(PathBeneath::new(file, access)) {
            // EBADFD: a file system that Landlock does not restrict, such as a mounted namespace.
            Err(error) if nix::errno::Errno::last_raw() != libc::EBADFD => Err(io::Error::other(error)),
            _ => Ok(()),
        }
    }
}

fn inode(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// Returns the file's real or future path, and the symlinks that lead to it, which a child must not replace.
fn paths_to_protect(file: &Path) -> impl Iterator<Item = PathBuf> {
    let links_and_gaps = file.ancestors().filter(|path| path.is_symlink() || !path.exists());
    links_and_gaps.filter_map(with_real_parent).chain(file.canonicalize())
}

fn with_real_parent(path: &Path) -> Option<PathBuf> {
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

/// Returns whether `path` is `hidden`, or a copy that an editor or a rotation left beside it.
fn is_same_or_backup(path: &Path, hidden: &Path) -> bool {
    match path.as_os_str().as_bytes().strip_prefix(hidden.as_os_str().as_bytes()) {
        Some(b"" | b"~" | b".new" | b".old" | b".bak" | b".tmp") => true,
        Some([b'.', number @ ..]) => number.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}
