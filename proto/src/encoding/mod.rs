//! Floor 0: values as bytes, and the fields that later versions add to them. The only file that names bincode.

mod fields;

pub(crate) use fields::find;
pub use fields::{Field, Fields};

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The longest encoded value: twice the 64 KiB of headers that are accepted from clients, so that every accepted request can be
/// forwarded. Decoding reserves no more than that for any length that it reads.
pub(crate) const LEN_MAX: usize = 128 * 1024;

const CONFIG: Configuration<LittleEndian, Varint, Limit<LEN_MAX>> =
    bincode::config::standard().with_limit::<LEN_MAX>();

/// Bytes are missing, left over, or invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("malformed")
    }
}

/// Appends a value.
pub(crate) fn pack_into(out: &mut Vec<u8>, value: &impl Serialize) {
    bincode::serde::encode_into_std_write(value, out, CONFIG).expect("writing to memory can't fail");
}

/// Decodes a value that must take all of `bytes`.
pub(crate) fn unpack<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    match unpack_first(bytes) {
        Ok((value, [])) => Ok(value),
        Ok(_) | Err(_) => Err(Malformed),
    }
}

/// Decodes a value that is not limited to one frame.
pub(crate) fn unpack_large<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    match bincode::serde::borrow_decode_from_slice(bytes, CONFIG.with_limit::<{ 1 << 31 }>()) {
        Ok((value, len)) if len == bytes.len() => Ok(value),
        Ok(_) | Err(_) => Err(Malformed),
    }
}

/// Decodes a value, and returns the bytes after it.
pub(crate) fn unpack_first<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Malformed> {
    let read = bincode::serde::borrow_decode_from_slice(bytes, CONFIG);
    let (value, len) = read.map_err(|_| Malformed)?;
    Ok((value, &bytes[len..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_bytes_are_refused() {
        assert_eq!(unpack::<u8>(&[1, 2]), Err(Malformed));
        assert_eq!(unpack::<u8>(&[]), Err(Malformed));
    }
}
