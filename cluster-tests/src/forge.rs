//! Generates forged session ids of many kinds. A mutation that happens to yield a genuine id is skipped.

use crate::dice::SeededRng;
use data_encoding::BASE64URL_NOPAD;
use proto::id::{
    Birth, ClusterSecret, Incarnation, NodeRef, Nonce, Principal, RouteId, SealKeys, Tag, UpstreamBirth,
};

const PREFIX: &str = "rw1.";
/// The length of the version, key id and nonce.
const HEAD_LEN: usize = 1 + 12;
const TAG_LEN: usize = 16;

/// How an id is forged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForgeryKind {
    /// Random bytes with the length of a genuine id.
    Random,
    /// A genuine id's header followed by random bytes.
    RandomBody,
    /// A genuine id with up to eight bits flipped.
    Flipped,
    /// The beginning of one id and the end of another.
    Spliced,
    /// One id's nonce with another id's ciphertext.
    OtherNonce,
    /// One id's ciphertext with another id's tag.
    OtherTag,
    Shorter,
    Longer,
    /// A genuine id of a cluster with another secret.
    OtherSecret,
    /// A genuine id with a different key id.
    OtherKey,
    /// The same bytes in non-canonical base64: with padding or nonzero trailing bits.
    NonCanonical,
    /// A genuine id with characters replaced, including non-base64 ones.
    OtherChars,
}

impl ForgeryKind {
    pub const ALL: [Self; 12] = [
        Self::Random,
        Self::RandomBody,
        Self::Flipped,
        Self::Spliced,
        Self::OtherNonce,
        Self::OtherTag,
        Self::Shorter,
        Self::Longer,
        Self::OtherSecret,
        Self::OtherKey,
        Self::NonCanonical,
        Self::OtherChars,
    ];
}

/// Makes forged ids from genuine ones.
#[derive(Debug)]
pub struct Forger {
    rng: SeededRng,
    genuine: Vec<String>,
    /// The keys of an unrelated secret.
    foreign: SealKeys,
}

impl Forger {
    /// Creates a forger from at least two genuine ids.
    pub fn new(seed: u64, genuine: Vec<String>) -> Self {
        assert!(genuine.len() > 1, "splicing needs two ids");
        Self { rng: SeededRng::new(seed), genuine, foreign: keys(99) }
    }

    /// Returns a forged id of `kind`, or `None` if the result happens to be genuine.
    pub fn forge(&mut self, kind: ForgeryKind) -> Option<String> {
        let (text, other) = (self.pick_genuine().to_owned(), self.pick_genuine().to_owned());
        let (raw, other) = (decode_id(&text), decode_id(&other));
        let forged = match kind {
            ForgeryKind::Random => encode_id(&self.random_bytes(raw.len())),
            ForgeryKind::RandomBody => {
                let noise = self.random_bytes(raw.len() - HEAD_LEN);
                encode_id(&[&raw[..HEAD_LEN], &noise].concat())
            }
            ForgeryKind::Flipped => encode_id(&self.flip_bits(raw)),
            ForgeryKind::Spliced => {
                let at = self.rng.below(raw.len());
                let from = self.rng.below(other.len());
                encode_id(&[&raw[..at], &other[from..]].concat())
            }
            ForgeryKind::OtherNonce => {
                encode_id(&[&raw[..1], &other[1..HEAD_LEN], &raw[HEAD_LEN..]].concat())
            }
            ForgeryKind::OtherTag => {
                encode_id(&[&raw[..raw.len() - TAG_LEN], &other[other.len() - TAG_LEN..]].concat())
            }
            ForgeryKind::Shorter => encode_id(&raw[..self.rng.below(raw.len())]),
            ForgeryKind::Longer => {
                let len = 1 + self.rng.below(64);
                let noise = self.random_bytes(len);
                encode_id(&[&raw[..], &noise].concat())
            }
            ForgeryKind::OtherSecret => {
                let seed = self.rng.next_u64();
                genuine_id(&self.foreign, seed)
            }
            ForgeryKind::OtherKey => {
                let mut raw = raw;
                raw[0] ^= 1 + self.rng.below(15) as u8;
                encode_id(&raw)
            }
            ForgeryKind::NonCanonical => self.non_canonical(&text),
            ForgeryKind::OtherChars => self.replace_chars(&text),
        };
        (!self.genuine.contains(&forged)).then_some(forged)
    }

    fn pick_genuine(&mut self) -> &str {
        let which = self.rng.below(self.genuine.len());
        &self.genuine[which]
    }

    fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.rng.next_u64() as u8).collect()
    }

    fn flip_bits(&mut self, mut raw: Vec<u8>) -> Vec<u8> {
        for _ in 0..=self.rng.below(8) {
            let at = self.rng.below(raw.len() * 8);
            raw[at / 8] ^= 1 << (at % 8);
        }
        raw
    }

    fn non_canonical(&mut self, text: &str) -> String {
        let padding = "=".repeat(1 + self.rng.below(3));
        // The unused bits of the last character are zero. Setting them gives the same bytes.
        let left_over = match (text.len() - PREFIX.len()) % 4 {
            2 => 4,
            3 => 2,
            _ => return format!("{text}{padding}"),
        };
        if self.rng.below(2) == 0 {
            return format!("{text}{padding}");
        }
        let letters = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let last = text.bytes().next_back().expect("not empty");
        let value = letters.iter().position(|letter| *letter == last).expect("base64url");
        let other = letters[value | (1 + self.rng.below((1 << left_over) - 1))];
        format!("{}{}", &text[..text.len() - 1], char::from(other))
    }

    fn replace_chars(&mut self, text: &str) -> String {
        const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_+/=. ~";
        let mut letters = text.as_bytes().to_vec();
        for _ in 0..=self.rng.below(3) {
            let at = self.rng.below(letters.len());
            let other = self.rng.below(LETTERS.len());
            letters[at] = LETTERS[other];
        }
        String::from_utf8(letters).expect("ASCII")
    }
}

fn keys(seed: u8) -> SealKeys {
    SealKeys::new(&[ClusterSecret::from_entropy([seed; 32])], "ringway")
}

/// Returns a genuine id, distinct for each `number`.
fn genuine_id(keys: &SealKeys, number: u64) -> String {
    let mut rng = SeededRng::new(number);
    let birth = Birth {
        minted_s: 1_790_000_000 + rng.below(1_000_000) as u32,
        opener: NodeRef {
            tag: Tag(rng.next_u64() as u32),
            inc: Incarnation(1_790_000_000_000 + number % 1_000),
        },
        route: RouteId::from_path("/mcp"),
        principal: Principal::ANYONE,
        upstream: Some(UpstreamBirth {
            url: "http://127.0.0.1:3001/mcp".into(),
            // Vary the length to cover every base64 remainder.
            session: format!("{:032x}", rng.next_u64())[rng.below(4)..].into(),
        }),
        fields: Default::default(),
    };
    keys.seal(Nonce(rng.bytes()), &birth).expect("the fields fit in an id")
}

fn decode_id(text: &str) -> Vec<u8> {
    let body = text.strip_prefix(PREFIX).expect("a genuine id");
    BASE64URL_NOPAD.decode(body.as_bytes()).expect("a genuine id")
}

fn encode_id(bytes: &[u8]) -> String {
    format!("{PREFIX}{}", BASE64URL_NOPAD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_forged_id_is_accepted() {
        let both = SealKeys::new(&[7, 8].map(|seed| ClusterSecret::from_entropy([seed; 32])), "ringway");
        let older = keys(8);
        let genuine: Vec<_> =
            (0..64).map(|number| genuine_id(if number % 4 == 0 { &older } else { &both }, number)).collect();
        assert!(genuine.iter().all(|id| both.open(id).is_ok()));

        let mut forger = Forger::new(1, genuine);
        let forged = ForgeryKind::ALL.into_iter().cycle().filter_map(|kind| forger.forge(kind));
        for id in forged.take(50_000) {
            assert!(both.open(&id).is_err(), "{id} was accepted");
        }
    }

    #[test]
    fn every_kind_yields_non_genuine_ids() {
        let genuine: Vec<_> = (0..8).map(|number| genuine_id(&keys(7), number)).collect();
        let mut forger = Forger::new(1, genuine.clone());
        for kind in ForgeryKind::ALL {
            let made: Vec<_> = (0..100).filter_map(|_| forger.forge(kind)).collect();
            assert!(made.len() > 40, "{kind:?}: {}", made.len());
            assert!(made.iter().all(|text| !genuine.contains(text)), "{kind:?}");
        }
    }

    #[test]
    fn non_canonical_ids_decode_to_genuine_bytes() {
        let mut lenient = data_encoding::Specification::new();
        lenient.symbols.push_str("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_");
        lenient.check_trailing_bits = false;
        lenient.ignore.push('=');
        let lenient = lenient.encoding().expect("a specification");
        let genuine: Vec<_> = (0..8).map(|number| genuine_id(&keys(7), number)).collect();
        let mut forger = Forger::new(1, genuine.clone());
        let read = |text: &str| lenient.decode(&text.as_bytes()[PREFIX.len()..]).ok();
        for _ in 0..100 {
            let Some(text) = forger.forge(ForgeryKind::NonCanonical) else { continue };
            let raw = read(&text).expect("lenient base64 decodes the id");
            assert!(genuine.iter().any(|genuine| decode_id(genuine) == raw), "{text} has the bytes of none");
        }
    }
}
