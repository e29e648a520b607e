//! Repository format 1: the names of objects, their encoding and their encryption.
//!
//! ```text
//! block    random salt (24 bytes) | AES-256-GCM of the data, under a key derived from the salt
//! bundle   blocks
//! commit   blocks | the catalog's block | that block's length (4 bytes, little-endian)
//! ```
//!
//! A snapshot's *table* is a block that lists its *pages*, and each page is a block that lists chunks. Each block is
//! bound to the name or hash by which it is referenced, so the store can't substitute another one.

use bincode::config::standard;
use proto::id::ClusterSecret;
use proto::wire::{ChunkHash, StateId};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) const STATES_FOLDER: &str = "states";
const SALT_LEN: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ObjectId {
    /// The commit's number. For a bundle, the number of the commit that it was written for.
    pub(crate) commit: u64,
    /// Random, since several nodes may write bundles for one commit number.
    pub(crate) bundle: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) object: ObjectId,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

/// An entry of a table or a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BlockRef {
    pub(crate) location: Location,
    pub(crate) hash: ChunkHash,
}

impl ObjectId {
    pub(crate) fn of_commit(commit: u64) -> Self {
        Self { commit, bundle: None }
    }

    pub(crate) fn new_bundle(commit: u64) -> Self {
        Self { commit, bundle: Some(u64::from_le_bytes(random())) }
    }

    /// Returns the empty object which marks a commit without snapshots, so that a listing need not read that commit.
    pub(crate) fn marker_of(commit: u64) -> Self {
        Self { commit, bundle: Some(0) }
    }

    pub(crate) fn name_in(self, folder: &str) -> String {
        match self.bundle {
            Some(bundle) => format!("{folder}/{:012}-{bundle:016x}.bundle", self.commit),
            None => format!("{folder}/{:012}.commit", self.commit),
        }
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        if let Some(commit) = name.strip_suffix(".commit") {
            return commit.parse().ok().map(Self::of_commit);
        }
        let (commit, bundle) = name.strip_suffix(".bundle")?.split_once('-')?;
        Some(Self { commit: commit.parse().ok()?, bundle: Some(u64::from_str_radix(bundle, 16).ok()?) })
    }
}

pub(crate) struct Keys {
    names: [u8; 32],
    blocks: [u8; 32],
}

impl Keys {
    pub(crate) fn new(key: &ClusterSecret) -> Self {
        Self { names: key.derive("backup names", ""), blocks: key.derive("backup blocks", "") }
    }

    /// Returns a state's folder. Its name is a keyed hash, because the plain id would let the store confirm a guess of
    /// the route and the caller.
    pub(crate) fn folder(&self, id: StateId) -> String {
        format!("{STATES_FOLDER}/{}", &blake3::keyed_hash(&self.names, &id.0).to_hex()[..32])
    }

    /// Appends a block to `out`.
    pub(crate) fn seal(&self, reference: &[u8], data: &[u8], out: &mut Vec<u8>) {
        let salt = random::<SALT_LEN>();
        out.extend_from_slice(&salt);
        let start = out.len();
        out.extend_from_slice(data);
        let (key, nonce) = self.cipher(&salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(reference), &mut out[start..]);
        out.extend_from_slice(tag.expect("a block is smaller than 64 GiB").as_ref());
    }

    pub(crate) fn open(&self, reference: &[u8], block: &[u8]) -> Option<Vec<u8>> {
        let (salt, sealed) = block.split_at_checked(SALT_LEN)?;
        let (key, nonce) = self.cipher(salt);
        let mut data = sealed.to_vec();
        let len = key.open_in_place(nonce, Aad::from(reference), &mut data).ok()?.len();
        data.truncate(len);
        Some(data)
    }

    /// Appends the last block of the object `name`.
    pub(crate) fn seal_trailer(&self, name: &str, value: &impl Serialize, object: &mut Vec<u8>) {
        let start = object.len();
        self.seal(name.as_bytes(), &encode(value), object);
        object.extend(((object.len() - start) as u32).to_le_bytes());
    }

    pub(crate) fn open_trailer<T: DeserializeOwned>(&self, name: &str, object: &[u8]) -> Option<T> {
        let (blocks, len) = object.split_last_chunk()?;
        let start = blocks.len().checked_sub(u32::from_le_bytes(*len) as usize)?;
        decode(&self.open(name.as_bytes(), &blocks[start..])?)
    }

    /// Each key encrypts one block, so the nonce can be constant.
    fn cipher(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let key = UnboundKey::new(&AES_256_GCM, blake3::keyed_hash(&self.blocks, salt).as_bytes());
        (LessSafeKey::new(key.expect("32 bytes")), Nonce::assume_unique_for_key([0; 12]))
    }
}

/// Returns the hash that the table of the version `root` is bound to.
pub(crate) fn table_hash(root: &ChunkHash) -> ChunkHash {
    blake3::derive_key("ringway backup table", root)
}

pub(crate) fn random<const LEN: usize>() -> [u8; LEN] {
    ringway_os::random().expect("the system's random source works after start-up")
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, standard()).expect("writing to memory can't fail")
}

/// Decodes authenticated bytes.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    Some(bincode::serde::decode_from_slice(bytes, standard()).ok()?.0)
}
