//! Landlock rules that deny some paths and allow the rest.
//!
//! Landlock can only allow whole trees. So the ancestors of a hidden path get no rule, and each of their other entries
//! gets one. Entries created there later are denied, which also covers a secret that is replaced.

use super::hidden::{HiddenPaths, inode, with_real_parent};
use super::shared_memory::SHARED_MEMORY;
use crate::sys::{AllowList, Sandbox, system_trees};
use landlock::{
    ABI, Access, AccessFs, BitFlags, PathBeneath, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
    Scope,
};
use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const VERSION: ABI = ABI::V4;

/// Builds the file system ruleset. The trees in `own` and `readable` are allowed even inside `state_dir`.
pub(super) fn build_ruleset(
    hidden: &HiddenPaths,
    own: &[PathBuf],
    readable: &[PathBuf],
) -> io::Result<RulesetCreated> {
    let ruleset = Ruleset::default().handle_access(AccessFs::from_all(VERSION));
    // The library skips what the kernel lacks, such as signal scoping before Linux 6.12.
    let ruleset =
        ruleset.and_then(|ruleset| ruleset.scope(Scope::Signal)?.create()).map_err(io::Error::other)?;
    let mut rules = RulesetBuilder::new(ruleset, hidden, AccessFs::from_all(VERSION));
    rules.allow(Path::new("/"))?;
    rules.allow_each(own)?;
    rules.access = AccessFs::from_read(VERSION);
    rules.allow_each(readable)?;
    Ok(rules.ruleset)
}

/// Builds a further layer, which denies writes to the read-only trees in the same way.
pub(super) fn build_write_ruleset(sandbox: &Sandbox, own: &[PathBuf]) -> io::Result<RulesetCreated> {
    let access = AccessFs::from_write(VERSION);
    let (files, folder_parents) = (sandbox.read_only.clone(), BTreeSet::new());
    let read_only = HiddenPaths::resolve(&Sandbox { files, folder_parents, ..sandbox.clone() })?;
    let ruleset =
        Ruleset::default().handle_access(access).and_then(Ruleset::create).map_err(io::Error::other)?;
    let mut rules = RulesetBuilder::new(ruleset, &read_only, access);
    rules.allow(Path::new("/"))?;
    rules.allow_each(own)?;
    Ok(rules.ruleset)
}

/// Builds the layer that enforces an allow list.
pub(super) fn build_list_ruleset(list: &AllowList) -> io::Result<RulesetCreated> {
    let everything = AccessFs::from_all(VERSION) | AccessFs::ResolveUnix;
    let ruleset = Ruleset::default().handle_access(everything);
    let ruleset = ruleset.and_then(|ruleset| ruleset.scope(Scope::AbstractUnixSocket)?.create());

    let closed = HiddenPaths::with_unlisted_names(&list.closed)?;
    let mut rules =
        RulesetBuilder::new(ruleset.map_err(io::Error::other)?, &closed, AccessFs::from_read(VERSION));
    rules.allow_each(system_trees())?;

    let nothing = HiddenPaths::default();
    rules.hidden = &nothing;
    rules.allow_each(&list.readable)?;
    rules.access = everything;
    rules.allow_each(&list.writable)?;

    rules.access = AccessFs::ReadDir.into();
    rules.allow(Path::new("/dev"))?;
    // The names of shared memory are links, which the C library renames and removes.
    rules.access = AccessFs::MakeSym | AccessFs::RemoveFile;
    rules.allow_each(&Path::new(SHARED_MEMORY).canonicalize().ok())?;
    Ok(rules.ruleset)
}

struct RulesetBuilder<'a> {
    ruleset: RulesetCreated,
    hidden: &'a HiddenPaths,
    /// What the next rules allow.
    access: BitFlags<AccessFs>,
}

impl<'a> RulesetBuilder<'a> {
    fn new(ruleset: RulesetCreated, hidden: &'a HiddenPaths, access: BitFlags<AccessFs>) -> Self {
        Self { ruleset, hidden, access }
    }

    /// Follows no final symlink, which another child could have created.
    fn allow_each<'p>(&mut self, paths: impl IntoIterator<Item = &'p PathBuf>) -> io::Result<()> {
        paths.into_iter().try_for_each(|path| self.allow(&with_real_parent(path).unwrap_or_default()))
    }

    /// Allows everything at and below `path` that is not hidden. Paths that can't be opened stay denied.
    fn allow(&mut self, path: &Path) -> io::Result<()> {
        if self.hidden.contains(path) {
            return Ok(());
        }
        let opened = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path);
        let Ok((metadata, file)) = opened.and_then(|file| Ok((file.metadata()?, file))) else {
            return Ok(());
        };
        if metadata.is_symlink() {
            return Ok(());
        }
        if !self.hidden.inodes.contains(&inode(&metadata)) {
            let access = if metadata.is_dir() { AccessFs::from_all } else { AccessFs::from_file };
            return self.add(file, access(ABI::V9) & self.access);
        }

        // Entries that lead to hidden paths are known even if the directory can't be listed.
        let step = |hidden: &PathBuf| Some(path.join(hidden.strip_prefix(path).ok()?.iter().next()?));
        let mut entries: HashSet<_> = self.hidden.paths.iter().filter_map(step).collect();
        if entries.is_empty() || !metadata.is_dir() {
            return Ok(()); // another name of a denied inode
        }

        // `ReadDir` is inherited.
        let reveals_names = self.hidden.unlisted.iter().any(|tree| tree.starts_with(path));
        if !reveals_names && self.access.contains(AccessFs::ReadDir) {
            self.add(file, AccessFs::ReadDir.into())?;
        }
        // Links get no rule, and `/tmp` may have one for each server.
        let listed = fs::read_dir(path).into_iter().flatten().flatten();
        let is_link = |entry: &fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_symlink());
        entries.extend(listed.filter(|entry| !is_link(entry)).map(|entry| entry.path()));
        for entry in &entries {
            self.allow(entry)?;
        }
        Ok(())
    }

    fn add(&mut self, file: File, access: BitFlags<AccessFs>) -> io::Result<()> {
        match (&mut self.ruleset).add_rule(PathBeneath::new(file, access)) {
            // EBADFD: a file system that Landlock does not restrict, such as a mounted namespace.
            Err(error) if nix::errno::Errno::last_raw() != libc::EBADFD => Err(io::Error::other(error)),
            _ => Ok(()),
        }
    }
}
