//! One state's file: two copies of a header, then chunks that are only appended.
//!
//! ```text
//! header, twice   "ringway state 1\n" | BLAKE3 of the JSON | JSON, padded with spaces to 4,096 bytes
//! chunk           length (4 bytes, little-endian) | BLAKE3 of the data | data
//! ```
//!
//! A commit syncs the chunks, overwrites and syncs the first header, then overwrites the second. After a crash one
//! header is intact, and everything that it refers to is on disk.

use super::chunks::{self, VersionLookup};
use super::device::{Access, Disk, DiskFile};
use super::history_file::Summary;
use super::pages::Page;
use super::presence::{ChunkList, PresenceCache};
use crate::decide::survey::StoredMetadata;
use crate::error::{Result, StateError};
use foldhash::{HashMap, HashSet};
use proto::wire::ChunkHash;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

const MAGIC: &[u8] = b"ringway state 1\n";
const HEADER_LEN: usize = 4_096;
pub(crate) const CHUNKS_START: u64 = 2 * HEADER_LEN as u64;
pub(crate) const PREFIX_LEN: usize = 4 + size_of::<ChunkHash>();
/// The file is rewritten when its unused chunks exceed both this and the used ones.
const GARBAGE_MIN: u64 = 1024 * 1024;
/// A new pack is kept in memory until its first commit, or until it exceeds this size.
const STAGED_LEN_MAX: u64 = 256 * 1024;

pub(crate) fn hash(bytes: &[u8]) -> ChunkHash {
    blake3::hash(bytes).into()
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Header {
    stored: StoredMetadata,
    /// The offset at which the committed chunks end.
    end: u64,
    /// Present only in a history file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<Arc<Summary>>,
}

impl Header {
    fn new(stored: StoredMetadata) -> Self {
        Self { stored, end: CHUNKS_START, history: None }
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        const JSON_LEN: usize = HEADER_LEN - MAGIC.len() - size_of::<ChunkHash>();
        let mut json = serde_json::to_vec(self)?;
        if json.len() > JSON_LEN {
            // A route with a very long path leaves no room for the optional fields.
            let mut short = self.clone();
            if let Some(head) = &mut short.stored.head {
                head.label.clear_names();
                head.timeline = None;
            }
            json = serde_json::to_vec(&short)?;
        }
        if json.len() > JSON_LEN {
            return Err(io::Error::other("the route's path is too long for a state file"));
        }
        json.resize(JSON_LEN, b' ');
        Ok([MAGIC, &hash(&json), &json].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (checksum, json) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        serde_json::from_slice(json).ok().filter(|_| hash(json) == *checksum)
    }
}

/// Where a pack's file is.
#[derive(Clone, Debug)]
pub(crate) struct PackPath {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
}

impl PackPath {
    fn open(&self, access: Access) -> io::Result<Box<dyn DiskFile>> {
        self.disk.open(&self.path, access)
    }

    /// Preserves a file that is about to be replaced as a `.kept` file, which Ringway never deletes.
    pub(crate) fn set_aside(&self, reason: &str) -> io::Result<()> {
        if let Some(kept) = self.disk.link_as_kept(&self.path)? {
            tracing::error!(file = %kept.display(), "a copy of a state was set aside: {reason}");
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Pack {
    /// `None` for a pack that is in memory, temporary or read-only.
    path: Option<PackPath>,
    header: Header,
    /// The file and its index, loaded on demand.
    open: Option<OpenPack>,
    /// Whether the chunks are in memory until the first commit creates the file.
    is_staged: bool,
}

/// The position of a chunk's data in the file. Ordered by offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ChunkLocation {
    offset: u64,
    len: u32,
}

impl ChunkLocation {
    fn len_with_prefix(&self) -> u64 {
        PREFIX_LEN as u64 + u64::from(self.len)
    }
}

#[derive(Debug)]
struct OpenPack {
    file: Box<dyn DiskFile>,
    index: HashMap<ChunkHash, ChunkLocation>,
    presence: PresenceCache,
    end: u64,
    /// Whether all writes to the file are known to be synced.
    is_synced: bool,
}

impl OpenPack {
    fn new(file: Box<dyn DiskFile>) -> Self {
        let index = HashMap::default();
        Self { file, index, presence: PresenceCache::default(), end: CHUNKS_START, is_synced: false }
    }

    /// Indexes the chunks up to offset `end`, stopping early if the file is damaged.
    fn index_up_to(&mut self, end: u64) -> io::Result<()> {
        while self.end < end {
            let prefix = match self.file.read(self.end, PREFIX_LEN) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                read => read?,
            };
            let len = u32::from_le_bytes(*prefix.first_chunk().expect("a whole prefix"));
            let offset = self.end + PREFIX_LEN as u64;
            if offset + u64::from(len) > end {
                break;
            }
            self.index.insert(*prefix.last_chunk().expect("a whole prefix"), ChunkLocation { offset, len });
            self.end = offset + u64::from(len);
        }
        Ok(())
    }

    fn len_of<'a>(&self, chunks: impl Iterator<Item = &'a ChunkHash>) -> u64 {
        chunks.filter_map(|hash| self.index.get(hash)).map(ChunkLocation::len_with_prefix).sum()
    }

    fn append(&mut self, hash: ChunkHash, data: &[u8]) -> io::Result<()> {
        let len = u32::try_from(data.len()).map_err(io::Error::other)?;
        self.is_synced = false;
        self.file.write(self.end, &[&len.to_le_bytes()[..], &hash, data].concat())?;

        let offset = self.end + PREFIX_LEN as u64;
        self.index.insert(hash, ChunkLocation { offset, len });
        self.end = offset + u64::from(len);
        Ok(())
    }

    /// Reads and verifies a chunk. A damaged chunk is removed from the index, so that it is fetched again.
    fn read(&mut self, wanted: &ChunkHash) -> Result<Vec<u8>> {
        let ChunkLocation { offset, len } = *self.index.get(wanted).ok_or(StateError::Damaged)?;
        if let Ok(data) = self.file.read(offset, len as usize)
            && hash(&data) == *wanted
        {
            return Ok(data);
        }

        self.index.remove(wanted);
        self.presence = PresenceCache::default();
        Err(StateError::Damaged)
    }
}

impl Pack {
    /// Creates an empty file, or replaces the one at `path`.
    pub(crate) fn create(path: Option<PackPath>, stored: StoredMetadata) -> Result<Self> {
        let mut pack = Self { path, header: Header::new(stored), open: None, is_staged: false };
        pack.rewrite(&[])?;
        Ok(pack)
    }

    /// Begins a pack that has no file yet. A small state is then written with one sync instead of three.
    pub(crate) fn new_staged(path: Option<PackPath>, stored: StoredMetadata) -> Self {
        let open = Some(OpenPack::new(Box::new(Vec::new())));
        Self { path, header: Header::new(stored), open, is_staged: true }
    }

    pub(crate) fn new_temporary(file: Box<dyn DiskFile>) -> Self {
        let header = Header::new(StoredMetadata::default());
        Self { path: None, header, open: Some(OpenPack::new(file)), is_staged: false }
    }

    /// Loads a pack, reading only its header.
    pub(crate) fn load(path: &PackPath) -> Result<Self> {
        let file = path.open(Access::Read)?;
        let read = |offset| Header::decode(&file.read(offset, HEADER_LEN).ok()?);
        let header = read(0).or_else(|| read(HEADER_LEN as u64)).ok_or(StateError::Damaged)?;
        Ok(Self { path: Some(path.clone()), header, open: None, is_staged: false })
    }

    /// Opens a file that belongs to no store, such as an operator's copy.
    pub(crate) fn read_only(path: &PackPath) -> Result<Self> {
        let Self { header, .. } = Self::load(path)?;
        let mut open = OpenPack::new(path.open(Access::Read)?);
        open.index_up_to(header.end)?;
        Ok(Self { path: None, header, open: Some(open), is_staged: false })
    }

    pub(crate) fn stored(&self) -> &StoredMetadata {
        &self.header.stored
    }

    /// Returns the size of the file.
    pub(crate) fn len(&self) -> u64 {
        self.open.as_ref().map_or(self.header.end, |open| open.end)
    }

    pub(crate) fn history(&self) -> Option<Arc<Summary>> {
        self.header.history.clone()
    }

    /// Commits a history file. With `only`, all other chunks are dropped.
    pub(crate) fn commit_history(&mut self, summary: Summary, only: Option<&[ChunkHash]>) -> Result<()> {
        let former = self.header.history.replace(Arc::new(summary));
        let committed = match only {
            Some(chunks) => self.rewrite(chunks),
            None => self.commit(StoredMetadata::default()),
        };
        committed.inspect_err(|_| self.header.history = former)
    }

    pub(crate) fn contains(&mut self, hash: &ChunkHash) -> Result<bool> {
        Ok(self.open()?.index.contains_key(hash))
    }

    /// Returns those of a version's chunks that are absent.
    pub(crate) fn missing_chunks(&mut self, chunks: &ChunkList) -> Result<Vec<ChunkHash>> {
        let OpenPack { presence, index, .. } = self.open()?;
        Ok(presence.missing_chunks(chunks, |hash| index.get(hash).map(ChunkLocation::len_with_prefix)))
    }

    /// Returns the pages of the latest manifest. They are forgotten whenever the pack loses a chunk.
    pub(super) fn pages(&mut self) -> Result<&mut Vec<Arc<Page>>> {
        Ok(&mut self.open()?.presence.pages)
    }

    pub(crate) fn read(&mut self, hash: &ChunkHash) -> Result<Vec<u8>> {
        self.open()?.read(hash)
    }

    /// Adds a chunk if it is absent. It becomes durable with the next commit.
    pub(crate) fn add(&mut self, data: &[u8]) -> Result<ChunkHash> {
        let hash = hash(data);
        if self.is_staged && self.open()?.end > STAGED_LEN_MAX {
            self.commit(self.header.stored.clone())?;
        }
        if !self.contains(&hash)? {
            self.open()?.append(hash, data).inspect_err(|_| self.roll_back())?;
        }
        Ok(hash)
    }

    pub(crate) fn add_all(&mut self, chunks: &[impl AsRef<[u8]>]) -> Result<()> {
        for chunk in chunks {
            self.add(chunk.as_ref())?;
        }
        Ok(())
    }

    /// Drops the chunks that were added since the last commit.
    pub(crate) fn roll_back(&mut self) {
        let Some(open) = &mut self.open else { return };
        open.end = self.header.end;
        open.index.retain(|_, location| location.offset <= open.end);
        open.presence = PresenceCache::default();
        let _ = open.file.truncate(open.end); // only frees space
    }

    /// Returns whether another program has removed the file.
    pub(crate) fn is_removed(&mut self) -> Result<bool> {
        Ok(self.open()?.file.is_unlinked())
    }

    /// Makes `stored` and all added chunks durable.
    pub(crate) fn commit(&mut self, stored: StoredMetadata) -> Result<()> {
        if self.is_removed()? {
            let file = self.path.as_ref().map(|location| location.path.display().to_string());
            tracing::warn!(file, "the file of a state was removed; writing it again");
            return self.commit_to_new_file(stored);
        }
        if self.is_staged {
            return self.commit_to_new_file(stored);
        }

        let header = Header { stored, end: self.open()?.end, history: self.header.history.clone() };
        let bytes = header.encode()?;
        if !std::mem::take(&mut self.open()?.is_synced) {
            // After a failed sync the kernel may have dropped the pages, so the chunks have to be written again.
            self.open()?.file.sync().inspect_err(|_| self.roll_back())?;
        }

        self.header.end = header.end;
        let file = &mut self.open()?.file;
        file.write(0, &bytes)?;
        file.sync()?;
        file.write(HEADER_LEN as u64, &bytes)?;
        // A sole holder syncs the second header too. If a power loss left it outdated and the first one were damaged,
        // no other node could reveal the rollback.
        if header.stored.head.as_ref().is_some_and(|head| head.holders.len() == 1) {
            file.sync()?;
        }
        self.header = header;
        Ok(())
    }

    fn commit_to_new_file(&mut self, stored: StoredMetadata) -> Result<()> {
        let OpenPack { index, end, .. } = self.open()?;
        let mut chunks: Vec<_> = index.keys().copied().filter(|hash| index[hash].offset <= *end).collect();
        chunks.sort_by_cached_key(|hash| index[hash]);
        let former = std::mem::replace(&mut self.header.stored, stored);
        self.rewrite(&chunks).inspect_err(|_| self.header.stored = former)
    }

    /// Commits `stored` and drops all chunks. Needs no free space.
    pub(crate) fn clear(&mut self, stored: StoredMetadata) -> Result<()> {
        self.open()?.end = CHUNKS_START;
        let former_end = self.header.end;
        let committed = self.commit(stored);
        if committed.is_err() && self.open.is_some() {
            self.header.end = former_end; // the header on disk may still refer to the chunks
        }
        self.roll_back();
        committed
    }

    /// Drops all chunks except `used` and those of the versions `pinned`, if that frees enough space.
    pub(crate) fn compact(&mut self, used: &ChunkList, pinned: &[ChunkHash]) -> Result<()> {
        if !self.missing_chunks(used)?.is_empty() {
            return Err(StateError::Damaged);
        }

        let end = self.open()?.end;
        let is_dense = |used_len: u64| end.saturating_sub(used_len) <= used_len.max(GARBAGE_MIN);
        if is_dense(self.open()?.presence.len_min) {
            return Ok(());
        }

        let mut used: HashSet<_> = used.iter().copied().collect();
        let mut pinned = pinned.iter();
        let mut used_len = self.open()?.len_of(used.iter());
        while !is_dense(used_len) {
            let Some(root) = pinned.next() else { return self.retain(used) };
            if let Ok(VersionLookup::Complete(version)) = chunks::load_version(self, *root) {
                used_len += self.open()?.len_of(version.chunks.iter().filter(|hash| used.insert(**hash)));
            }
        }
        self.open()?.presence.len_min = used_len;
        Ok(())
    }

    /// Makes the next compaction measure the used chunks again. Call after versions have been unpinned.
    pub(crate) fn unpin(&mut self) {
        if let Some(open) = &mut self.open {
            open.presence.len_min = 0;
        }
    }

    /// Drops all chunks except `used`.
    pub(crate) fn retain(&mut self, used: HashSet<ChunkHash>) -> Result<()> {
        let index = &self.open()?.index;
        let mut used = Vec::from_iter(used);
        used.sort_by_cached_key(|hash| index.get(hash).copied());
        self.rewrite(&used)
    }

    /// Frees the descriptor and the index of an idle file.
    pub(crate) fn close(&mut self) {
        if self.path.is_some() {
            // Truncate only if necessary, since truncating always changes the file's modification time.
            if self.open.as_ref().is_some_and(|open| open.end != self.header.end) {
                self.roll_back();
            }
            self.open = None;
        }
    }

    fn open(&mut self) -> Result<&mut OpenPack> {
        if let (None, Some(path)) = (&self.open, &self.path) {
            match path.open(Access::Write) {
                // The file was removed externally, so its chunks must be refetched.
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.rewrite(&[])?,
                file => self.index(OpenPack::new(file?))?,
            }
        }
        self.open.as_mut().ok_or(StateError::Damaged)
    }

    /// Indexes the file. A damaged file is set aside, and replaced by one with its intact chunks.
    fn index(&mut self, mut open: OpenPack) -> Result<()> {
        open.index_up_to(self.header.end)?;
        if let Some(path) = self.path.as_ref().filter(|_| open.end != self.header.end) {
            // Don't set a history file aside: the `.kept` file would survive the deletion of its state.
            if self.header.history.is_none() {
                path.set_aside("it is damaged")?;
            }
            let mut intact: Vec<_> = open.index.keys().copied().collect();
            intact.sort_unstable();
            intact.retain(|hash| open.read(hash).is_ok());
            self.open = Some(open);
            return self.rewrite(&intact).inspect_err(|_| self.open = None);
        }
        self.open = Some(open);
        Ok(())
    }

    /// Atomically replaces the file with one that holds only `chunks`.
    fn rewrite(&mut self, chunks: &[ChunkHash]) -> Result<()> {
        let Some(PackPath { disk, path }) = self.path.clone() else {
            let new = self.copy_to(Box::new(Vec::new()), chunks)?;
            self.switch_to(new);
            return Ok(());
        };

        let temporary = path.with_extension("new");
        let file = disk.open(&temporary, Access::Create)?;
        let new = self.copy_to(file, chunks).inspect_err(|_| drop(disk.remove(&temporary)))?;
        if let Err(error) = disk.replace(&temporary, &path) {
            // The rename may or may not have happened, so read the header again.
            self.open = None;
            self.header =
                Self::load(&PackPath { disk, path }).map_or(self.header.clone(), |pack| pack.header);
            return Err(error.into());
        }
        self.switch_to(new);
        Ok(())
    }

    fn copy_to(&mut self, file: Box<dyn DiskFile>, chunks: &[ChunkHash]) -> Result<OpenPack> {
        let mut new = OpenPack::new(file);
        for hash in chunks {
            new.append(*hash, &self.read(hash)?)?;
        }
        let header = Header { end: new.end, ..self.header.clone() };
        new.file.write(0, &header.encode()?.repeat(2))?;
        new.file.sync()?;
        new.is_synced = true;
        Ok(new)
    }

    fn switch_to(&mut self, new: OpenPack) {
        self.header.end = new.end;
        self.open = Some(new);
        self.is_staged = false;
    }
}
