//! Content-addressed chunks of a version: the root lists the manifest's chunks, and the manifest lists the files'
//! chunks.

use super::pack::Pack;
use super::pages::{self, Page};
use super::presence::ChunkList;
use crate::disk::manifest::Manifest;
use crate::error::{Result, StateError};
use fastcdc::v2020::FastCDC;
use proto::wire::ChunkHash;
use std::sync::{Arc, LazyLock};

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

/// A manifest that is assembled on first use. Standbys need only its chunks.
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
    /// Like [`load_version`], but a missing chunk counts as damage.
    pub(crate) fn load(pack: &mut Pack, root: ChunkHash) -> Result<Self> {
        match load_version(pack, root)? {
            VersionLookup::Complete(version) => Ok(version),
            VersionLookup::Missing(_) => Err(StateError::Damaged),
        }
    }

    fn new(root: ChunkHash, pages: &[Arc<Page>], manifest: LazyManifest) -> Self {
        let mut lists = vec![std::slice::from_ref(&root)];
        lists.extend(pages.iter().map(|page| &page.parts[..]));
        lists.extend(pages.iter().map(|page| &page.data[..]));
        Self { root, manifest, chunks: lists.concat().into() }
    }
}

pub(crate) fn write_manifest(pack: &mut Pack, manifest: Manifest) -> Result<CompleteVersion> {
    let former = std::mem::take(pack.pages()?);
    let pages =
        pages::encode(&manifest, &former, |bytes| split(bytes).map(|chunk| pack.add(chunk)).collect())?;
    let parts: Vec<_> = pages.iter().flat_map(|page| &page.parts).copied().collect();
    let complete =
        CompleteVersion::new(pack.add(parts.as_flattened())?, &pages, LazyLock::new(Box::new(|| manifest)));
    *pack.pages()? = pages;
    Ok(complete)
}

pub(crate) fn load_version(pack: &mut Pack, root: ChunkHash) -> Result<VersionLookup> {
    let former = pack.pages()?.clone();
    let mut missing = Vec::new();
    let mut read = |hash: &ChunkHash| match pack.read(hash) {
        Err(StateError::Damaged) => {
            missing.push(*hash);
            Ok(Vec::new())
        }
        read => read,
    };

    let list = read(&root)?;
    let segments = pages::read_segments(parse_hashes(&list), &former, read)?;
    if !missing.is_empty() {
        return Ok(VersionLookup::Missing(missing));
    }

    let Some((pages, trailer)) = pages::decode(&segments) else {
        // A cached page may have matched bytes in the middle of an entry, so retry without the cached pages.
        pack.pages()?.clear();
        return if former.is_empty() { Err(StateError::Damaged) } else { load_version(pack, root) };
    };

    pack.pages()?.clone_from(&pages);
    let assemble =
        move || Manifest { files: pages.iter().flat_map(|page| &page.entries).cloned().collect(), ..trailer };
    let complete = CompleteVersion::new(root, pack.pages()?, LazyLock::new(Box::new(assemble)));
    let missing = pack.missing_chunks(&complete.chunks)?;
    Ok(if missing.is_empty() { VersionLookup::Complete(complete) } else { VersionLookup::Missing(missing) })
}
