//! Content-addressed chunks of a version: the root lists the manifest's chunks, and the manifest lists the files'
//! chunks.

use super::pack::Pack;
use super::presence::ChunkList;
use crate::disk::manifest::Manifest;
use crate::error::{Result, StateError};
use fastcdc::v2020::FastCDC;
use proto::wire::ChunkHash;
use std::sync::LazyLock;

/// Chunk size bounds. They are not part of the format: changing them only costs one full copy.
const LEN_MIN: usize = 4 * 1024;
const LEN_AVERAGE: usize = 16 * 1024;
pub(crate) const LEN_MAX: usize = 64 * 1024;

/// Splits at content-defined boundaries, so that an insertion changes only nearby chunks.
pub(crate) fn split(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    FastCDC::new(bytes, LEN_MIN, LEN_AVERAGE, LEN_MAX).map(|chunk| &bytes[chunk.offset..][..chunk.length])
}

pub(crate) fn parse_hashes(list: &[u8]) -> &[ChunkHash] {
    list.as_chunks().0
}

/// A manifest that is decoded on first use. Backups need only its chunks.
type LazyManifest = LazyLock<Manifest, Box<dyn FnOnce() -> Manifest + Send>>;

/// A version whose chunks are all in a pack.
#[derive(Debug)]
pub(crate) struct CompleteVersion {
    pub(crate) root: ChunkHash,
    pub(crate) manifest: LazyManifest,
    pub(crate) chunks: ChunkList,
}

#[derive(Debug)]
pub(crate) enum VersionLookup {
    Complete(CompleteVersion),
    /// The chunks to fetch next, which may reference further ones.
    Missing(Vec<ChunkHash>),
}

impl CompleteVersion {
    fn new(root: ChunkHash, list: &[u8], file_chunks: Vec<ChunkHash>, manifest: LazyManifest) -> Self {
        let chunks =
            [root].into_iter().chain(parse_hashes(list).iter().copied()).chain(file_chunks).collect();
        Self { root, manifest, chunks }
    }

    /// Decodes the manifest now, which takes long for a large folder.
    pub(crate) fn decoded(self) -> Self {
        LazyLock::force(&self.manifest);
        self
    }
}

pub(crate) fn write_manifest(pack: &mut Pack, manifest: Manifest) -> Result<CompleteVersion> {
    let list = split(&manifest.encode()).map(|chunk| pack.add(chunk)).collect::<Result<Vec<_>>>()?.concat();
    let mut file_chunks = Vec::with_capacity(manifest.files.len());
    file_chunks.extend(manifest.chunks());
    Ok(CompleteVersion::new(pack.add(&list)?, &list, file_chunks, LazyLock::new(Box::new(|| manifest))))
}

pub(crate) fn load_version(pack: &mut Pack, root: ChunkHash) -> Result<VersionLookup> {
    let mut missing = Vec::new();
    let mut read = |hash: &ChunkHash| match pack.read(hash) {
        Err(StateError::Damaged) => {
            missing.push(*hash);
            Ok(Vec::new())
        }
        read => read,
    };
    let list = read(&root)?;
    let parts = parse_hashes(&list).iter().map(read).collect::<Result<Vec<_>>>()?;
    if !missing.is_empty() {
        return Ok(VersionLookup::Missing(missing));
    }
    let bytes = parts.concat();
    let file_chunks = Manifest::decode_chunks(&bytes).ok_or(StateError::Damaged)?;
    let decode = move || Manifest::decode(&bytes).expect("`decode_chunks` has accepted it");
    let complete = CompleteVersion::new(root, &list, file_chunks, LazyLock::new(Box::new(decode)));
    let missing = pack.missing(&complete.chunks)?;
    Ok(if missing.is_empty() { VersionLookup::Complete(complete) } else { VersionLookup::Missing(missing) })
}
