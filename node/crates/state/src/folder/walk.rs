//! Walks a folder in the order of its manifest, and compares it with an earlier snapshot.
//!
//! A file whose metadata is unchanged is not read again. With [`CurrentStamps`], the walk also skips the system calls
//! for the entries that are listed there.

use super::content::{self, ChunkSink};
use super::maps::{ListMapped, MappedFiles};
use super::open::{LazyDir, ReadableFile};
use super::scan::Snapshot;
use super::stamp::{CurrentStamps, FileStamp};
use crate::disk::manifest::{FileEntry, FileKind};
use crate::disk::pack::hash;
use crate::error::{Result, StateError};
use nix::fcntl::{AtFlags, OFlag, readlinkat};
use nix::sys::stat::{Mode, fstat, fstatat};
use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

/// Limit on relative paths, leaving space for the `state_dir` prefix during a restore.
const PATH_LEN_MAX: usize = libc::PATH_MAX as usize - 256;
const DEPTH_MAX: usize = 200;
/// Bytes that each entry counts toward the size limit, besides its data.
pub(super) const ENTRY_OVERHEAD: u64 = 128;

/// What a walk knows about an entry, besides its [`FileEntry`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ScannedEntry {
    pub(super) stamp: FileStamp,
    /// Whether the entry was read so soon after a change that an equal stamp does not prove equal content.
    pub(super) is_racy: bool,
    /// Whether the file may be memory-mapped, so that its content can change while its stamp stays the same.
    is_mapped: bool,
    /// The round in which [`CurrentStamps`] had the stamp, or 0.
    pub(super) found_in: u64,
    /// Whether this is a regular file with several hard links.
    is_linked: bool,
    /// The bytes of data that count toward the size limit.
    len: u64,
    /// The offset of the name in the path.
    name_offset: u16,
    /// The number of entries below a directory, at any depth.
    descendants: u32,
    /// The number of sockets, pipes and excluded entries in a directory, which are not saved.
    unsaved: u32,
}

impl ScannedEntry {
    fn new(stamp: FileStamp, name_offset: usize) -> Self {
        let is_racy = stamp.is_recent();
        Self {
            stamp,
            is_racy,
            is_mapped: false,
            found_in: 0,
            is_linked: false,
            len: 0,
            name_offset: name_offset as u16,
            descendants: 0,
            unsaved: 0,
        }
    }

    /// Returns whether the entry is known not to have changed.
    fn is_unchanged(&self, current: &CurrentStamps) -> bool {
        !self.is_racy && !self.is_mapped && current.contains(&self.stamp, self.found_in)
    }
}

/// A directory that is being walked.
struct Directory<'a> {
    handle: LazyDir<'a>,
    path: &'a [u8],
    depth: usize,
}

/// An entry of the earlier snapshot.
#[derive(Clone, Copy)]
struct FormerEntry<'a> {
    index: usize,
    entry: &'a Arc<FileEntry>,
    scanned: &'a ScannedEntry,
}

impl<'a> FormerEntry<'a> {
    fn name(self) -> &'a [u8] {
        &self.entry.path[self.scanned.name_offset.into()..]
    }
}

/// A directory of the earlier snapshot.
#[derive(Clone, Copy)]
struct FormerDir<'a> {
    /// The index of the directory's first entry.
    first_child: usize,
    scanned: &'a ScannedEntry,
}

pub(super) struct FolderWalk<'a> {
    before: &'a Snapshot,
    current: Option<&'a CurrentStamps>,
    len_max: u64,
    /// If `None`, the walk collects nothing and fails at the first change.
    sink: Option<ChunkSink<'a>>,
    mapped: MappedFiles<'a>,
    count: usize,
    /// `None` while the entries so far equal the first `count` of `before`.
    files: Option<Vec<Arc<FileEntry>>>,
    scanned: Vec<ScannedEntry>,
    len: u64,
    /// The first path seen for each hard-linked inode.
    linked: foldhash::HashMap<u64, Cow<'a, [u8]>>,
}

impl<'a> FolderWalk<'a> {
    pub(super) fn new(before: &'a Snapshot, current: Option<&'a CurrentStamps>) -> Self {
        Self {
            before,
            current,
            len_max: u64::MAX,
            sink: None,
            mapped: MappedFiles::new(&|| Some(Vec::new())),
            count: 0,
            files: None,
            scanned: Vec::new(),
            len: 0,
            linked: Default::default(),
        }
    }

    pub(super) fn with_mapped(self, list: ListMapped<'a>) -> Self {
        Self { mapped: MappedFiles::new(list), ..self }
    }

    /// See [`Snapshot::rescan`].
    pub(super) fn scan(mut self, folder: &File, len_max: u64, sink: ChunkSink<'a>) -> Result<Snapshot> {
        self.len_max = len_max;
        self.sink = Some(sink);
        self.scanned.reserve(self.before.files.len() + 1);
        let root = self.visit_root(folder)?;
        let files = match self.files {
            Some(files) => files.into(),
            None if self.count == self.before.files.len() => self.before.files.clone(),
            None => self.before.files[..self.count].into(),
        };
        let excluded = self.before.excluded.clone();
        Ok(Snapshot { files, len: self.len, excluded, scanned: self.scanned, root: Some(root) })
    }

    /// See [`Snapshot::matches`].
    pub(super) fn matches(mut self, folder: &File) -> bool {
        self.visit_root(folder).is_ok() && self.count == self.before.files.len()
    }

    fn visit_root(&mut self, folder: &File) -> Result<ScannedEntry> {
        let root = ScannedEntry::new(FileStamp::from_stat(&fstat(folder)?), 0);
        let dir = Directory { handle: LazyDir::root(folder, root.stamp.inode), path: &[], depth: 0 };
        let former = self.before.root.as_ref().map(|scanned| FormerDir { first_child: 0, scanned });
        self.visit_dir(&dir, root, former)
    }

    /// Visits the entries of a directory, and completes `scanned`.
    fn visit_dir(
        &mut self,
        dir: &Directory<'_>,
        mut scanned: ScannedEntry,
        former: Option<FormerDir<'_>>,
    ) -> Result<ScannedEntry> {
        let first = self.count;
        let former = former.filter(|former| former.scanned.stamp.inode == scanned.stamp.inode);
        let start = former.map_or(0, |former| former.first_child);
        let len = former.map_or(0, |former| former.scanned.descendants as usize);
        let mut children = children(self.before, start, start + len).peekable();

        // Only the file systems that can be watched are trusted to update the times of directories.
        let unchanged = former
            .map(|former| former.scanned)
            .filter(|former| self.current.is_some() && former.stamp == scanned.stamp && !former.is_racy);
        match unchanged {
            Some(former) => {
                scanned.unsaved = former.unsaved;
                self.add_len(u64::from(former.unsaved) * ENTRY_OVERHEAD)?;
                for child in children {
                    if !self.try_reuse(child)? {
                        self.visit_child(dir, &mut scanned, child.name(), Some(child), true)?;
                    }
                }
            }
            None => {
                scanned.unsaved = 0;
                for (name, inode) in dir.handle.list()? {
                    while children.next_if(|child| *child.name() < *name).is_some() {}
                    let child = children.next_if(|child| child.name() == name);
                    let is_same_inode = child.is_some_and(|child| child.scanned.stamp.inode == inode);
                    if let Some(child) = child
                        && is_same_inode
                        && self.try_reuse(child)?
                    {
                        continue;
                    }
                    self.visit_child(dir, &mut scanned, &name, child, is_same_inode)?;
                }
            }
        }

        scanned.descendants = (self.count - first) as u32;
        Ok(scanned)
    }

    /// Adds an entry and its descendants as they were, if all are known to be unchanged. Returns whether it did.
    fn try_reuse(&mut self, former: FormerEntry<'a>) -> Result<bool> {
        let Some(current) = self.current else { return Ok(false) };
        let before = self.before;
        let range = former.index..former.index + 1 + former.scanned.descendants as usize;
        let mut len = 0;
        for scanned in &before.scanned[range.clone()] {
            if scanned.is_linked || !scanned.is_unchanged(current) {
                return Ok(false);
            }
            len += ENTRY_OVERHEAD * (1 + u64::from(scanned.unsaved)) + scanned.len;
        }

        self.add_len(len)?;
        let scanned = before.scanned[range.clone()]
            .iter()
            .map(|entry| ScannedEntry { found_in: current.round, ..*entry });
        self.append(&before.files[range], scanned)?;
        Ok(true)
    }

    fn visit_child(
        &mut self,
        dir: &Directory<'_>,
        parent: &mut ScannedEntry,
        name: &[u8],
        former: Option<FormerEntry<'a>>,
        is_same_inode: bool,
    ) -> Result<()> {
        let visited = match former.filter(|former| is_same_inode && self.is_current(*former)) {
            Some(same) => {
                let found_in = self.current.map_or(0, |current| current.round);
                let scanned = ScannedEntry { found_in, ..*same.scanned };
                self.add_entry(dir, Cow::Borrowed(same.entry), scanned, former)
            }
            None => self.read_entry(dir, name, former).and_then(|read| match read {
                Some((entry, scanned)) => self.add_entry(dir, Cow::Owned(entry.into()), scanned, former),
                None => {
                    parent.unsaved += 1;
                    self.add_len(ENTRY_OVERHEAD)
                }
            }),
        };

        match visited {
            Err(StateError::Io(error)) if error.kind() == io::ErrorKind::NotFound && self.sink.is_some() => {
                parent.is_racy = true; // deleted during the scan; `matches` detects that
                Ok(())
            }
            visited => visited,
        }
    }

    /// Returns whether an entry of the earlier snapshot is known to be up to date.
    fn is_current(&self, FormerEntry { entry, scanned, .. }: FormerEntry<'_>) -> bool {
        let inode = scanned.stamp.inode;
        // Renaming a directory can change which of a file's links comes first.
        let is_same_link = || match (&entry.kind, self.linked.get(&inode)) {
            (FileKind::HardLink(target), Some(first)) => **target == **first,
            (kind, first) => matches!(kind, FileKind::File(_)) && first.is_none(),
        };
        self.current.is_some_and(|current| scanned.is_unchanged(current))
            && (!scanned.is_linked || is_same_link())
    }

    /// Reads an entry from the disk. Returns `None` for a socket, a pipe or an excluded entry.
    fn read_entry(
        &self,
        dir: &Directory<'_>,
        name: &[u8],
        former: Option<FormerEntry<'_>>,
    ) -> Result<Option<(FileEntry, ScannedEntry)>> {
        let path = if dir.path.is_empty() { name.to_vec() } else { [dir.path, name].join(&b'/') };
        if self.before.excluded.matches(&path) {
            return Ok(None);
        }
        if dir.depth > DEPTH_MAX || path.len() > PATH_LEN_MAX {
            let path = String::from_utf8_lossy(&path);
            return Err(io::Error::other(format!("the path {path:.60}... is too long or too deep")).into());
        }

        let parent = dir.handle.file()?;
        let stat = fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        let stamp = FileStamp::from_stat(&stat);
        let mut scanned = ScannedEntry::new(stamp, path.len() - name.len());
        let kind = match stat.st_mode & libc::S_IFMT {
            libc::S_IFDIR => FileKind::Directory,
            libc::S_IFLNK => FileKind::Symlink(readlinkat(parent, name)?.into_vec()),
            libc::S_IFREG => {
                scanned.is_linked = stat.st_nlink > 1;
                match self.linked.get(&stamp.inode) {
                    Some(first) => FileKind::HardLink(first.to_vec()),
                    None => {
                        scanned.len = stamp.len.min(stat.st_blocks.unsigned_abs() * 512);
                        self.read_file(parent, name, &mut scanned, former)?
                    }
                }
            }
            _ => return Ok(None),
        };

        #[allow(clippy::useless_conversion, reason = "mode_t has 16 bits on macOS")]
        let mode = u32::from(stat.st_mode & 0o7777);
        Ok(Some((FileEntry { path, mode, modified: stamp.modified, kind }, scanned)))
    }

    fn read_file(
        &self,
        dir: &File,
        name: &[u8],
        scanned: &mut ScannedEntry,
        former: Option<FormerEntry<'_>>,
    ) -> Result<FileKind> {
        let former_extents = match former.map(|former| &former.entry.kind) {
            Some(FileKind::File(extents)) => &extents[..],
            Some(_) | None => &[],
        };
        let former = former.filter(|former| {
            former.scanned.stamp == scanned.stamp && matches!(former.entry.kind, FileKind::File(_))
        });
        let sink: ChunkSink<'_> = match (former, self.sink) {
            (Some(former), None) if former.scanned.is_mapped => &|chunk| Ok(hash(chunk)),
            (Some(former), Some(sink)) if former.scanned.is_mapped || former.scanned.is_racy => sink,
            (Some(former), _) => return Ok(former.entry.kind.clone()),
            (None, sink) => sink.ok_or_else(changed_error)?,
        };

        self.check_len(self.len + ENTRY_OVERHEAD + scanned.len)?;
        let mut opened = ReadableFile::open(dir, name, OFlag::O_NONBLOCK, Mode::S_IRUSR)?;
        let has_new_ctime = opened.restore_mode();
        let stamp = FileStamp::from_stat(&fstat(&opened.file)?);
        if has_new_ctime {
            scanned.stamp.changed = stamp.changed;
        }
        scanned.is_racy |= stamp != scanned.stamp;
        scanned.stamp = stamp;

        // A racy file is read again anyway.
        if !scanned.is_racy {
            let is_mapped = self.mapped.contains(name, stamp);
            scanned.is_mapped = is_mapped == Some(true);
            scanned.is_racy = is_mapped.is_none() && !has_new_ctime;
        }
        Ok(FileKind::File(content::read(&opened.file, stamp.len, former_extents, sink)?.into()))
    }

    /// Adds an entry to the result, followed by its descendants.
    fn add_entry(
        &mut self,
        dir: &Directory<'_>,
        entry: Cow<'a, Arc<FileEntry>>,
        scanned: ScannedEntry,
        former: Option<FormerEntry<'_>>,
    ) -> Result<()> {
        self.add_len(ENTRY_OVERHEAD + scanned.len)?;
        let index = self.count;
        let path = || match &entry {
            Cow::Borrowed(entry) => Cow::Borrowed(&entry.path[..]),
            Cow::Owned(entry) => Cow::Owned(entry.path.clone()),
        };
        if scanned.is_linked {
            self.linked.entry(scanned.stamp.inode).or_insert_with(path);
        }
        if !matches!(entry.kind, FileKind::Directory) {
            return self.push(&entry, scanned);
        }

        let path = path();
        // A directory that vanishes before its entries are read must be listed again.
        self.push(&entry, ScannedEntry { is_racy: true, descendants: 0, ..scanned })?;
        let handle = dir.handle.child(&path[scanned.name_offset.into()..], scanned.stamp.inode);
        let former = former.filter(|former| matches!(former.entry.kind, FileKind::Directory));
        let former =
            former.map(|former| FormerDir { first_child: former.index + 1, scanned: former.scanned });
        let scanned =
            self.visit_dir(&Directory { handle, path: &path, depth: dir.depth + 1 }, scanned, former)?;
        if self.sink.is_some() {
            self.scanned[index] = scanned;
        }
        Ok(())
    }

    fn push(&mut self, entry: &Arc<FileEntry>, scanned: ScannedEntry) -> Result<()> {
        self.append(std::slice::from_ref(entry), [scanned])
    }

    fn append(
        &mut self,
        entries: &[Arc<FileEntry>],
        scanned: impl IntoIterator<Item = ScannedEntry>,
    ) -> Result<()> {
        let before = &self.before.files;
        if self.files.is_none() && !before[self.count..].starts_with(entries) {
            self.sink.ok_or_else(changed_error)?;
            let mut files = Vec::with_capacity(before.len() + 1);
            files.extend_from_slice(&before[..self.count]);
            self.files = Some(files);
        }

        if let Some(files) = &mut self.files {
            files.extend_from_slice(entries);
        }
        if self.sink.is_some() {
            self.scanned.extend(scanned);
        }
        self.count += entries.len();
        Ok(())
    }

    fn add_len(&mut self, len: u64) -> Result<()> {
        self.len += len;
        self.check_len(self.len)
    }

    fn check_len(&self, len: u64) -> Result<()> {
        if len > self.len_max { Err(StateError::TooLarge(self.len_max)) } else { Ok(()) }
    }
}

/// Returns the entries of the directory whose descendants have the indexes `start..end`.
fn children(snapshot: &Snapshot, mut start: usize, end: usize) -> impl Iterator<Item = FormerEntry<'_>> {
    std::iter::from_fn(move || {
        let scanned = snapshot.scanned[..end].get(start)?;
        let child = FormerEntry { index: start, entry: &snapshot.files[start], scanned };
        start += 1 + scanned.descendants as usize;
        Some(child)
    })
}

fn changed_error() -> io::Error {
    io::Error::other("the folder has changed")
}
