//! Converts states to and from tar archives, for operators.

mod unpack;

pub(crate) use unpack::unpack;

use super::restore::ChunkSource;
use crate::disk::manifest::{Extent, FileEntry, FileKind};
use crate::error::Result;
use proto::wire::StateLabel;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use tar::{EntryType, Header};

const METADATA_FILE: &str = ".ringway-state.json";
const WRITE_LEN: usize = 64 * 1024;

/// The label and text that an export includes besides the files.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ExportMetadata {
    pub label: Option<StateLabel>,
    pub text: Option<Arc<str>>,
    /// The Unix time at which the version was saved. Zero in an archive from before 0.4.0.
    #[serde(default)]
    pub saved_ms: u64,
}

pub(crate) fn write(
    files: &[Arc<FileEntry>],
    metadata: &ExportMetadata,
    writer: impl Write,
    source: ChunkSource<'_>,
) -> Result<()> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(WRITE_LEN, writer));
    let header = |kind, mode, modified: i64, len| {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(modified.try_into().unwrap_or(0));
        header.set_size(len);
        header
    };

    for entry in files {
        let path = OsStr::from_bytes(&entry.path);
        let header = |kind, len| header(kind, entry.mode, entry.modified.seconds, len);
        match &entry.kind {
            FileKind::Directory => {
                archive.append_data(&mut header(EntryType::Directory, 0), path, io::empty())
            }
            FileKind::Symlink(target) => {
                archive.append_link(&mut header(EntryType::Symlink, 0), path, OsStr::from_bytes(target))
            }
            FileKind::HardLink(target) => {
                archive.append_link(&mut header(EntryType::Link, 0), path, OsStr::from_bytes(target))
            }
            FileKind::File(extents) => {
                let mut header = header(EntryType::Regular, extents.iter().map(|extent| extent.len).sum());
                let reader = FileReader { extents, current: Box::new(io::empty()), source };
                archive.append_data(&mut header, path, reader)
            }
        }?;
    }

    let json = serde_json::to_vec(metadata).map_err(io::Error::from)?;
    let mut header = header(EntryType::Regular, 0o600, 1, json.len() as u64);
    archive.append_data(&mut header, METADATA_FILE, &json[..])?;
    Ok(archive.into_inner()?.flush()?)
}

struct FileReader<'a> {
    extents: &'a [Extent],
    current: Box<dyn Read>,
    source: ChunkSource<'a>,
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.current.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let Some(next) = self.extents.split_off_first() else { return Ok(0) };
            self.current = match &next.chunk {
                Some(chunk) => Box::new(io::Cursor::new((self.source)(chunk).map_err(io::Error::other)?)),
                None => Box::new(io::repeat(0).take(next.len)),
            };
        }
    }
}
