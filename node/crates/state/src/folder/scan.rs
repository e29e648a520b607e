//! Reads a folder into chunks. A file whose metadata is unchanged is not read again.
//!
//! Everything is opened relative to its parent's descriptor and without following links, so a server can't make the
//! node read outside the folder.

use crate::disk::chunks;
use crate::error::{Result, StateError};
use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FchmodatFlags, FileStat, Mode, fchmod, fchmodat, fstat, fstatat};
use nix::unistd::{Whence, lseek};
use proto::wire::{ChunkHash, Extent, FileEntry, FileKind};
use std::collections::HashMap;
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Granularity of file timestamps: a second write within this time may leave them unchanged.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_millis(20);
/// Timestamp granularity on file systems without fractional seconds.
const COARSE_GRANULARITY: Duration = Duration::from_secs(2);
const READ_LEN: u64 = 1024 * 1024;
/// Limit on relative paths, leaving space for the `state_dir` prefix during a restore.
const PATH_LEN_MAX: usize = libc::PATH_MAX as usize - 256;
const DEPTH_MAX: usize = 200;
/// Bytes that each entry counts toward the size limit, besides its data.
pub(super) const ENTRY_OVERHEAD: u64 = 128;

/// The contents of a folder at one point in time.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) files: Arc<[FileEntry]>,
    pub(crate) len: u64,
    scanned: HashMap<Vec<u8>, ScannedFile>,
}

#[derive(Clone, Debug)]
struct ScannedFile {
    stamp: FileStamp,
    /// Whether the file was read so soon after a write that an equal stamp does not prove equal content.
    is_racy: bool,
    extents: Arc<[Extent]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    len: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileStamp {
    fn from_stat(stat: &FileStat) -> Self {
        Self {
            inode: stat.st_ino,
            len: stat.st_size.unsigned_abs(),
            modified: (stat.st_mtime, stat.st_mtime_nsec),
            changed: (stat.st_ctime, stat.st_ctime_nsec),
        }
    }

    /// Returns the ctime since the Unix epoch, and its granularity.
    fn change_time(self) -> (Duration, Duration) {
        let (seconds, nanos) = self.changed;
        let step = if nanos == 0 { COARSE_GRANULARITY } else { TIMESTAMP_GRANULARITY };
        (Duration::new(seconds.unsigned_abs(), nanos as u32), step)
    }

    fn is_recent(self) -> bool {
        let (changed, step) = self.change_time();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.abs_diff(changed) < step
    }
}

pub(crate) type ChunkSink<'a> = &'a dyn Fn(&[u8]) -> Result<ChunkHash>;

impl Snapshot {
    /// Creates a snapshot without cached stamps, as for a freshly restored folder.
    pub(crate) fn from_files(files: Arc<[FileEntry]>, len: u64) -> Self {
        Self { files, len, scanned: HashMap::new() }
    }

    /// Takes a new snapshot. Concurrent writes can make it inconsistent, so verify it with [`Self::matches`].
    pub(crate) fn rescan(&self, folder: &File, len_max: u64, sink: ChunkSink<'_>) -> Result<Self> {
        let mut walk = FolderWalk::new(self, len_max, Some(sink));
        walk.visit_dir(folder, c".", &[], 0)?;
        Ok(Self { files: walk.files.into(), len: walk.len, scanned: walk.scanned })
    }

    /// Returns whether the folder's metadata matches this snapshot, without reading files.
    pub(crate) fn matches(&self, folder: &File) -> bool {
        let mut walk = FolderWalk::new(self, u64::MAX, None);
        walk.visit_dir(folder, c".", &[], 0).is_ok() && *walk.files == *self.files
    }

    /// Returns whether a file may have changed even if [`Self::matches`] is true.
    pub(crate) fn is_racy(&self) -> bool {
        self.scanned.values().any(|known| known.is_racy)
    }

    /// Returns whether a file is smaller than in `before` or missing, as while a server rewrites it.
    pub(crate) fn has_shrunk(&self, before: &Self) -> bool {
        self.shrunk_files(before).next().is_some()
    }

    /// Returns, for each file that shrank in place, the latest possible time of its last change.
    pub(crate) fn truncation_times(&self, before: &Self) -> Vec<SystemTime> {
        let truncation = |(path, now): (&[u8], Option<FileStamp>)| {
            let now =
                now.filter(|now| before.scanned.get(path).is_none_or(|was| was.stamp.inode == now.inode))?;
            let (changed, step) = now.change_time();
            UNIX_EPOCH.checked_add(changed + step)
        };
        self.shrunk_files(before).filter_map(truncation).collect()
    }

    fn shrunk_files<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = (&'a [u8], Option<FileStamp>)> {
        before.files.iter().filter_map(|entry| {
            let FileKind::File(extents) = &entry.kind else { return None };
            let now = self.scanned.get(&entry.path).map(|now| now.stamp);
            let len_before: u64 = extents.iter().map(|extent| extent.len).sum();
            (now.map_or(0, |now| now.len) < len_before).then_some((&*entry.path, now))
        })
    }
}

struct FolderWalk<'a> {
    before: &'a Snapshot,
    len_max: u64,
    /// If `None`, the walk fails at the first changed file.
    sink: Option<ChunkSink<'a>>,
    files: Vec<FileEntry>,
    len: u64,
    scanned: HashMap<Vec<u8>, ScannedFile>,
    /// The first path seen for each hard-linked inode.
    linked: HashMap<u64, Vec<u8>>,
}

impl<'a> FolderWalk<'a> {
    fn new(before: &'a Snapshot, len_max: u64, sink: Option<ChunkSink<'a>>) -> Self {
        Self {
            before,
            len_max,
            sink,
            files: Vec::new(),
            len: 0,
            scanned: HashMap::new(),
            linked: HashMap::new(),
        }
    }

    fn visit_dir(&mut self, parent: &File, name: &CStr, path: &[u8], depth: usize) -> Result<()> {
        let dir = ReadableFile::open(parent, name, OFlag::O_DIRECTORY, Mode::S_IRUSR | Mode::S_IXUSR)?;
        let listed = Dir::from_fd(dir.file.try_clone()?.into())?.into_iter();
        let mut names = listed.map(|entry| Ok(entry?.file_name().to_owned())).collect::<Result<Vec<_>>>()?;
        names.retain(|name| !matches!(name.to_bytes(), b"." | b".."));
        names.sort_unstable();
        for name in names {
            let path =
                if path.is_empty() { name.to_bytes().to_vec() } else { [path, name.to_bytes()].join(&b'/') };
            if depth > DEPTH_MAX || path.len() > PATH_LEN_MAX {
                return Err(io::Error::other(format!(
                    "the path {:.60}... is too long or too deep",
                    String::from_utf8_lossy(&path)
                ))
                .into());
            }
            match self.visit_entry(&dir.file, &name, path, depth) {
                Err(StateError::Io(error))
                    if error.kind() == io::ErrorKind::NotFound && self.sink.is_some() => {} // deleted during the scan; `matches` detects that
                visited => visited?,
            }
        }
        Ok(())
    }

    fn visit_entry(&mut self, dir: &File, name: &CStr, path: Vec<u8>, depth: usize) -> Result<()> {
        let stat = fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        self.add_len(ENTRY_OVERHEAD)?;
        #[allow(clippy::useless_conversion, reason = "mode_t has 16 bits on macOS")]
        let mode = u32::from(stat.st_mode & 0o7777);
        let entry = |kind| FileEntry {
            path: path.clone(),
            mode,
            modified: FileStamp::from_stat(&stat).modified,
            kind,
        };
        let kind = match stat.st_mode & libc::S_IFMT {
            libc::S_IFDIR => {
                self.files.push(entry(FileKind::Directory));
                return self.visit_dir(dir, name, &path, depth + 1);
            }
            libc::S_IFLNK => FileKind::Symlink(readlinkat(dir, name)?.into_vec()),
            libc::S_IFREG => match self.linked.get(&stat.st_ino) {
                Some(first) => FileKind::HardLink(first.clone()),
                None => FileKind::File(self.visit_file(dir, name, &path, &stat)?),
            },
            _ => return Ok(()), // sockets and pipes are useless without their process
        };
        self.files.push(entry(kind));
        Ok(())
    }

    fn visit_file(&mut self, dir: &File, name: &CStr, path: &[u8], stat: &FileStat) -> Result<Arc<[Extent]>> {
        let stamp = FileStamp::from_stat(stat);
        self.add_len(stamp.len.min(stat.st_blocks.unsigned_abs() * 512))?;
        let known = match (self.before.scanned.get(path).filter(|known| known.stamp == stamp), self.sink) {
            (Some(known), sink) if !known.is_racy || sink.is_none() => known.clone(),
            (_, Some(sink)) => {
                let mut opened = ReadableFile::open(dir, name, OFlag::O_NONBLOCK, Mode::S_IRUSR)?;
                opened.restore_mode();
                let is_racy = stamp.is_recent();
                let stamp = FileStamp::from_stat(&fstat(&opened.file)?); // chmod may have changed the ctime
                ScannedFile { stamp, is_racy, extents: read(&opened.file, stamp.len, sink)?.into() }
            }
            (_, None) => return Err(io::Error::other("a file has changed").into()),
        };
        if stat.st_nlink > 1 {
            self.linked.insert(stamp.inode, path.to_vec());
        }
        let extents = known.extents.clone();
        self.scanned.insert(path.to_vec(), known);
        Ok(extents)
    }

    fn add_len(&mut self, len: u64) -> Result<()> {
        self.len += len;
        if self.len > self.len_max { Err(StateError::TooLarge(self.len_max)) } else { Ok(()) }
    }
}

/// An open file that is temporarily made readable by its owner. Its mode is restored on drop.
struct ReadableFile {
    file: File,
    former_mode: Option<Mode>,
}

impl ReadableFile {
    fn open(dir: &File, name: &CStr, flags: OFlag, needed: Mode) -> Result<Self> {
        let mode = Mode::from_bits_truncate(fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_mode);
        let former_mode = Some(mode).filter(|mode| !mode.contains(needed));
        if former_mode.is_some() {
            fchmodat(dir, name, mode | needed, FchmodatFlags::NoFollowSymlink)?;
        }
        let file = openat(dir, name, flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?.into();
        Ok(Self { file, former_mode })
    }

    fn restore_mode(&mut self) {
        if let Some(mode) = self.former_mode.take() {
            let _ = fchmod(&self.file, mode);
        }
    }
}

impl Drop for ReadableFile {
    fn drop(&mut self) {
        self.restore_mode();
    }
}

fn read(file: &File, len: u64, sink: ChunkSink<'_>) -> Result<Vec<Extent>> {
    let mut extents = Vec::<Extent>::new();
    let mut push = |len, chunk: Option<ChunkHash>| match extents.last_mut() {
        Some(last) if last.chunk.or(chunk).is_none() => last.len += len,
        _ => extents.push(Extent { len, chunk }),
    };
    let mut buffer = vec![0; len.min(READ_LEN) as usize];
    let mut at = 0;
    while at < len {
        let data_at = match lseek(file, at.cast_signed(), Whence::SeekData) {
            Ok(next) => next.unsigned_abs().min(len),
            Err(Errno::ENXIO) => len,
            Err(_) => at,
        };
        if data_at > at {
            push(data_at - at, None);
            at = data_at;
            continue;
        }
        let read = file.read_at(&mut buffer[..(len - at).min(READ_LEN) as usize], at)?;
        if read == 0 {
            break; // truncated concurrently
        }
        let end = at + read as u64;
        for chunk in chunks::split(&buffer[..read]) {
            let is_zero = chunk[0] == 0 && chunk[1..] == chunk[..chunk.len() - 1];
            push(chunk.len() as u64, if is_zero { None } else { Some(sink(chunk)?) });
            at += chunk.len() as u64;
            if end < len && end - at < chunks::LEN_MAX as u64 {
                break; // don't let the end of the buffer become a chunk boundary
            }
        }
    }
    Ok(extents)
}
