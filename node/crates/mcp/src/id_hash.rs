//! Matches responses to requests without copying or parsing their ids again.

use super::object::unquote;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A hash of a request id that does not depend on how a server formats the id in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdHash(u64);

impl IdHash {
    pub fn from_json(json: &[u8]) -> Self {
        Self(match (unquote(json), json) {
            (Some(text), _) => xxh3_64_with_seed(&text, 1),
            // JSON-RPC allows no such ids, and the scanner does not report their text.
            (None, [] | [b'[' | b'{', ..]) => 0,
            // JavaScript echoes 1e2 and 100.0 as 100, and Gson echoes 100 as 100.0.
            (None, number) if number == b"-0" || number.iter().any(|byte| b".eE".contains(byte)) => {
                let value = serde_json::from_slice(number).unwrap_or(f64::NAN) + 0.0; // -0 + 0 is 0
                xxh3_64_with_seed(value.to_string().as_bytes(), 0)
            }
            (None, integer) => xxh3_64_with_seed(integer, 0),
        })
    }
}
