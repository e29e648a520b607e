//! Session ids: the session's [`Birth`], sealed so that every node of the cluster can open it and no outsider can forge
//! one.
//!
//! An id is `rw1.` and base64url of `version and key id (1) | nonce (12) | sealed birth`. The nonce is plaintext: its
//! hash is the session's position on the ring, drawn to fall to the session's opener. The rest is sealed with
//! AES-256-GCM. Nonces are random, so one secret should seal fewer than 2^32 ids (NIST SP 800-38D, 8.3), which takes 49
//! days at 1,000 sessions a second. Rotating the secret resets the count.
//!
//! A later version may change the contents under a higher version number, but keeps the seal, so that a node can
//! distinguish an unsupported id from a forged one.

use super::wrapped::WrapKey;
use super::{ClusterSecret, DEVELOPMENT_SECRET, NodeRef};
use crate::encoding::{ExtensionFields, Field, decode_prefix, encode_into};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use ring::aead;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const PREFIX: &str = "rw1.";
/// The format version, in the high nibble of the first byte. The low nibble is the key id.
const VERSION: u8 = 1;
const KID_BITS: u8 = 0x0f;
const HEAD_LEN: usize = 1 + 12;
/// The maximum length of a session id. The longest upstream URL (512) and session id (1,024), the fixed fields (64) and
/// the tag (16) take 2,176 in base64. Longer ids are rejected undecoded, so extension fields that do not fit are
/// omitted.
pub const SEALED_TEXT_LEN_MAX: usize = 2_304;
/// [`SEALED_TEXT_LEN_MAX`] without the prefix, the base64 overhead and the tag.
const SEALED_LEN_MAX: usize = (SEALED_TEXT_LEN_MAX - PREFIX.len()) / 4 * 3 - 16;
const UPSTREAM_URL_LEN_MAX: usize = 512;
const UPSTREAM_SESSION_LEN_MAX: usize = 1_024;
/// Node.js accepts this much for all headers together, and nginx half as much for one.
const RECORDED_SESSION_LEN_MAX: usize = 16 * 1_024;

/// The 12 bytes that make a session id unique; its position on the ring is their hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Nonce(pub [u8; 12]);

impl Nonce {
    /// The next nonce in order; `None` after the last.
    pub fn next(self) -> Option<Self> {
        let mut bytes = self.0;
        for byte in bytes.iter_mut().rev() {
            let overflows;
            (*byte, overflows) = byte.overflowing_add(1);
            if !overflows {
                return Some(Self(bytes));
            }
        }
        None
    }

    /// Extracts the nonce from a full or [`short_id`] session id, without verifying the seal.
    pub fn from_session_id(text: &str) -> Option<Self> {
        let head = short_id(text).strip_prefix(PREFIX).filter(|head| head.len() == HEAD_TEXT_LEN)?;
        // The last character also holds four bits of the next byte; two more characters complete that.
        let bytes = BASE64URL_NOPAD.decode(format!("{head}AA").as_bytes()).ok()?;
        let nonce = *bytes.get(1..HEAD_LEN)?.first_chunk()?;
        (bytes[0] >> 4 >= VERSION).then_some(Self(nonce))
    }
}

/// The length of the 13-byte header in base64.
const HEAD_TEXT_LEN: usize = (HEAD_LEN * 8).div_ceil(6);

/// How many characters of a foreign id are shown: the first group of a UUID.
const FOREIGN_LEN_MAX: usize = 8;

/// Returns a prefix that identifies a session but can't be used as its id. The prefix of a foreign id is shorter, since
/// an MCP server may still accept that id.
pub fn short_id(text: &str) -> &str {
    if text.starts_with(PREFIX) {
        return text.get(..PREFIX.len() + HEAD_TEXT_LEN).unwrap_or(text);
    }
    text.get(..FOREIGN_LEN_MAX.min(text.len() / 2)).unwrap_or_default()
}

/// A hash of a route's path, the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteId(pub u32);

impl RouteId {
    pub fn from_path(path: &str) -> Self {
        let hash = xxhash_rust::xxh3::xxh3_64(path.as_bytes());
        Self((hash >> 32) as u32)
    }
}

/// A digest of the identity of the caller that may use a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Principal(pub [u8; 16]);

impl Principal {
    /// The caller on a route without authentication.
    pub const ANYONE: Self = Self([0; 16]);
}

impl std::str::FromStr for Principal {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        text.parse::<crate::wire::StateId>().map(|id| Self(id.0))
    }
}

/// Formats as hexadecimal.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// The immutable facts about a session from when it was opened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Birth {
    /// Seconds since the Unix epoch.
    pub minted_s: u32,
    #[serde(rename = "home")]
    pub opener: NodeRef,
    pub route: RouteId,
    pub principal: Principal,
    pub upstream: Option<UpstreamBirth>,
    /// Extension fields, sealed after the rest.
    #[serde(skip)]
    pub fields: ExtensionFields,
}

impl Birth {
    /// Creates the birth of an anonymous session without an upstream.
    pub fn new(minted_s: u32, opener: NodeRef, route: RouteId) -> Self {
        let fields = ExtensionFields::default();
        Self { minted_s, opener, route, principal: Principal::ANYONE, upstream: None, fields }
    }

    /// Returns whether the session's server offered its state through the capability. Ids before 0.4.0 don't say so.
    pub fn exports_state(&self) -> bool {
        self.fields.get(Field::ExportsState) == Some(true)
    }

    /// Returns whether the session's id may be sealed with this secret. Ids before 0.9.0 don't name theirs.
    pub fn may_need_secret(&self, fingerprint: u32) -> bool {
        self.fields.get::<u32>(Field::SealedWith).is_none_or(|sealed_with| sealed_with == fingerprint)
    }

    /// Returns the path at which the session was opened, if that is below its route's.
    #[inline]
    pub fn path_below(&self) -> Option<String> {
        self.fields.get(Field::PathBelow)
    }

    /// Returns whether a node can reach the server's session without the record.
    pub fn has_upstream_session(&self) -> bool {
        self.upstream.as_ref().is_some_and(|upstream| !upstream.session.is_empty())
    }

    /// Leaves the server's session id to the record, unless it fits a sealed id together with all fields.
    pub fn shrink_to_fit(&mut self) {
        let mut bytes = Vec::new();
        encode_into(&mut bytes, self);
        let is_full = HEAD_LEN + bytes.len() + self.fields.bytes().len() > SEALED_LEN_MAX;
        if let Some(upstream) = &mut self.upstream
            && (is_full || upstream.session.len() > UPSTREAM_SESSION_LEN_MAX)
        {
            upstream.session = "".into();
        }
    }

    /// Returns the length limit of a server's session id at nodes that do or don't share records.
    pub fn upstream_session_len_max(has_record: bool) -> usize {
        if has_record { RECORDED_SESSION_LEN_MAX } else { UPSTREAM_SESSION_LEN_MAX }
    }
}

/// The MCP server at which a session was opened, and the server's own id for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamBirth {
    pub url: Arc<str>,
    /// Empty in a [`Birth`] if only the record has it.
    pub session: Arc<str>,
}

/// A decrypted and verified session id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionId {
    pub nonce: Nonce,
    pub birth: Birth,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// The text does not have the format of a session id.
    Malformed,
    /// In the right format, but not sealed with a secret of this cluster, or altered.
    Forged,
    /// Sealed by this cluster, in a format that only a later version of Ringway reads.
    Newer,
}

/// The upstream's URL or session id is too long for an id that every client can send in a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error("upstream URL has {len} bytes, at most {len_max} fit")]
    UrlTooLong { len: usize, len_max: usize },
    #[error("upstream session id has {len} bytes, at most {len_max} fit")]
    UpstreamSessionTooLong { len: usize, len_max: usize },
}

/// The keys that seal and open ids: the first one seals, all open.
#[derive(derive_more::Debug)]
#[debug("SealKeys({})", self.keys.len())]
pub struct SealKeys {
    keys: Vec<(u8, aead::LessSafeKey)>,
    fingerprints: Vec<u32>,
    pseudonym: Option<String>,
    /// Keys derived from the same secrets, for task ids and request states.
    pub(super) wraps: Vec<WrapKey>,
    /// How many ids each key has opened. Not counted for the first key, to avoid contention on the hot path.
    pub(super) opened: Vec<AtomicU64>,
}

impl SealKeys {
    /// Derives the keys from the cluster's secrets.
    ///
    /// # Panics
    /// If `secrets` is empty.
    pub fn new(secrets: &[ClusterSecret], cluster: &str) -> Self {
        assert!(!secrets.is_empty(), "a cluster has at least one secret");
        let derive = |secret: &ClusterSecret| {
            let bytes = secret.derive("seal", cluster);
            // A four-bit key id lets an id sealed with an older secret be opened at the first attempt.
            let kid = secret.derive("seal-kid", cluster)[0] & 0x0f;
            let key = aead::UnboundKey::new(&aead::AES_256_GCM, &bytes).expect("AES-256 takes 32 bytes");
            (VERSION << 4 | kid, aead::LessSafeKey::new(key))
        };
        let wraps = secrets.iter().map(|secret| WrapKey::new(secret, cluster)).collect();
        let opened = secrets.iter().map(|_| AtomicU64::new(0)).collect();
        let is_own = secrets[0] != DEVELOPMENT_SECRET;
        let pseudonym = is_own.then(|| HEXLOWER.encode(&secrets[0].derive("via", cluster)[..4]));
        let fingerprints = secrets.iter().map(ClusterSecret::fingerprint_number).collect();
        Self { keys: secrets.iter().map(derive).collect(), fingerprints, pseudonym, wraps, opened }
    }

    /// Returns the [fingerprint](ClusterSecret::fingerprint) of the secret that seals.
    pub fn used_secret(&self) -> u32 {
        self.fingerprints[0]
    }

    /// Returns the fingerprints of the secrets that only open.
    pub fn other_secrets(&self) -> &[u32] {
        &self.fingerprints[1..]
    }

    /// Returns eight hex digits that identify this cluster to outsiders without revealing the secret or its
    /// fingerprint. `None` with the development secret, which clusters share.
    pub fn pseudonym(&self) -> Option<&str> {
        self.pseudonym.as_deref()
    }

    /// Returns how many client ids each secret has opened; always 0 for the first, which is not counted.
    pub fn opened_id_counts(&self) -> impl Iterator<Item = u64> {
        self.opened.iter().map(|count| count.load(Ordering::Relaxed))
    }

    pub fn count_id_opened_with_secret(&self, index: usize) {
        if index > 0 {
            self.opened[index].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns whether the secret that has sealed a session's id may be among these.
    pub fn may_open(&self, birth: &Birth) -> bool {
        birth.may_need_secret(self.used_secret())
            || self.other_secrets().iter().any(|other| birth.may_need_secret(*other))
    }

    /// Returns a session's display name for operators. Only its last character may differ from the [`short_id`] id.
    pub fn short_id(&self, nonce: Nonce) -> String {
        format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&[&[self.keys[0].0][..], &nonce.0].concat()))
    }

    /// Seals an id; returns the text for the client.
    pub fn seal(&self, nonce: Nonce, birth: &Birth) -> Result<String, SealError> {
        if let Some(upstream) = &birth.upstream {
            check_len(&upstream.url, UPSTREAM_URL_LEN_MAX, |len, len_max| SealError::UrlTooLong {
                len,
                len_max,
            })?;
            check_len(&upstream.session, UPSTREAM_SESSION_LEN_MAX, |len, len_max| {
                SealError::UpstreamSessionTooLong { len, len_max }
            })?;
        }

        let (ver_kid, key) = &self.keys[0];
        let mut bytes = Vec::with_capacity(256);
        bytes.push(*ver_kid);
        bytes.extend_from_slice(&nonce.0);
        encode_into(&mut bytes, birth);
        if bytes.len() + birth.fields.bytes().len() <= SEALED_LEN_MAX {
            bytes.extend_from_slice(birth.fields.bytes());
        }

        let tag = key
            .seal_in_place_separate_tag(iv(nonce), aead::Aad::from([*ver_kid]), &mut bytes[HEAD_LEN..])
            .expect("a session id is far below AES-GCM's limit of 64 GiB");
        bytes.extend_from_slice(tag.as_ref());
        let mut text = String::with_capacity(PREFIX.len() + bytes.len().div_ceil(3) * 4);
        text.push_str(PREFIX);
        BASE64URL_NOPAD.encode_append(&bytes, &mut text);
        Ok(text)
    }

    pub fn open(&self, text: &str) -> Result<SessionId, OpenError> {
        self.open_with_index(text).map(|(id, _)| id)
    }

    /// Opens an id, and also returns the index of the secret that sealed it.
    pub fn open_with_index(&self, text: &str) -> Result<(SessionId, usize), OpenError> {
        if text.len() > SEALED_TEXT_LEN_MAX {
            return Err(OpenError::Malformed);
        }
        let body = text.strip_prefix(PREFIX).ok_or(OpenError::Malformed)?;
        let mut buffer = [0; SEALED_TEXT_LEN_MAX];
        let len = BASE64URL_NOPAD.decode_len(body.len()).map_err(|_| OpenError::Malformed)?;
        BASE64URL_NOPAD.decode_mut(body.as_bytes(), &mut buffer[..len]).map_err(|_| OpenError::Malformed)?;
        let (head, sealed) = buffer[..len].split_at_mut_checked(HEAD_LEN).ok_or(OpenError::Malformed)?;
        let nonce = Nonce(*head.last_chunk::<12>().ok_or(OpenError::Malformed)?);
        let ver_kid = head[0];
        if ver_kid >> 4 < VERSION {
            return Err(OpenError::Malformed);
        }

        let is_candidate = |(own, _): &(u8, _)| own & KID_BITS == ver_kid & KID_BITS;
        let mut candidates = self.keys.iter().enumerate().filter(|(_, key)| is_candidate(key)).peekable();
        while let Some((index, (_, key))) = candidates.next() {
            let aad = aead::Aad::from([ver_kid]);
            let read =
                |plain: &mut [u8]| if ver_kid >> 4 == VERSION { read(plain) } else { Err(OpenError::Newer) };
            let opened = match candidates.peek() {
                None => key.open_in_place(iv(nonce), aad, sealed).ok().map(read),
                // Decrypting in place with a wrong key destroys the bytes, so all but the last candidate use a copy.
                // Key ids collide once in 16 rotations.
                Some(_) => key.open_in_place(iv(nonce), aad, &mut sealed.to_vec()).ok().map(read),
            };
            if let Some(birth) = opened {
                self.count_id_opened_with_secret(index);
                return Ok((SessionId { nonce, birth: birth? }, index));
            }
        }
        Err(OpenError::Forged)
    }
}

fn read(plain: &mut [u8]) -> Result<Birth, OpenError> {
    let (mut birth, rest): (Birth, _) = decode_prefix(plain).map_err(|_| OpenError::Malformed)?;
    birth.fields = ExtensionFields::parse(rest).map_err(|_| OpenError::Malformed)?;
    Ok(birth)
}

fn iv(nonce: Nonce) -> aead::Nonce {
    aead::Nonce::assume_unique_for_key(nonce.0)
}

fn check_len(text: &str, len_max: usize, error: impl Fn(usize, usize) -> SealError) -> Result<(), SealError> {
    if text.len() > len_max { Err(error(text.len(), len_max)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Tag};
    use proptest::prelude::*;

    fn keys(seeds: &[u8]) -> SealKeys {
        let secrets: Vec<_> = seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])).collect();
        SealKeys::new(&secrets, "ringway")
    }

    fn birth() -> Birth {
        let opener = NodeRef { tag: Tag(0x0102_0304), inc: Incarnation(1_790_000_000_123) };
        let upstream = UpstreamBirth {
            url: "http://127.0.0.1:3001/mcp".into(),
            session: "5f0f0d0e-1d53-4a0e-9f0c-0d6d8f8e7a6b".into(),
        };
        Birth { upstream: Some(upstream), ..Birth::new(1_790_000_000, opener, RouteId::from_path("/mcp")) }
    }

    #[test]
    fn sealed_id_matches_golden_value() {
        let text = keys(&[1]).seal(Nonce([9; 12]), &birth()).expect("short enough");
        assert_eq!(text, GOLDEN, "changing this breaks every live session of a rolling upgrade");
        assert!(text.bytes().all(|b| (0x21..=0x7e).contains(&b)), "the specification asks for visible ASCII");
    }
    const GOLDEN: &str = "rw1.FAkJCQkJCQkJCQkJCaLorjJHb-D8ev16aZRGIqPPDfhhobvLzPDkLfSRI0JeAHJioNdlbWJkQ-j20r8mpwBbiVk2cwvkkndmiWuoaxLqlbrvVnEW053GZcoSXSgan8FEqVZWynxDbDcviwlibnHCZgodWCgn6B9TtBBPJYMY0N15eNTPDA";

    #[test]
    fn pseudonym_is_unique_per_cluster() {
        let pseudonym = |seed, cluster| {
            SealKeys::new(&[ClusterSecret::from_entropy([seed; 32])], cluster).pseudonym().map(str::to_owned)
        };
        assert_eq!(pseudonym(1, "ringway").expect("a secret of its own").len(), 8);
        assert_eq!(pseudonym(1, "ringway"), pseudonym(1, "ringway"));
        assert_ne!(pseudonym(1, "ringway"), pseudonym(2, "ringway"));
        assert_ne!(pseudonym(1, "ringway"), pseudonym(1, "other"));
        assert_eq!(SealKeys::new(&[DEVELOPMENT_SECRET], "ringway").pseudonym(), None);
    }

    #[test]
    fn id_opens_on_any_node_with_same_secret() {
        let text = keys(&[1]).seal(Nonce([9; 12]), &birth()).expect("short enough");
        let opened = keys(&[1]).open(&text).expect("same secret");
        assert_eq!(opened, SessionId { nonce: Nonce([9; 12]), birth: birth() });
    }

    #[test]
    fn unknown_fields_round_trip() {
        let mut birth = birth();
        birth.fields.set_number(60_000, &"of a later version");
        let text = keys(&[1]).seal(Nonce([9; 12]), &birth).expect("short enough");
        assert_eq!(keys(&[1]).open(&text), Ok(SessionId { nonce: Nonce([9; 12]), birth }));
    }

    #[test]
    fn distinguishes_newer_format_from_forgery() {
        let keys = keys(&[1]);
        let (ver_kid, key) = &keys.keys[0];
        let (later, nonce) = ([(VERSION + 1) << 4 | ver_kid & KID_BITS], Nonce([9; 12]));
        let mut sealed = b"something that only a later version reads".to_vec();
        key.seal_in_place_append_tag(iv(nonce), aead::Aad::from(later), &mut sealed).expect("a short text");
        let text = |sealed: &[u8]| {
            PREFIX.to_owned() + &BASE64URL_NOPAD.encode(&[later.as_slice(), &nonce.0, sealed].concat())
        };
        assert_eq!(keys.open(&text(&sealed)), Err(OpenError::Newer));
        assert_eq!(Nonce::from_session_id(&text(&sealed)), Some(nonce));
        sealed[3] ^= 1;
        assert_eq!(keys.open(&text(&sealed)), Err(OpenError::Forged));
    }

    #[test]
    fn opens_with_rotated_secret_but_not_foreign_one() {
        for new in 0..=255u8 {
            let old = keys(&[1]).seal(Nonce([new; 12]), &birth()).expect("short enough");
            assert!(
                keys(&[new, 1]).open(&old).is_ok(),
                "rotating to {new}, whether or not the key ids collide"
            );
            if new != 1 {
                assert_eq!(keys(&[new]).open(&old), Err(OpenError::Forged));
            }
        }
    }

    #[test]
    fn counts_ids_opened_with_older_secret() {
        let old = keys(&[1]).seal(Nonce([9; 12]), &birth()).expect("short enough");
        let keys = keys(&[2, 1]);
        let new = keys.seal(Nonce([8; 12]), &birth()).expect("short enough");
        for text in [&old, &new, &old, &old[..40].to_owned()] {
            let _ = keys.open(text);
        }
        assert_eq!(keys.opened_id_counts().collect::<Vec<_>>(), [0, 2]);
    }

    #[test]
    fn rejects_any_bit_flip_or_truncation() {
        let keys = keys(&[1]);
        let text = keys.seal(Nonce([9; 12]), &birth()).expect("short enough");
        let raw = BASE64URL_NOPAD.decode(&text.as_bytes()[PREFIX.len()..]).expect("own text");
        for bit in 0..raw.len() * 8 {
            let mut altered = raw.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            let encoded = BASE64URL_NOPAD.encode(&altered);
            assert!(keys.open(&format!("{PREFIX}{encoded}")).is_err(), "bit {bit}");
        }
        for len in 0..text.len() {
            assert!(keys.open(&text[..len]).is_err(), "cut to {len}");
        }
    }

    #[test]
    fn shortened_id_yields_nonce_but_does_not_open() {
        let nonce = Nonce([1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 255]);
        let text = keys(&[1]).seal(nonce, &birth()).expect("short enough");
        let short = short_id(&text);
        assert_eq!(short.len(), 22);
        let nonces = (Nonce::from_session_id(short), Nonce::from_session_id(&text));
        assert_eq!(nonces, (Some(nonce), Some(nonce)));
        assert!(keys(&[1]).open(short).is_err());
        for (foreign_id, short) in [
            ("0b9f3c52-7a61-4c0e-9d0e-3a8f5f1f6a11", "0b9f3c52"),
            ("only", "on"),
            ("", ""),
            ("\u{e4}\u{e4}\u{e4}", ""),
        ] {
            assert_eq!(short_id(foreign_id), short);
        }

        for bad in [
            "",
            "rw1.",
            "rw2.FAkJCQkJCQkJCQkJCa",
            &short[..21],
            "rw1.\u{e4}\u{e4}\u{e4}\u{e4}\u{e4}\u{e4}\u{e4}\u{e4}\u{e4}",
        ] {
            assert_eq!(Nonce::from_session_id(bad), None, "{bad}");
        }
    }

    #[test]
    fn next_nonce_increments_with_carry() {
        assert_eq!(Nonce([0; 12]).next(), Some(Nonce([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1])));
        assert_eq!(Nonce([255; 12]).next(), None);
        let mut low = [255; 12];
        low[0] = 7;
        assert_eq!(Nonce(low).next(), Some(Nonce([8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])));
    }

    #[test]
    fn rejects_non_canonical_encodings() {
        let keys = keys(&[1]);
        let text = keys.seal(Nonce([9; 12]), &birth()).expect("short enough");
        for other in
            [format!("{text}="), format!(" {text}"), text.replace("rw1.", "RW1."), format!("{text}A")]
        {
            assert!(keys.open(&other).is_err(), "{other}");
        }
    }

    #[test]
    fn enforces_length_limits_when_sealing() {
        let mut long = birth();
        long.upstream = Some(UpstreamBirth { url: "u".repeat(513).into(), session: "s".into() });
        let too_long = SealError::UrlTooLong { len: 513, len_max: 512 };
        assert_eq!(keys(&[1]).seal(Nonce([0; 12]), &long), Err(too_long));
        long.upstream = Some(UpstreamBirth { url: "u".repeat(512).into(), session: "s".repeat(1024).into() });
        let text = keys(&[1]).seal(Nonce([0; 12]), &long).expect("just fits");
        assert!(text.len() <= SEALED_TEXT_LEN_MAX);
        assert_eq!(keys(&[1]).open(&text).expect("opens").birth, long);
        long.fields.set_number(60_000, &"x".repeat(200));
        let text = keys(&[1]).seal(Nonce([0; 12]), &long).expect("just fits");
        let opened = keys(&[1]).open(&text).expect("opens");
        assert!(opened.birth.fields.is_empty(), "they would have been too long");
    }

    proptest! {
        #[test]
        fn open_never_panics(text in "(rw1\\.)?[A-Za-z0-9_-]{0,400}") {
            prop_assert!(keys(&[1]).open(&text).is_err());
        }
    }
}
