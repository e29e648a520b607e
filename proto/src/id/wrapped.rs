//! Wrapped values: task ids and request states (MCP 2026-07-28) from an upstream, sealed with their node and upstream
//! so that later requests can be routed back there.
//!
//! The format is `rwt1.` or `rws1.` and base64url of `version and key id (1) | nonce (12) | sealed`, where the sealed
//! part is `opener (4 + 8) | upstream (8) | the upstream's value`. The kind and the route are authenticated too, so a
//! value is valid for no other kind or route. Cookies may follow the value, each after a byte 0xff.
//!
//! The nonce is a keyed digest of the content, so wrapping is deterministic and clients can compare the results. Nonces
//! collide as rarely as random ones (NIST SP 800-38D, 8.3: less than once in 2^32 for 2^32 values), and the keys differ
//! from those of session ids.

use super::{ClusterSecret, Incarnation, NodeRef, Principal, RouteId, SealKeys, Tag};
use data_encoding::BASE64URL_NOPAD;
use ring::{aead, hmac};

const VERSION: u8 = 1;
const NONCE_LEN: usize = 12;
const HEAD_LEN: usize = 1 + NONCE_LEN;
/// The length of a node's tag and incarnation plus an upstream's tag.
const ORIGIN_LEN: usize = 4 + 8 + 8;
/// Precedes each cookie. UTF-8 never contains this byte.
const SEPARATOR: u8 = 0xff;

/// The kind of a wrapped value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrapKind {
    /// The id of a task (SEP-2663).
    Task,
    /// `requestState` (SEP-2322).
    State,
}

impl WrapKind {
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Task => "rwt1.",
            Self::State => "rws1.",
        }
    }
}

/// Eight bytes that identify an upstream. Two upstreams of one route with the same tag (1 in 2^64 per pair)
/// would be confused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct UpstreamTag(pub u64);

impl UpstreamTag {
    /// Hashes the name by which ids and records identify the upstream.
    pub fn from_name(name: &str) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64(name.as_bytes()))
    }
}

/// An upstream's value, and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrappedValue {
    pub opener: NodeRef,
    pub upstream: UpstreamTag,
    pub value: String,
    /// The cookies by which a balancer finds the server, as `NAME=VALUE`.
    pub cookies: Vec<String>,
}

/// The wrapping keys derived from one secret.
pub(super) struct WrapKey {
    ver_kid: u8,
    seal: aead::LessSafeKey,
    nonces: hmac::Key,
    pub(super) cookie_name_salt: u32,
}

impl WrapKey {
    pub(super) fn new(secret: &ClusterSecret, cluster: &str) -> Self {
        let bytes = secret.derive("wrap", cluster);
        let seal = aead::UnboundKey::new(&aead::AES_256_GCM, &bytes).expect("AES-256 takes 32 bytes");
        let [a, b, c, d, ..] = secret.derive("cookie-name", cluster);
        Self {
            cookie_name_salt: u32::from_be_bytes([a, b, c, d]),
            ver_kid: VERSION << 4 | (secret.derive("wrap-kid", cluster)[0] & 0x0f),
            seal: aead::LessSafeKey::new(seal),
            nonces: hmac::Key::new(hmac::HMAC_SHA256, &secret.derive("wrap-nonce", cluster)),
        }
    }

    fn associated_data(&self, context: &[u8]) -> Vec<u8> {
        [&[self.ver_kid], context].concat()
    }

    fn nonce(&self, associated: &[u8], plain: &[u8]) -> [u8; NONCE_LEN] {
        let mut digest = hmac::Context::with_key(&self.nonces);
        digest.update(associated);
        digest.update(plain);
        *digest.sign().as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes")
    }
}

/// Returns what a wrapped value is valid for. An unauthenticated caller is omitted, so that values sealed without a caller
/// stay valid.
fn context(kind: WrapKind, route: RouteId, principal: Principal) -> Vec<u8> {
    let mut context = vec![kind.prefix().as_bytes()[2]];
    context.extend_from_slice(&route.0.to_be_bytes());
    if principal != Principal::ANYONE {
        context.extend_from_slice(&principal.0);
    }
    context
}

impl SealKeys {
    /// Encrypts `plain`, which then opens only with the same `context`.
    pub(super) fn seal_deterministically(&self, context: &[u8], plain: &[u8]) -> Vec<u8> {
        let key = &self.wraps[0];
        let associated = key.associated_data(context);
        let nonce = key.nonce(&associated, plain);
        let mut bytes = Vec::with_capacity(HEAD_LEN + plain.len() + aead::MAX_TAG_LEN);
        bytes.push(key.ver_kid);
        bytes.extend_from_slice(&nonce);
        bytes.extend_from_slice(plain);
        let tag = key
            .seal
            .seal_in_place_separate_tag(
                aead::Nonce::assume_unique_for_key(nonce),
                aead::Aad::from(&associated),
                &mut bytes[HEAD_LEN..],
            )
            .expect("a value fits a message, far below AES-GCM's limit of 64 GiB");
        bytes.extend_from_slice(tag.as_ref());
        bytes
    }

    /// Returns the index of the secret that has sealed `bytes`, and their content.
    pub(super) fn open_deterministic(&self, context: &[u8], bytes: &[u8]) -> Option<(usize, Vec<u8>)> {
        let (head, sealed) = bytes.split_at_checked(HEAD_LEN)?;
        let nonce = *head.last_chunk::<NONCE_LEN>()?;
        // Key ids collide once in 16 rotations, so there may be two keys to try.
        let mut candidates = self.wraps.iter().enumerate().filter(|(_, key)| key.ver_kid == head[0]);
        candidates.find_map(|(index, key)| {
            let mut opened = sealed.to_vec(); // a wrong key destroys the bytes
            let aad = aead::Aad::from(key.associated_data(context));
            let iv = aead::Nonce::assume_unique_for_key(nonce);
            let len = key.seal.open_in_place(iv, aad, &mut opened).ok()?.len();
            opened.truncate(len);
            Some((index, opened))
        })
    }

    /// Wraps a value for the client. The result's length is 4/3 of the value and cookies, plus 71 bytes: (1 + 12 + 20 +
    /// 16) * 4/3 and the prefix.
    pub fn wrap(
        &self,
        kind: WrapKind,
        route: RouteId,
        principal: Principal,
        wrapped: &WrappedValue,
    ) -> String {
        let WrappedValue { opener, upstream, value, cookies } = wrapped;
        let mut plain = Vec::with_capacity(ORIGIN_LEN + value.len());
        plain.extend_from_slice(&opener.tag.0.to_be_bytes());
        plain.extend_from_slice(&opener.inc.0.to_be_bytes());
        plain.extend_from_slice(&upstream.0.to_be_bytes());
        plain.extend_from_slice(value.as_bytes());
        for cookie in cookies {
            plain.push(SEPARATOR);
            plain.extend_from_slice(cookie.as_bytes());
        }

        let bytes = self.seal_deterministically(&context(kind, route, principal), &plain);
        let mut text = String::with_capacity(kind.prefix().len() + bytes.len().div_ceil(3) * 4);
        text.push_str(kind.prefix());
        BASE64URL_NOPAD.encode_append(&bytes, &mut text);
        text
    }

    /// Unwraps a text for this route and caller; `None` if it was not wrapped by this cluster, or for another
    /// caller.
    pub fn open_wrapped(
        &self,
        kind: WrapKind,
        route: RouteId,
        principal: Principal,
        text: &str,
    ) -> Option<WrappedValue> {
        let body = text.strip_prefix(kind.prefix())?;
        let bytes = BASE64URL_NOPAD.decode(body.as_bytes()).ok()?;
        let (index, plain) = self.open_deterministic(&context(kind, route, principal), &bytes)?;
        self.count_id_opened_with_secret(index);
        let (tag, rest) = plain.split_first_chunk::<4>()?;
        let (inc, rest) = rest.split_first_chunk::<8>()?;
        let (upstream, rest) = rest.split_first_chunk::<8>()?;
        let mut texts =
            rest.split(|byte| *byte == SEPARATOR).map(|text| String::from_utf8(text.to_vec()).ok());
        Some(WrappedValue {
            opener: NodeRef {
                tag: Tag(u32::from_be_bytes(*tag)),
                inc: Incarnation(u64::from_be_bytes(*inc)),
            },
            upstream: UpstreamTag(u64::from_be_bytes(*upstream)),
            value: texts.next()??,
            cookies: texts.collect::<Option<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Birth, Nonce};
    use proptest::prelude::*;

    const ROUTE: RouteId = RouteId(9);
    const ANYONE: Principal = Principal::ANYONE;

    fn keys(seeds: &[u8]) -> SealKeys {
        let secrets: Vec<_> = seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])).collect();
        SealKeys::new(&secrets, "ringway")
    }

    fn wrapped(value: &str) -> WrappedValue {
        let opener = NodeRef { tag: Tag(0x0102_0304), inc: Incarnation(1_790_000_000_123) };
        let upstream = UpstreamTag::from_name("http://127.0.0.1:3001/mcp");
        WrappedValue { opener, upstream, value: value.to_owned(), cookies: Vec::new() }
    }

    #[test]
    fn wrapped_task_matches_golden_value() {
        let text =
            keys(&[1]).wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped("786512e2-9e0d-44bd-8f29-789f320fe840"));
        assert_eq!(text, GOLDEN, "changing this loses every task of a rolling upgrade");
        assert!(text.bytes().all(|b| (0x21..=0x7e).contains(&b)), "it goes into a header as it is");
    }
    const GOLDEN: &str = "rwt1.GFqOwmIFAzJ4xY4biDRbARj1WIeTTCjywxxu4TCHiENYUg71oFafRLra8Gg_do5eMAI4iUWNL-r0DR2BA9Dxk1IwGZgfAcB5-hIbcUytwWDm6riOZg";

    #[test]
    fn any_value_survives_wrapping_and_unwrapping() {
        for value in ["", "t", "ä \"\n\\", &"s".repeat(300_000)] {
            let wrapped = wrapped(value);
            let text = keys(&[1]).wrap(WrapKind::State, ROUTE, ANYONE, &wrapped);
            assert!(text.len() <= value.len() * 4 / 3 + 72, "{}", text.len());
            assert_eq!(keys(&[1]).open_wrapped(WrapKind::State, ROUTE, ANYONE, &text), Some(wrapped));
        }
    }

    #[test]
    fn cookies_round_trip_with_value() {
        let wrapped = WrappedValue { cookies: vec!["a=1".into(), "b=ÿ".into()], ..wrapped("ÿ") };
        let text = keys(&[1]).wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped);
        assert_eq!(keys(&[1]).open_wrapped(WrapKind::Task, ROUTE, ANYONE, &text), Some(wrapped));
    }

    #[test]
    fn wrapping_is_deterministic_with_distinct_nonces() {
        let text = |value: &str| keys(&[1]).wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped(value));
        assert_eq!(text("a"), text("a"));
        let nonce = |text: &str| text[..WrapKind::Task.prefix().len() + HEAD_LEN * 4 / 3].to_owned();
        assert_ne!(nonce(&text("a")), nonce(&text("b")));
    }

    #[test]
    fn wrapped_value_is_bound_to_kind_and_route() {
        let keys = keys(&[1]);
        let task = keys.wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped("1"));
        let state = keys.wrap(WrapKind::State, ROUTE, ANYONE, &wrapped("1"));
        let body = |text: &str| text[5..].to_owned();
        let as_state = format!("{}{}", WrapKind::State.prefix(), body(&task));
        let as_task = format!("{}{}", WrapKind::Task.prefix(), body(&state));
        let opener = wrapped("").opener;
        let birth = Birth::new(0, opener, ROUTE);
        let session = keys.seal(Nonce([9; 12]), &birth).expect("short enough");
        let session_as_task = format!("{}{}", WrapKind::Task.prefix(), &session[4..]);
        assert_eq!(keys.open_wrapped(WrapKind::State, ROUTE, ANYONE, &as_state), None);
        for text in [&as_task, &session_as_task, &session, &state] {
            assert_eq!(keys.open_wrapped(WrapKind::Task, ROUTE, ANYONE, text), None, "{text}");
        }
        assert!(keys.open(&format!("rw1.{}", body(&task))).is_err());
        assert_eq!(keys.open_wrapped(WrapKind::Task, RouteId(10), ANYONE, &task), None);
    }

    #[test]
    fn wrapped_value_is_bound_to_its_caller() {
        let (keys, [one, other]) = (keys(&[1]), [1, 2].map(|byte| Principal([byte; 16])));
        let task = keys.wrap(WrapKind::Task, ROUTE, one, &wrapped("1"));
        assert_eq!(keys.open_wrapped(WrapKind::Task, ROUTE, one, &task), Some(wrapped("1")));
        for nobody in [other, ANYONE] {
            assert_eq!(keys.open_wrapped(WrapKind::Task, ROUTE, nobody, &task), None);
        }
        let of_anyone = keys.wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped("1"));
        assert_eq!(keys.open_wrapped(WrapKind::Task, ROUTE, one, &of_anyone), None);
    }

    #[test]
    fn opens_with_rotated_secret_but_not_foreign_one() {
        for new in 0..=255u8 {
            let old = keys(&[1]).wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped("1"));
            assert!(keys(&[new, 1]).open_wrapped(WrapKind::Task, ROUTE, ANYONE, &old).is_some(), "{new}");
            if new != 1 {
                assert_eq!(keys(&[new]).open_wrapped(WrapKind::Task, ROUTE, ANYONE, &old), None, "{new}");
            }
        }
    }

    #[test]
    fn rejects_any_bit_flip_or_truncation() {
        let keys = keys(&[1]);
        let text = keys.wrap(WrapKind::Task, ROUTE, ANYONE, &wrapped("1"));
        let raw = BASE64URL_NOPAD.decode(&text.as_bytes()[5..]).expect("own text");
        for bit in 0..raw.len() * 8 {
            let mut altered = raw.clone();
            altered[bit / 8] ^= 1 << (bit % 8);
            let altered = format!("rwt1.{}", BASE64URL_NOPAD.encode(&altered));
            assert_eq!(keys.open_wrapped(WrapKind::Task, ROUTE, ANYONE, &altered), None, "bit {bit}");
        }
        for len in 0..text.len() {
            assert_eq!(keys.open_wrapped(WrapKind::Task, ROUTE, ANYONE, &text[..len]), None, "cut to {len}");
        }
    }

    proptest! {
        #[test]
        fn open_never_panics(text in "(rwt1\\.)?[A-Za-z0-9_-]{0,400}") {
            prop_assert!(keys(&[1]).open_wrapped(WrapKind::Task, ROUTE, ANYONE, &text).is_none());
        }
    }
}
