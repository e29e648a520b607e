//! The content of one version of a state. Part of disk format 1 (docs/state.md).
//!
//! The encoding is bincode's standard one for these types. It bypasses serde, which handles paths and hashes byte by byte.

use bincode::config::standard;
use bincode::{BorrowDecode, Encode};
use proto::wire::ChunkHash;
use std::sync::Arc;

#[derive(Clone, Debug, Default, Eq)]
pub struct Manifest {
    /// Each directory precedes its entries.
    pub files: Arc<[FileEntry]>,
    /// The state text that the server exported, through its tool or the capability.
    pub text: Option<Arc<str>>,
    /// The session's record, as a `Recalled` frame. `None` after the session has ended.
    pub record: Option<Arc<[u8]>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileEntry {
    /// The path relative to the state folder.
    pub path: Vec<u8>,
    pub mode: u32,
    /// Unix time in seconds and nanoseconds.
    pub modified: (i64, i64),
    pub kind: FileKind,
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub len: u64,
    /// The chunk with the data; `None` if the range is all zeros.
    pub chunk: Option<ChunkHash>,
}

/// The tags of [`FileKind`].
const DIRECTORY: u32 = 0;
const FILE: u32 = 1;
const SYMLINK: u32 = 2;
const HARD_LINK: u32 = 3;

/// A [`FileEntry`], borrowed from its encoding.
struct EntryView<'a> {
    path: &'a [u8],
    mode: u32,
    modified: (i64, i64),
    tag: u32,
    target: &'a [u8],
    extents: &'a [Extent],
}

impl From<EntryView<'_>> for FileEntry {
    fn from(view: EntryView<'_>) -> Self {
        let kind = match view.tag {
            FILE => FileKind::File(view.extents.into()),
            SYMLINK => FileKind::Symlink(view.target.into()),
            HARD_LINK => FileKind::HardLink(view.target.into()),
            _ => FileKind::Directory,
        };
        Self { path: view.path.into(), mode: view.mode, modified: view.modified, kind }
    }
}

/// Passes each entry of an encoded manifest to `visit`, and returns the manifest without its files.
fn parse(mut bytes: &[u8], mut visit: impl FnMut(EntryView<'_>)) -> Option<Manifest> {
    let bytes = &mut bytes;
    let mut extents = Vec::new();
    for _ in 0..read::<u64>(bytes)? {
        let (path, mode, modified, tag) = read(bytes)?;
        let mut target: &[u8] = &[];
        extents.clear();
        match tag {
            DIRECTORY => {}
            FILE => {
                for _ in 0..read::<u64>(bytes)? {
                    extents.push(Extent { len: read(bytes)?, chunk: read(bytes)? });
                }
            }
            SYMLINK | HARD_LINK => target = read(bytes)?,
            _ => return None,
        }
        if !is_inside(path) || (tag == HARD_LINK && !is_inside(target)) {
            return None;
        }
        visit(EntryView { path, mode, modified, tag, target, extents: &extents });
    }
    let (text, record): (Option<&str>, Option<&[u8]>) = read(bytes)?;
    bytes.is_empty().then(|| Manifest {
        files: Arc::default(),
        text: text.map(Arc::from),
        record: record.map(Arc::from),
    })
}

#[inline]
fn read<'a, T: BorrowDecode<'a, ()>>(bytes: &mut &'a [u8]) -> Option<T> {
    let (value, len) = bincode::borrow_decode_from_slice(bytes, standard()).ok()?;
    *bytes = &bytes[len..];
    Some(value)
}

#[inline]
fn write(bytes: &mut Vec<u8>, value: impl Encode) {
    bincode::encode_into_std_write(value, bytes, standard()).expect("writing to memory can't fail");
}

fn is_inside(path: &[u8]) -> bool {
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
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.files.len() * size_of::<FileEntry>());
        write(&mut bytes, self.files.len());
        for FileEntry { path, mode, modified, kind } in self.files.iter() {
            write(&mut bytes, (path, mode, modified));
            match kind {
                FileKind::Directory => write(&mut bytes, DIRECTORY),
                FileKind::File(extents) => {
                    write(&mut bytes, (FILE, extents.len()));
                    for Extent { len, chunk } in extents.iter() {
                        write(&mut bytes, (len, chunk));
                    }
                }
                FileKind::Symlink(target) => write(&mut bytes, (SYMLINK, target)),
                FileKind::HardLink(target) => write(&mut bytes, (HARD_LINK, target)),
            }
        }
        write(&mut bytes, (self.text.as_deref(), self.record.as_deref()));
        bytes
    }

    /// Decodes a manifest. Returns `None` if it is malformed or a path escapes the folder.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut files = Vec::new();
        let rest = parse(bytes, |entry| files.push(FileEntry::from(entry)))?;
        Some(Self { files: files.into(), ..rest })
    }

    /// Returns the [chunks](Self::chunks) of an encoded manifest without building it. Accepts the same input as
    /// [`Self::decode`].
    pub(crate) fn decode_chunks(bytes: &[u8]) -> Option<Vec<ChunkHash>> {
        let mut chunks = Vec::new();
        parse(bytes, |entry| chunks.extend(entry.extents.iter().filter_map(|extent| extent.chunk)))?;
        Some(chunks)
    }

    /// The chunks of all files.
    pub fn chunks(&self) -> impl Iterator<Item = ChunkHash> {
        let extents = self.files.iter().flat_map(|entry| match &entry.kind {
            FileKind::File(extents) => &extents[..],
            FileKind::Directory | FileKind::Symlink(_) | FileKind::HardLink(_) => &[],
        });
        extents.filter_map(|extent| extent.chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(path: &str, kind: FileKind) -> FileEntry {
        FileEntry { path: path.into(), mode: 7, modified: (1, 2), kind }
    }

    #[test]
    fn format_1_is_unchanged() {
        let extents = [Extent { len: 5, chunk: None }, Extent { len: 6, chunk: Some([9; 32]) }];
        let files = [
            entry("d", FileKind::Directory),
            entry("f", FileKind::File(extents.into())),
            entry("s", FileKind::Symlink(b"/".into())),
            entry("h", FileKind::HardLink(b"f".into())),
        ];
        let manifest = Manifest { files: files.into(), text: Some("t".into()), record: Some([8].into()) };
        let stored = [
            &b"\x04\x01d\x07\x02\x04\x00\x01f\x07\x02\x04\x01\x02\x05\x00\x06\x01"[..],
            &[9; 32],
            b"\x01s\x07\x02\x04\x02\x01/\x01h\x07\x02\x04\x03\x01f\x01\x01t\x01\x01\x08",
        ];
        assert_eq!(manifest.encode(), stored.concat());
        assert_eq!(Manifest::decode(&stored.concat()), Some(manifest));

        for (at, byte) in (0..stored.concat().len()).flat_map(|at| (0..=250).map(move |byte| (at, byte))) {
            let mut bytes = stored.concat();
            bytes[at] = byte;
            let chunks = Manifest::decode(&bytes).map(|manifest| manifest.chunks().collect());
            assert_eq!(Manifest::decode_chunks(&bytes), chunks, "{byte} at {at}");
        }
    }

    #[test]
    fn rejects_paths_that_escape_folder() {
        for path in ["/a", "../a", "a/../../b", ""] {
            for entry in [entry(path, FileKind::Directory), entry("a", FileKind::HardLink(path.into()))] {
                let manifest = Manifest { files: [entry].into(), ..Manifest::default() };
                assert_eq!(Manifest::decode(&manifest.encode()), None, "{path}");
                assert_eq!(Manifest::decode_chunks(&manifest.encode()), None, "{path}");
            }
        }
    }
}
