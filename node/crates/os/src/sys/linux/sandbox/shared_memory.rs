//! Keeps a sandbox's shared memory and nameless files in the sandbox's own directory.
//!
//! The C library keeps them in `/dev/shm` and `/tmp`, whatever the environment says. The broker creates such a file in
//! the scratch directory, and gives it its name as a link in `/dev/shm`. Landlock checks a link's target, so only the
//! owner can use the link. The program renames and removes the link without the broker.

use super::by_name::{open_for_caller, open_real_dir};
use super::interception::Interception;
use super::listener::{Call, Reply};
use super::operation::{Action, Operation};
use crate::sys::{Access, AllowList};
use nix::fcntl::{OFlag, open};
use nix::poll::PollTimeout;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, fstat};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

pub(super) const SHARED_MEMORY: &str = "/dev/shm";
const TMP: &str = "/tmp";
/// How the name of a segment's file begins.
const SEGMENT_PREFIX: &str = "ringway-shm-";
/// How long the file behind a removed name may keep its space. No event tells the broker of the removal.
const COLLECTION_INTERVAL_MS: u16 = 1_000;

pub(super) struct SharedMemory {
    scratch_dir: PathBuf,
    /// Those of `/dev/shm` and `/tmp` that the server can't write to.
    replaced: Vec<PathBuf>,
    segments: Vec<Segment>,
    is_used: bool,
}

struct Segment {
    file: PathBuf,
    /// The link itself. The segment has a name while this inode has one.
    link: OwnedFd,
}

impl SharedMemory {
    /// Returns `None` if the rules suffice.
    pub(super) fn new(list: &AllowList) -> Option<Self> {
        let dirs = [SHARED_MEMORY, TMP].into_iter().flat_map(fs::canonicalize);
        let replaced = Vec::from_iter(dirs.filter(|dir| !list.permits(dir, Access::Write)));
        let scratch_dir = list.scratch_dir.clone().filter(|_| !replaced.is_empty())?;
        Some(Self { scratch_dir, replaced, segments: Vec::new(), is_used: false })
    }

    pub(super) fn interception(&self) -> Interception {
        if self.replaced == [Path::new(TMP)] {
            Interception::NamelessFiles
        } else {
            Interception::SharedMemory
        }
    }

    /// Returns `None` if the kernel must decide.
    pub(super) fn perform(&mut self, operation: &Operation, call: &Call) -> Option<Reply> {
        let Operation { path, action } = operation;
        let is_nameless = matches!(action, Action::Open { flags, .. } if flags.contains(OFlag::O_TMPFILE));
        let dir = if is_nameless { path } else { path.parent().filter(|dir| *dir != Path::new(TMP))? };
        // The broker must not lend its own permissions to another user.
        if !self.replaced.iter().any(|replaced| replaced == dir) || !call.has_own_user() {
            return None;
        }
        if !is_nameless && !std::mem::replace(&mut self.is_used, true) {
            prepare();
        }

        let Action::Open { flags, mode } = *action else { return None };
        let (scratch_dir, mode) = (open_real_dir(&self.scratch_dir)?, mode - call.umask()?);
        let name =
            if is_nameless { ".".into() } else { self.find_or_link(path, flags)?.file_name()?.to_owned() };
        Some(open_for_caller(&scratch_dir, &name, flags, mode).map(Some))
    }

    /// Removes the files whose names are gone. Returns the time until the next call is due.
    pub(super) fn collect(&mut self) -> PollTimeout {
        let is_nameless = |segment: &mut Segment| fstat(&segment.link).is_ok_and(|link| link.st_nlink == 0);
        for segment in self.segments.extract_if(.., is_nameless) {
            let _ = fs::remove_file(segment.file); // the server may have removed its own file
        }
        if self.segments.is_empty() { PollTimeout::NONE } else { COLLECTION_INTERVAL_MS.into() }
    }

    /// Returns the file for a name in `/dev/shm`, unless the name is another's, or is missing and stays so.
    fn find_or_link(&mut self, name: &Path, flags: OFlag) -> Option<PathBuf> {
        if let Some(file) = self.own_target(name) {
            return Some(file);
        }
        if !flags.contains(OFlag::O_CREAT) {
            return None;
        }

        // A caller's servers share the directory.
        let id = u64::from_ne_bytes(crate::random().ok()?);
        let file = self.scratch_dir.join(format!("{SEGMENT_PREFIX}{id:x}"));
        symlink(&file, name).ok()?;
        let link = open(name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty());
        self.segments.extend(link.map(|link| Segment { file: file.clone(), link }));
        Some(file)
    }

    fn own_target(&self, link: &Path) -> Option<PathBuf> {
        fs::read_link(link).ok().filter(|target| target.parent() == Some(&self.scratch_dir))
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        if self.is_used {
            remove_links(|file| self.segments.iter().any(|segment| segment.file == file));
        }
    }
}

/// Makes room for a descriptor for each name, and frees the names of sandboxes that were killed.
fn prepare() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    remove_links(|file| {
        file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(SEGMENT_PREFIX.as_bytes()))
            && file.parent().is_some_and(|dir| matches!(dir.try_exists(), Ok(false)))
    });
}

/// Removes the links in `/dev/shm` whose targets match.
fn remove_links(matches: impl Fn(&Path) -> bool) {
    for link in fs::read_dir(SHARED_MEMORY).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if fs::read_link(&link).is_ok_and(|target| matches(&target)) {
            let _ = fs::remove_file(link); // another sandbox may have been faster
        }
    }
}
