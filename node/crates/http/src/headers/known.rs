//! Numbers the header names that a node reads, writes or usually receives, so that a lookup compares one byte.

use hyper::header::HeaderName;

/// Index 0 stands for all other names.
const NAMES: [&str; 50] = [
    "",
    "accept",
    "accept-encoding",
    "accept-language",
    "authorization",
    "baggage",
    "cache-control",
    "cdn-loop",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "cookie",
    "date",
    "expect",
    "forwarded",
    "host",
    "keep-alive",
    "last-event-id",
    "location",
    "mcp-method",
    "mcp-name",
    "mcp-protocol-version",
    "mcp-session-id",
    "origin",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "ringway-account",
    "ringway-hops",
    "ringway-node",
    "ringway-took-over",
    "sec-fetch-mode",
    "server",
    "set-cookie",
    "te",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "vary",
    "via",
    "x-accel-buffering",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-real-ip",
];

/// A perfect hash table of the names, built at compile time: the multiplier of its hash, and the id in each slot.
const TABLE: (u32, &[NameId; 256]) = (build_table().0, &build_table().1);

const fn build_table() -> (u32, [NameId; 256]) {
    assert!(NAMES.len() <= u64::BITS as usize, "a set of ids is one word");
    let mut multiplier = 1_u32;
    'search: loop {
        multiplier = multiplier.wrapping_mul(0x9e37_79b9);
        let mut slots = [NameId::OTHER; 256];
        let mut id = 1;
        while id < NAMES.len() {
            let slot = &mut slots[hash(NAMES[id].as_bytes(), multiplier)];
            if slot.0 != NameId::OTHER.0 {
                continue 'search;
            }
            *slot = NameId(id as u8);
            id += 1;
        }
        return (multiplier, slots);
    }
}

/// The start of each name's header line, such as `host: `, and its length. Padded, because a copy of a fixed size needs
/// no function call.
static LINE_STARTS: [([u8; LINE_START_LEN_MAX], usize); NAMES.len()] = build_line_starts();
const LINE_START_LEN_MAX: usize = 24;

const fn build_line_starts() -> [([u8; LINE_START_LEN_MAX], usize); NAMES.len()] {
    let mut starts = [([b' '; LINE_START_LEN_MAX], 0); NAMES.len()];
    let mut id = 0;
    while id < NAMES.len() {
        // MCP headers keep the specification's case, since some clients compare case-sensitively.
        let name: &[u8] = match NAMES[id].as_bytes() {
            b"mcp-session-id" => b"Mcp-Session-Id",
            b"mcp-protocol-version" => b"MCP-Protocol-Version",
            name => name,
        };
        let (text, len) = &mut starts[id];
        text.split_at_mut(name.len()).0.copy_from_slice(name);
        text[name.len()] = b':';
        *len = name.len() + b": ".len();
        id += 1;
    }
    starts
}

/// Hashes the length and three bytes of `name`, ignoring case.
#[inline(always)]
const fn hash(name: &[u8], multiplier: u32) -> usize {
    let [first, .., last] = *name else { return 0 };
    let sample = u32::from_le_bytes([first, name[name.len() / 2], last, name.len() as u8]) | 0x20_2020;
    (sample.wrapping_mul(multiplier) >> 24) as usize
}

/// Compares a token with a known name, ignoring case. Known names have only small letters and `-`, and the case bit
/// turns no other byte of a token into one of those.
#[inline]
fn is_token_named(token: &[u8], known: &[u8]) -> bool {
    const CASE_BIT: u8 = 0x20;
    const WORD_LEN: usize = size_of::<u64>();
    if token.len() != known.len() {
        return false;
    }
    let Some(last) = token.len().checked_sub(WORD_LEN) else {
        return token.iter().zip(known).all(|(byte, known)| byte | CASE_BIT == *known);
    };

    // Three words cover the longest known name.
    const { assert!(LINE_START_LEN_MAX <= 3 * WORD_LEN) };
    let word = |text: &[u8], start: usize| u64::from_ne_bytes(*text[start..].first_chunk().expect("a word"));
    let case_bits = u64::from_ne_bytes([CASE_BIT; WORD_LEN]);
    [0, last / 2, last].into_iter().all(|start| word(token, start) | case_bits == word(known, start))
}

/// `==` for constant evaluation.
const fn bytes_equal(one: &[u8], other: &[u8]) -> bool {
    match (one, other) {
        ([first, one @ ..], [other_first, other @ ..]) => *first == *other_first && bytes_equal(one, other),
        _ => one.is_empty() && other.is_empty(),
    }
}

/// The number of a known header name, or [`Self::OTHER`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameId(pub(super) u8);

impl NameId {
    pub(super) const OTHER: Self = Self(0);

    /// Returns the id of `name`, ignoring case. Inlined, so that the compiler finds the id of a constant name.
    #[inline(always)]
    pub(super) fn of(name: &[u8]) -> Self {
        let id = TABLE.1[hash(name, TABLE.0)];
        let known = id.name();
        if known == name || known.eq_ignore_ascii_case(name) { id } else { Self::OTHER }
    }

    /// Like [`Self::of`], for a name without control characters. Much faster for a name with capitals.
    #[inline]
    pub(super) fn of_token(name: &[u8]) -> Self {
        let id = TABLE.1[hash(name, TABLE.0)];
        if is_token_named(name, id.name()) { id } else { Self::OTHER }
    }

    /// Returns the id of a name that must be known.
    pub(super) const fn of_known(name: &str) -> Self {
        let id = TABLE.1[hash(name.as_bytes(), TABLE.0)];
        assert!(bytes_equal(id.name(), name.as_bytes()), "add the lowercase name to NAMES");
        id
    }

    /// Returns the lowercase name; empty for [`Self::OTHER`].
    #[inline(always)]
    pub(super) const fn name(self) -> &'static [u8] {
        NAMES[self.0 as usize].as_bytes()
    }

    /// Appends the name and `: `.
    #[inline]
    pub(super) fn write_line_start(self, head: &mut Vec<u8>) {
        let (padded, len) = &LINE_STARTS[self.0 as usize];
        let end = head.len() + len;
        head.extend_from_slice(padded);
        head.truncate(end);
    }

    #[inline(always)]
    pub(super) const fn bit(self) -> u64 {
        1 << self.0
    }
}

/// A header name that is listed in this module, looked up at compile time.
///
/// Without link-time optimization, each use of a constant [`HeaderName`] has to search for the name.
#[derive(Clone, Copy, Debug)]
pub struct KnownName(pub(super) NameId);

impl KnownName {
    pub const fn new(name: &str) -> Self {
        Self(NameId::of_known(name))
    }

    #[inline(always)]
    pub const fn as_str(self) -> &'static str {
        NAMES[self.0.0 as usize]
    }
}

impl From<KnownName> for HeaderName {
    fn from(name: KnownName) -> Self {
        Self::from_static(name.as_str())
    }
}

/// A constant set of header names, each of which must be listed in this module.
#[derive(Clone, Copy, Debug)]
pub struct NameSet(pub(super) u64);

impl NameSet {
    pub const fn new(mut names: &[&str]) -> Self {
        let mut ids = 0;
        while let [name, others @ ..] = names {
            ids |= NameId::of_known(name).bit();
            names = others;
        }
        Self(ids)
    }

    pub fn contains(&self, name: &super::FieldName) -> bool {
        self.0 & NameId::of(name.as_bytes()).bit() != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_ignores_only_case() {
        for name in NAMES {
            assert_eq!(NameId::of(name.as_bytes()).name(), name.as_bytes());
            for index in 0..name.len() {
                for byte in 0..=u8::MAX {
                    let mut other = name.as_bytes().to_vec();
                    other[index] = byte;
                    let is_found = NameId::of(&other).name() == name.as_bytes();
                    assert_eq!(is_found, other.eq_ignore_ascii_case(name.as_bytes()), "{other:?}");
                }
            }
        }
    }

    #[test]
    fn token_has_the_id_of_any_other_name() {
        for known in NAMES {
            assert_eq!(NameId::of_token(known.to_ascii_uppercase().as_bytes()), NameId::of(known.as_bytes()));
            for index in 0..known.len() {
                for byte in b'!'..=b'~' {
                    let mut name = known.as_bytes().to_vec();
                    name[index] = byte;
                    assert_eq!(NameId::of_token(&name), NameId::of(&name), "{}", name.escape_ascii());
                }
            }
        }
    }
}
