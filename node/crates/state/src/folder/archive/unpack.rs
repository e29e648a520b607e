//! Unpacks a tar archive while it arrives, within a size limit.

use super::{ExportMetadata, METADATA_FILE};
use crate::disk::device::DiskSpace;
use crate::error::{Result, StateError, is_disk_full};
use crate::folder::walk::ENTRY_OVERHEAD;
use std::cell::Cell;
use std::error::Error;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tar::{Entry, EntryType};

const BLOCK_LEN: u64 = 512;
/// Limit on the headers of one entry, which the tar crate holds in memory: long names, pax records and sparse maps.
const HEADERS_LEN_MAX: u64 = 16 * 1024 * 1024;
/// Limit on a state's exported text. It equals the limit on the server's message that carries the text.
const TEXT_LEN_MAX: u64 = 64 * 1024 * 1024;
/// JSON needs up to six bytes for each byte of text.
const ESCAPE_FACTOR: u64 = 6;
/// Room for the label in the metadata file.
const LABEL_LEN_MAX: u64 = 64 * 1024;
/// The unit in which file systems leave holes.
const PAGE_LEN: usize = 4_096;
const COPY_LEN: u64 = 64 * PAGE_LEN as u64;
/// The disk space that an import leaves free for other states. On a small disk, a twentieth of the disk is left
/// instead.
const DISK_RESERVE_MAX: u64 = 64 * 1024 * 1024;
/// Free space is checked after this many pages or entries.
const DISK_CHECK_INTERVAL: u64 = 32;

/// Unpacks an archive into an empty directory, and returns its metadata.
///
/// Sizes count as in a [scan](crate::folder::scan): zeros become holes and are free. Fails with [`StateError::TooLarge`] before
/// more than `len_max` bytes are on disk, and with [`io::ErrorKind::StorageFull`] before the disk is full.
pub(crate) fn unpack(archive: impl Read, dir: &Path, len_max: u64) -> Result<ExportMetadata> {
    let allowance = Cell::new(HEADERS_LEN_MAX);
    let mut archive =
        tar::Archive::new(LimitedReader { inner: BufReader::new(archive), allowance: &allowance });
    let mut destination = Destination { dir, len: 0, len_max, writes: 0 };
    let mut metadata = ExportMetadata::default();
    let mut directories = Vec::new();

    for entry in archive.entries()? {
        let mut entry = entry.map_err(|_| incomplete_archive())?;
        allowance.set(u64::MAX);
        let path = checked_path(&mut entry)?;
        let kind = entry.header().entry_type();
        // Archives from before POSIX mark a directory only with a trailing slash.
        if kind.is_dir() || (kind.is_file() && entry.path_bytes().ends_with(b"/")) {
            if !path.as_os_str().is_empty() {
                destination.add_len(ENTRY_OVERHEAD)?;
                directories.push(entry);
            }
        } else if kind.is_file() && path == Path::new(METADATA_FILE) {
            metadata = destination.read_metadata(entry)?;
        } else if kind.is_file() {
            destination.write_file(entry, &path)?;
        } else if kind != EntryType::XGlobalHeader {
            let len = entry.header().entry_size().map_err(|_| incomplete_archive())?;
            destination.add_len(ENTRY_OVERHEAD.saturating_add(len))?;
            destination.unpack_other(entry)?;
        }
        allowance.set(HEADERS_LEN_MAX);
    }

    // Create the directories last, deepest first, because a directory may be read-only.
    directories.sort_by(|one, other| other.path_bytes().cmp(&one.path_bytes()));
    for directory in directories {
        destination.unpack_other(directory)?;
    }
    check_end(archive.into_inner().inner)?;
    Ok(metadata)
}

/// The directory being filled, and the size of its content so far.
struct Destination<'a> {
    dir: &'a Path,
    len: u64,
    len_max: u64,
    writes: u64,
}

impl Destination<'_> {
    fn add_len(&mut self, len: u64) -> Result<()> {
        self.len = self.len.saturating_add(len);
        if self.len > self.len_max {
            return Err(StateError::TooLarge(self.len_max));
        }

        self.writes += 1;
        let is_check_due = self.writes.is_multiple_of(DISK_CHECK_INTERVAL) || len > COPY_LEN;
        if is_check_due && self.lacks_disk_space() {
            let text = "state_dir has too little free space";
            return Err(io::Error::new(io::ErrorKind::StorageFull, text).into());
        }
        Ok(())
    }

    /// Returns whether saving the content so far, which writes it once more, would use up the disk's reserve.
    fn lacks_disk_space(&self) -> bool {
        DiskSpace::of(self.dir)
            .is_some_and(|disk| disk.free < self.len.saturating_add((disk.total / 20).min(DISK_RESERVE_MAX)))
    }

    fn read_metadata(&mut self, entry: Entry<'_, impl Read>) -> Result<ExportMetadata> {
        let text_len_max = self.len_max.min(TEXT_LEN_MAX);
        if entry.size() > ESCAPE_FACTOR * text_len_max + LABEL_LEN_MAX {
            return Err(StateError::TooLarge(text_len_max));
        }
        let metadata: ExportMetadata = serde_json::from_reader(BufReader::new(entry))
            .map_err(|error| invalid(format!("the archive's {METADATA_FILE} is invalid: {error}")))?;
        self.add_len(metadata.text.as_ref().map_or(0, |text| text.len() as u64))?;
        Ok(metadata)
    }

    /// Writes a regular file, with holes for its zeros. The tar crate would fill them.
    fn write_file(&mut self, mut entry: Entry<'_, impl Read>, path: &Path) -> Result<()> {
        self.add_len(ENTRY_OVERHEAD)?;
        let file = self.create_file(path)?;
        let mut data = Vec::new();
        let mut offset = 0;
        while offset < entry.size() {
            data.clear();
            if entry.by_ref().take(COPY_LEN).read_to_end(&mut data)? == 0 {
                return Err(incomplete_archive());
            }
            for page in data.chunks(PAGE_LEN) {
                if page != &[0; PAGE_LEN][..page.len()] {
                    self.add_len(page.len() as u64)?;
                    file.write_all_at(page, offset)?;
                }
                offset += page.len() as u64;
            }
        }
        file.set_len(offset)?;

        let header = entry.header();
        let mtime = header.mtime().ok().map(Duration::from_secs);
        if let Some(modified) = mtime.and_then(|mtime| UNIX_EPOCH.checked_add(mtime)) {
            file.set_modified(modified)?;
        }
        if let Ok(mode) = header.mode() {
            file.set_permissions(Permissions::from_mode(mode & 0o777))?;
        }
        Ok(())
    }

    /// Creates a file and its parents, replacing an earlier entry of that name. Nothing is written through a link.
    fn create_file(&self, path: &Path) -> Result<File> {
        let mut parent = self.dir.to_owned();
        for name in path.parent().into_iter().flatten() {
            parent.push(name);
            match parent.symlink_metadata() {
                Ok(metadata) if metadata.is_dir() => {}
                Ok(_) => return Err(invalid_entry(path, "is below an entry that is not a directory")),
                Err(_) => fs::create_dir(&parent)?,
            }
        }

        let full_path = self.dir.join(path);
        match full_path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => {
                return Err(invalid_entry(path, "is both a file and a directory"));
            }
            Ok(_) => fs::remove_file(&full_path)?,
            Err(_) => {}
        }
        Ok(File::create_new(full_path)?)
    }

    /// Unpacks a directory, a link or a sparse file.
    fn unpack_other(&self, mut entry: Entry<'_, impl Read>) -> Result<()> {
        let Err(error) = entry.unpack_in(self.dir) else { return Ok(()) };
        if is_disk_full(&error) {
            return Err(io::Error::from(error.kind()).into());
        }
        let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        Err(invalid_entry(&entry.path()?, &format!("can't be unpacked: {cause}")))
    }
}

/// Returns an entry's path inside the directory. Rejects entries that the tar crate would skip or misread.
fn checked_path(entry: &mut Entry<'_, impl Read>) -> Result<PathBuf> {
    let path = entry.path()?.into_owned();
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(invalid_entry(&path, "has \"..\" in its path"));
    }
    if entry.header().entry_type() != EntryType::XGlobalHeader {
        let mut extensions = entry.pax_extensions()?.into_iter().flatten().flatten();
        if extensions.any(|pax| pax.key_bytes().starts_with(b"GNU.sparse")) {
            return Err(invalid("sparse files in a pax archive are not supported; use tar --format=gnu"));
        }
    }
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Checks the rest of the archive after the first empty block. The tar crate stops at that block, which may be a
/// damaged header rather than the end.
fn check_end(rest: BufReader<impl Read>) -> Result<()> {
    let mut len = 0;
    for byte in rest.bytes() {
        if byte? != 0 {
            return Err(invalid("the archive is damaged: it has data after an empty block"));
        }
        len += 1;
    }
    if len < BLOCK_LEN { Err(incomplete_archive()) } else { Ok(()) }
}

/// A reader that fails once its allowance is used up.
struct LimitedReader<'a, R> {
    inner: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        let left = self.allowance.get().checked_sub(len as u64).ok_or(io::ErrorKind::InvalidData)?;
        self.allowance.set(left);
        Ok(len)
    }
}

fn incomplete_archive() -> StateError {
    invalid("the file is not a complete, uncompressed tar archive")
}

fn invalid_entry(path: &Path, problem: &str) -> StateError {
    invalid(format!("the archive's entry \"{}\" {problem}", path.display()))
}

fn invalid(reason: impl Into<String>) -> StateError {
    io::Error::new(io::ErrorKind::InvalidData, reason.into()).into()
}
