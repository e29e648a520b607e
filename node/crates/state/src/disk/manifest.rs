//! The content of one version of a state. Part of disk format 1 (docs/state.md).
//!
//! The encoding is bincode's standard one for these types: the number of entries, the entries, and a trailer with the other
//! fields. It is written piece by piece, so that versions can share [pages](super::pages).

use bincode::config::standard;
use bincode::{BorrowDecode, Encode};
use proto::wire::ChunkHash;
use ringway_runtime::Digest;
use std::sync::Arc;

#[derive(Clone, Debug, Default, Eq)]
pub struct Manifest {
    /// Each directory precedes its entries. Versions share their unchanged entries.
    pub files: Arc<[Arc<FileEntry>]>,
    /// The state text that the server exported, through its tool or the capability.
    pub text: Option<Arc<str>>,
    /// The session's record, as a `RecordFetched` frame. `None` after the session has ended.
    pub record: Option<Arc<[u8]>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileEntry {
    /// The path relative to the state folder.
    pub path: Vec<u8>,
    pub mode: u32,
    pub modified: FileTime,
    pub kind: FileKind,
}

/// A file's timestamp, relative to the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileTime {
    pub seconds: i64,
    pub nanos: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileKind {
    Directory,
    File(Arc<[Extent]>),
    Symlink(Vec<u8>),
    /// A hard link to the path of an earlier entry.
    HardLink(Vec<u8>),
}

/// A contiguous range of a file.
#[derive(Clone, Copy, Debug, Eq)]
pub struct Extent {
    pub len: u64,
    /// The chunk with the data; `None` if the range is all zeros.
    pub chunk: Option<ChunkHash>,
    /// Lets the next scan recognize the chunk cheaply. It is not stored, and no part of the content.
    pub digest: Option<Digest>,
}

impl Extent {
    pub fn new(len: u64, chunk: Option<ChunkHash>) -> Self {
        Self { len, chunk, digest: None }
    }
}

impl PartialEq for Extent {
    fn eq(&self, other: &Self) -> bool {
        (self.len, self.chunk) == (other.len, other.chunk)
    }
}

/// The tags of [`FileKind`].
const DIRECTORY: u32 = 0;
const FILE: u32 = 1;
const SYMLINK: u32 = 2;
const HARD_LINK: u32 = 3;

impl FileEntry {
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        write(bytes, (&self.path, self.mode, self.modified.seconds, self.modified.nanos));
        match &self.kind {
            FileKind::Directory => write(bytes, DIRECTORY),
            FileKind::File(extents) => {
                write(bytes, (FILE, extents.len()));
                for Extent { len, chunk, .. } in extents.iter() {
                    write(bytes, (len, chunk));
                }
            }
            FileKind::Symlink(target) => write(bytes, (SYMLINK, target)),
            FileKind::HardLink(target) => write(bytes, (HARD_LINK, target)),
        }
    }

    /// Decodes the next entry. Returns `None` if it is malformed or a path escapes the folder.
    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let read_path =
            |bytes: &mut &[u8]| read::<&[u8]>(bytes).filter(|path| is_inside_folder(path)).map(Vec::from);
        let path = read_path(bytes)?;
        let (mode, seconds, nanos, tag) = read(bytes)?;
        let kind = match tag {
            DIRECTORY => FileKind::Directory,
            FILE => {
                let mut extents = Vec::new();
                for _ in 0..read::<u64>(bytes)? {
                    extents.push(Extent::new(read(bytes)?, read(bytes)?));
                }
                FileKind::File(extents.into())
            }
            SYMLINK => FileKind::Symlink(read::<&[u8]>(bytes)?.into()),
            HARD_LINK => FileKind::HardLink(read_path(bytes)?),
            _ => return None,
        };
        Some(Self { path, mode, modified: FileTime { seconds, nanos }, kind })
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = ChunkHash> {
        let extents = match &self.kind {
            FileKind::File(extents) => &extents[..],
            FileKind::Directory | FileKind::Symlink(_) | FileKind::HardLink(_) => &[],
        };
        extents.iter().filter_map(|extent| extent.chunk)
    }
}

fn read<'a, T: BorrowDecode<'a, ()>>(bytes: &mut &'a [u8]) -> Option<T> {
    let (value, len) = bincode::borrow_decode_from_slice(bytes, standard()).ok()?;
    *bytes = &bytes[len..];
    Some(value)
}

fn write(bytes: &mut Vec<u8>, value: impl Encode) {
    bincode::encode_into_std_write(value, bytes, standard()).expect("writing to memory can't fail");
}

fn is_inside_folder(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').all(|name| !matches!(name, b"" | b"." | b".."))
}

impl PartialEq for Manifest {
    fn eq(&self, other: &Self) -> bool {
        let Self { files, text, record } = self;
        // `Arc` compares the elements of a slice even if it is shared.
        (Arc::ptr_eq(files, &other.files) || *files == other.files)
            && (text, record) == (&other.text, &other.record)
    }
}

impl Manifest {
    pub(super) fn encode_count(&self, bytes: &mut Vec<u8>) {
        write(bytes, self.files.len());
    }

    pub(super) fn decode_count(bytes: &mut &[u8]) -> Option<usize> {
        read(bytes)
    }

    pub(super) fn encode_trailer(&self, bytes: &mut Vec<u8>) {
        write(bytes, (self.text.as_deref(), self.record.as_deref()));
    }

    /// Decodes all of `bytes` as a manifest without files.
    pub(super) fn decode_trailer(mut bytes: &[u8]) -> Option<Self> {
        let (text, record): (Option<&str>, Option<&[u8]>) = read(&mut bytes)?;
        let (text, record) = (text.map(Arc::from), record.map(Arc::from));
        bytes.is_empty().then(|| Self { files: Arc::default(), text, record })
    }
}
