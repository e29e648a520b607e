//! Layer 0: binary encoding, and the extension fields of later versions. No other module uses bincode.

mod fields;

pub use fields::{ExtensionFields, Field, FieldReader, FieldWriter};

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::{Deserialize, Serialize};

/// The maximum size of an encoded value, and of any allocation while decoding. Twice the 64 KiB of headers accepted
/// from clients, so that every accepted request can be forwarded.
pub(crate) const LEN_MAX: usize = 128 * 1024;

const CONFIG: Configuration<LittleEndian, Varint, Limit<LEN_MAX>> =
    bincode::config::standard().with_limit::<LEN_MAX>();

/// Bytes are missing, left over, or invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed")]
pub struct Malformed;

/// Encodes a value, appending it to `out`.
pub(crate) fn encode_into(out: &mut Vec<u8>, value: &impl Serialize) {
    bincode::serde::encode_into_writer(value, Appender(out), CONFIG).expect("writing to memory can't fail");
}

/// Faster than bincode's adapter for `io::Write`, which counts bytes and converts errors.
struct Appender<'a>(&'a mut Vec<u8>);

impl bincode::enc::write::Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Decodes a value that must take all of `bytes`.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    match decode_prefix(bytes) {
        Ok((value, [])) => Ok(value),
        Ok(_) | Err(_) => Err(Malformed),
    }
}

/// Decodes a value, and returns the bytes after it.
pub(crate) fn decode_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Malformed> {
    let read = bincode::serde::borrow_decode_from_slice(bytes, CONFIG);
    let (value, len) = read.map_err(|_| Malformed)?;
    Ok((value, &bytes[len..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_leftover_and_missing_bytes() {
        assert_eq!(decode::<u8>(&[1, 2]), Err(Malformed));
        assert_eq!(decode::<u8>(&[]), Err(Malformed));
    }
}
