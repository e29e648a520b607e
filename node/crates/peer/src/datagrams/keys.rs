//! Encrypts control datagrams.
//!
//! The format is `version and key id (1) | nonce (12) | sealed payload`, with AES-256-GCM under a key derived from the
//! cluster secret.
//!
//! Nonces are random. Ten nodes sending 2,000 datagrams a second in total use 2^36 nonces a year, with a collision
//! probability of 2^-25. Rotating the secret resets the count.

use bytes::Bytes;
use proto::id::{ClusterName, ClusterSecret};
use ring::aead;
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

/// The format version. Stored in the high nibble of the first byte, and must leave 0x40 clear.
const VERSION: u8 = 1;
const NONCE_LEN: usize = aead::NONCE_LEN;
pub(super) const HEAD_LEN: usize = 1 + NONCE_LEN;
pub(super) const TAG_LEN: usize = 16;

/// The current keys. Readers don't block each other, and a writer holds the lock only for an assignment.
#[derive(Debug)]
pub(super) struct SharedKeys(RwLock<ControlKeys>);

impl SharedKeys {
    pub(super) fn new(keys: ControlKeys) -> Self {
        Self(RwLock::new(keys))
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, ControlKeys> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn replace(&self, keys: ControlKeys) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = keys;
    }
}

/// The keys for control datagrams: the first encrypts, and any may decrypt.
#[derive(derive_more::Debug)]
#[debug("ControlKeys({})", self.keys.len())]
pub(crate) struct ControlKeys {
    keys: Vec<(u8, aead::LessSafeKey)>,
    /// How many datagrams each key has decrypted; not counted for the first key.
    opened: Vec<AtomicU64>,
    rng: SystemRandom,
}

impl ControlKeys {
    pub(crate) fn new(secrets: &[ClusterSecret], cluster: &ClusterName) -> Self {
        let cluster = cluster.as_str();
        let derive = |secret: &ClusterSecret| {
            let bytes = secret.derive("control", cluster);
            // A four-bit key id lets most garbage be dropped without a decryption attempt.
            let kid = secret.derive("control-kid", cluster)[0] & 0x0f;
            let key = aead::UnboundKey::new(&aead::AES_256_GCM, &bytes).expect("AES-256 takes 32 bytes");
            (VERSION << 4 | kid, aead::LessSafeKey::new(key))
        };
        let opened = secrets.iter().map(|_| AtomicU64::new(0)).collect();
        Self { keys: secrets.iter().map(derive).collect(), opened, rng: SystemRandom::new() }
    }

    pub(crate) fn seal(&self, payload: &[u8]) -> Vec<u8> {
        let (ver_kid, key) = &self.keys[0];
        let mut nonce = [0; NONCE_LEN];
        self.rng.fill(&mut nonce).expect("the system's random source works after start-up");
        let mut datagram = Vec::with_capacity(HEAD_LEN + payload.len() + key.algorithm().tag_len());
        datagram.push(*ver_kid);
        datagram.extend_from_slice(&nonce);
        datagram.extend_from_slice(payload);
        let tag = key
            .seal_in_place_separate_tag(iv(nonce), aead::Aad::from([*ver_kid]), &mut datagram[HEAD_LEN..])
            .expect("a datagram is far below AES-GCM's limit of 64 GiB");
        datagram.extend_from_slice(tag.as_ref());
        datagram
    }

    /// Decrypts a datagram in place, overwriting its bytes even on failure.
    pub(crate) fn open(&self, datagram: &mut [u8]) -> Option<Bytes> {
        let (head, sealed) = datagram.split_at_mut_checked(HEAD_LEN)?;
        let ver_kid = head[0];
        let nonce = *head.last_chunk::<NONCE_LEN>()?;
        let mut candidates = self.keys.iter().enumerate().filter(|(_, (kid, _))| *kid == ver_kid).peekable();
        while let Some((index, (_, key))) = candidates.next() {
            let aad = aead::Aad::from([ver_kid]);
            let opened = match candidates.peek() {
                None => key.open_in_place(iv(nonce), aad, sealed).map(|plain| Bytes::copy_from_slice(plain)),
                // Decrypting in place with a wrong key destroys the bytes, so all but the last candidate use a copy.
                // Key ids collide once in 16 rotations.
                Some(_) => {
                    let mut copy = sealed.to_vec();
                    key.open_in_place(iv(nonce), aad, &mut copy).map(|plain| Bytes::copy_from_slice(plain))
                }
            };
            if let Ok(payload) = opened {
                if index > 0 {
                    self.opened[index].fetch_add(1, Ordering::Relaxed);
                }
                return Some(payload);
            }
        }
        None
    }

    pub(super) fn decrypt_counts(&self) -> Vec<u64> {
        self.opened.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }
}

fn iv(nonce: [u8; NONCE_LEN]) -> aead::Nonce {
    aead::Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::test_support::secrets;

    pub(in crate::datagrams) fn keys(seeds: &[u8]) -> ControlKeys {
        ControlKeys::new(&secrets(seeds), &ClusterName::default())
    }

    #[test]
    fn rejects_any_bit_flip_or_truncation() {
        let keys = keys(&[1]);
        let datagram = keys.seal(b"a beat");
        for bit in 0..datagram.len() * 8 {
            let mut altered = datagram.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(keys.open(&mut altered), None, "bit {bit}");
        }
        for len in 0..datagram.len() {
            assert_eq!(keys.open(&mut datagram[..len].to_vec()), None, "cut to {len}");
        }
    }

    #[test]
    fn opens_with_rotated_secret_but_not_foreign_one() {
        for new in 0..=255u8 {
            let old = keys(&[1]).seal(b"a beat");
            let opened = keys(&[new, 1]).open(&mut old.clone());
            assert!(opened.is_some(), "rotating to {new}, whether or not the key ids collide");
            if new != 1 {
                assert_eq!(keys(&[new]).open(&mut old.clone()), None);
            }
        }
    }
}
