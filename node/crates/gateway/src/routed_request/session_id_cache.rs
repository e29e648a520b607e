//! Per-thread cache of unsealed session ids. Every request carries an id, and unsealing it takes about 8,000
//! instructions.
//!
//! An entry is valid only for the keys that unsealed it. Lookups compare a digest of the id's authentication tag first, so that timing
//! does not reveal how much of a guess is right.

use lru::LruCache;
use proto::id::{OpenError, SealKeys, SessionId};
use std::cell::RefCell;
use std::sync::{Arc, Weak};
use xxhash_rust::xxh3::xxh3_64;

/// Cache entries per thread, of about 400 bytes each. The oldest entry is evicted first.
const ENTRIES_MAX: usize = 8_192;
/// The characters at the end of an id that include its 16-byte authentication tag.
const TAG_TEXT_LEN: usize = 32;

struct CachedId {
    text: Box<[u8]>,
    id: Arc<SessionId>,
}

struct IdCache {
    /// The keys that unsealed the cached ids. Weak, so that replaced keys are freed.
    keys: Weak<SealKeys>,
    by_digest: LruCache<u64, CachedId>,
}

thread_local! {
    // Created unbounded, because a bounded `LruCache` would allocate its whole table at once.
    static CACHE: RefCell<IdCache> = RefCell::new(IdCache { keys: Weak::new(), by_digest: LruCache::unbounded() });
}

/// Unseals `text`, or finds it in the cache.
pub(crate) fn open(keys: &Arc<SealKeys>, text: &[u8]) -> Result<Arc<SessionId>, OpenError> {
    let digest = text.last_chunk::<TAG_TEXT_LEN>().map_or(0, |tag| xxh3_64(tag));
    CACHE.with_borrow_mut(|cache| {
        if !std::ptr::eq(cache.keys.as_ptr(), Arc::as_ptr(keys)) {
            cache.keys = Arc::downgrade(keys);
            cache.by_digest.clear();
        }
        if let Some(cached) = cache.by_digest.peek(&digest).filter(|cached| *cached.text == *text) {
            return Ok(cached.id.clone());
        }
        let ascii = str::from_utf8(text).ok().filter(|text| text.is_ascii());
        let (id, secret) = keys.open_with_index(ascii.ok_or(OpenError::Malformed)?)?;
        let id = Arc::new(id);
        // Don't cache ids sealed by another secret, since each of their uses must be counted.
        if secret == 0 {
            cache.by_digest.put(digest, CachedId { text: text.into(), id: id.clone() });
            if cache.by_digest.len() > ENTRIES_MAX {
                cache.by_digest.pop_lru();
            }
        }
        Ok(id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Birth, ClusterSecret, Incarnation, NodeRef, Nonce, RouteId, Tag, UpstreamBirth};

    fn open(keys: &Arc<SealKeys>, text: &str) -> Result<SessionId, OpenError> {
        super::open(keys, text.as_bytes()).map(Arc::unwrap_or_clone)
    }

    fn keys(secrets: &[u8]) -> Arc<SealKeys> {
        let secrets: Vec<_> = secrets.iter().map(|byte| ClusterSecret::from_entropy([*byte; 32])).collect();
        Arc::new(SealKeys::new(&secrets, "ringway"))
    }

    fn sealed(keys: &SealKeys, number: usize) -> String {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let upstream = Some(UpstreamBirth { url: "http://127.0.0.1:1/mcp".into(), session: "s".into() });
        let birth = Birth { upstream, ..Birth::new(1, opener, RouteId(1)) };
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&(number as u64).to_be_bytes());
        keys.seal(Nonce(nonce), &birth).expect("a short id")
    }

    #[test]
    fn cached_id_equals_unsealed_id() {
        let keys = keys(&[1]);
        let texts: Vec<_> = (0..200).map(|nonce| sealed(&keys, nonce)).collect();
        for _ in 0..3 {
            for text in &texts {
                assert_eq!(open(&keys, text), keys.open(text));
            }
        }
    }

    #[test]
    fn keeps_exactly_the_newest_ids() {
        let keys = keys(&[1]);
        let texts: Vec<_> = (0..=ENTRIES_MAX).map(|number| sealed(&keys, number)).collect();
        let open = |text: &String| super::open(&keys, text.as_bytes()).expect("its own id");
        let ids: Vec<_> = texts.iter().map(open).collect();
        assert!(texts.iter().zip(&ids).skip(1).all(|(text, id)| Arc::ptr_eq(&open(text), id)));
        assert!(!Arc::ptr_eq(&open(&texts[0]), &ids[0]));
    }

    #[test]
    fn altered_id_misses_cache() {
        let keys = keys(&[1]);
        let text = sealed(&keys, 1);
        open(&keys, &text).expect("its own id");
        for index in "rw1.".len()..text.len() {
            let mut altered = text.clone().into_bytes();
            altered[index] = if altered[index] == b'A' { b'B' } else { b'A' };
            let altered = String::from_utf8(altered).expect("text");
            assert_eq!(open(&keys, &altered).is_ok(), keys.open(&altered).is_ok(), "{altered}");
        }
    }

    #[test]
    fn key_change_clears_cache() {
        let old = keys(&[1]);
        let new = keys(&[2]);
        let both = keys(&[2, 1]);
        let text = sealed(&old, 1);
        open(&old, &text).expect("its own id");
        assert_eq!(open(&new, &text), Err(OpenError::Forged));
        for _ in 0..3 {
            open(&both, &text).expect("the second secret opens it");
        }
        assert_eq!(both.opened_id_counts().collect::<Vec<_>>(), [0, 3], "each is counted");
    }
}
