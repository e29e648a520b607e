//! Writes the files of a version into an empty directory.

use crate::disk::manifest::{FileEntry, FileKind};
use crate::error::Result;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use proto::wire::ChunkHash;
use ringway_config::ExcludedFiles;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;

pub(crate) type ChunkSource<'a> = &'a mut dyn FnMut(&ChunkHash) -> Result<Vec<u8>>;

/// Removes the excluded entries that an import or an earlier setting has saved.
pub(crate) fn without_excluded(files: &[Arc<FileEntry>], excluded: &ExcludedFiles) -> Arc<[Arc<FileEntry>]> {
    // For each removed path, what the next hard link to it becomes: first the file itself, and then a link to that.
    let mut removed: HashMap<&[u8], FileKind> = HashMap::new();
    let mut kept = Vec::with_capacity(files.len());
    for entry in files {
        let parent = &entry.path[..entry.path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
        if removed.contains_key(parent) || excluded.matches(&entry.path) {
            removed.insert(&entry.path, entry.kind.clone());
        } else if let FileKind::HardLink(first) = &entry.kind
            && let Some(next) = removed.get_mut(&first[..])
        {
            let kind = std::mem::replace(next, FileKind::HardLink(entry.path.clone()));
            kept.push(Arc::new(FileEntry { kind, path: entry.path.clone(), ..**entry }));
        } else {
            kept.push(entry.clone());
        }
    }
    kept.into()
}

pub(crate) fn restore(files: &[Arc<FileEntry>], dir: &Path, source: ChunkSource<'_>) -> Result<()> {
    let full_path = |path: &[u8]| dir.join(OsStr::from_bytes(path));
    for entry in files {
        let path = full_path(&entry.path);
        match &entry.kind {
            FileKind::Directory => fs::create_dir(path)?,
            FileKind::HardLink(first) => fs::hard_link(full_path(first), path)?,
            FileKind::Symlink(_) => {} // created later, so that nothing is written through a symlink
            FileKind::File(extents) => {
                let file = File::create_new(path)?;
                let mut offset = 0;
                for extent in extents.iter() {
                    if let Some(chunk) = &extent.chunk {
                        file.write_all_at(&source(chunk)?, offset)?;
                    }
                    offset += extent.len;
                }
                file.set_len(offset)?;
            }
        }
    }

    // Go in reverse, so that a directory's mode and time are set after its entries.
    for entry in files.iter().rev() {
        let path = full_path(&entry.path);
        if let FileKind::Symlink(target) = &entry.kind {
            symlink(OsStr::from_bytes(target), &path)?;
        } else {
            fs::set_permissions(&path, Permissions::from_mode(entry.mode))?;
        }
        let time = TimeSpec::new(entry.modified.seconds, entry.modified.nanos);
        utimensat(AT_FDCWD, &path, &time, &time, UtimensatFlags::NoFollowSymlink)?;
    }
    Ok(())
}
