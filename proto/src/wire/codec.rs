//! Frames: a fixed header, then the [encoded](crate::encoding) message.
//!
//! A frame is `1 (1) | kind (1) | length (4, big endian) | payload`. The payload is the base encoding, followed by
//! [extension fields](super::ExtensionFields). A length over [`PAYLOAD_LEN_MAX`] is rejected before memory is allocated.

use super::{Field, FieldReader, FieldWriter, FrameKind};
use crate::encoding::{self, Malformed, decode_prefix, encode_into};
use serde::{Deserialize, Serialize};

/// The version of the payloads, which nodes name in their handshakes and in gossip.
pub const WIRE_VERSION: u8 = 3;
/// The version of the frame header.
pub const FRAME_VERSION: u8 = 1;
pub const FRAME_HEAD_LEN: usize = 6;
pub const PAYLOAD_LEN_MAX: usize = encoding::LEN_MAX;

/// A message type with its own kind number on the wire.
///
/// Its serialized form is the base encoding, and never changes. Later additions go through the trait's methods.
pub trait WireMessage: Sized {
    const KIND: FrameKind;

    fn write_fields(&self, _: &mut FieldWriter<'_>) {}

    fn apply_fields(&mut self, _: FieldReader<'_>) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The peer uses another version of this protocol.
    #[error("the message has format {0}, this node reads {FRAME_VERSION}")]
    Version(u8),
    #[error("unknown message number {0}")]
    UnknownKind(u8),
    /// A known message, but not one that is allowed here.
    #[error("unexpected message of kind {}", *.0 as u8)]
    Unexpected(FrameKind),
    #[error("the payload has {len} bytes, at most {PAYLOAD_LEN_MAX} are accepted")]
    TooLong { len: usize },
    /// Bytes are missing, left over, or invalid.
    #[error("malformed message")]
    Malformed,
}

impl From<Malformed> for CodecError {
    fn from(Malformed: Malformed) -> Self {
        Self::Malformed
    }
}

/// The first six bytes of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHead {
    pub kind: FrameKind,
    pub len: usize,
}

impl FrameHead {
    pub fn read(bytes: [u8; FRAME_HEAD_LEN]) -> Result<Self, CodecError> {
        let [version, kind, len @ ..] = bytes;
        if version != FRAME_VERSION {
            return Err(CodecError::Version(version));
        }
        let kind = FrameKind::try_from(kind).map_err(|_| CodecError::UnknownKind(kind))?;
        let len = u32::from_be_bytes(len) as usize;
        if len > PAYLOAD_LEN_MAX { Err(CodecError::TooLong { len }) } else { Ok(Self { kind, len }) }
    }

    pub fn write(self) -> [u8; FRAME_HEAD_LEN] {
        let len = u32::try_from(self.len).expect("a payload is at most PAYLOAD_LEN_MAX");
        let [a, b, c, d] = len.to_be_bytes();
        [FRAME_VERSION, self.kind as u8, a, b, c, d]
    }
}

/// Encodes a complete frame.
///
/// # Errors
/// If the payload exceeds [`PAYLOAD_LEN_MAX`].
pub fn encode_frame<M: WireMessage + Serialize>(message: &M) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::with_capacity(1024); // enough for most calls' heads
    bytes.extend_from_slice(&[0; FRAME_HEAD_LEN]);
    encode_into(&mut bytes, message);
    message.write_fields(&mut FieldWriter(&mut bytes));

    let len = bytes.len() - FRAME_HEAD_LEN;
    if len > PAYLOAD_LEN_MAX {
        return Err(CodecError::TooLong { len });
    }
    bytes[..FRAME_HEAD_LEN].copy_from_slice(&FrameHead { kind: M::KIND, len }.write());
    Ok(bytes)
}

/// Decodes a complete frame.
pub fn read<'a, M: WireMessage + Deserialize<'a>>(frame: &'a [u8]) -> Result<M, CodecError> {
    let (head, bytes) = frame.split_first_chunk().ok_or(CodecError::Malformed)?;
    let head = FrameHead::read(*head)?;
    if head.len == bytes.len() { decode_payload(head.kind, bytes) } else { Err(CodecError::Malformed) }
}

/// Decodes a frame's payload; the message borrows from it.
pub fn decode_payload<'a, M: WireMessage + Deserialize<'a>>(
    kind: FrameKind,
    bytes: &'a [u8],
) -> Result<M, CodecError> {
    if kind != M::KIND {
        return Err(CodecError::Unexpected(kind));
    }
    let (mut message, rest): (M, _) = decode_prefix(bytes)?;
    if !rest.is_empty() {
        let fields = FieldReader::parse(rest)?;
        // If the complete message has a variant unknown to this node, keep its substitute.
        if let Some(whole) = fields.get(Field::Whole) {
            message = whole;
        }
        message.apply_fields(fields);
    }
    Ok(message)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::{ExtensionFields, FetchRecord, SessionAccepted};
    use super::*;
    use crate::id::Nonce;
    use proptest::prelude::*;

    pub(crate) fn encoded_fields(message: &impl WireMessage) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.write_fields(&mut FieldWriter(&mut bytes));
        bytes
    }

    /// Asserts that a message encodes to the `golden` hex bytes, and decodes back.
    pub(crate) fn assert_golden<M>(message: &M, golden: &str)
    where
        M: WireMessage + Serialize + Deserialize<'static> + PartialEq + std::fmt::Debug,
    {
        // Leaked, because a decoded message may borrow from its frame.
        let bytes: &[u8] = encode_frame(message).expect("short enough").leak();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, golden, "{:?}: released nodes read these bytes", M::KIND);
        let (head, rest) = bytes.split_first_chunk().expect("a frame has a head");
        let head = FrameHead::read(*head).expect("own head");
        assert_eq!(head.len, rest.len());
        assert_eq!(&decode_payload::<M>(head.kind, rest).expect("own payload"), message);
    }

    #[test]
    fn frame_header_errors_are_specific() {
        assert_eq!(FrameHead::read([2, 1, 0, 0, 0, 0]), Err(CodecError::Version(2)));
        assert_eq!(FrameHead::read([1, 0, 0, 0, 0, 0]), Err(CodecError::UnknownKind(0)));
        assert_eq!(FrameHead::read([1, 1, 0, 2, 0, 1]), Err(CodecError::TooLong { len: 131_073 }));
        let head = FrameHead { kind: FrameKind::Hello, len: 131_072 };
        assert_eq!(FrameHead::read([1, 1, 0, 2, 0, 0]), Ok(head));
    }

    #[test]
    fn ignores_fields_of_later_versions() {
        assert!(encoded_fields(&SessionAccepted {}).is_empty());
        let mut frame = encode_frame(&FetchRecord { nonce: Nonce([9; 12]) }).expect("short enough");
        let mut fields = ExtensionFields::default();
        fields.set_number(60_000, &"a field of a later version");
        fields.set(Field::Whole, &"no message that this version knows");
        frame.extend_from_slice(fields.bytes());

        let len = u32::try_from(frame.len() - FRAME_HEAD_LEN).expect("short");
        frame[2..FRAME_HEAD_LEN].copy_from_slice(&len.to_be_bytes());
        assert_eq!(read(&frame), Ok(FetchRecord { nonce: Nonce([9; 12]) }));
        frame.pop();
        frame[FRAME_HEAD_LEN - 1] -= 1;
        assert_eq!(read::<FetchRecord>(&frame), Err(CodecError::Malformed), "neither a message nor fields");
    }

    proptest! {
        #[test]
        fn decoding_never_panics_or_overallocates(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            for kind in (0..=u8::MAX).flat_map(FrameKind::try_from) {
                let _ = decode_payload::<super::super::ForwardHead<'_>>(kind, &bytes);
                let _ = decode_payload::<super::super::ForwardResponseHead<'_>>(kind, &bytes);
                let _ = decode_payload::<super::super::Hello>(kind, &bytes);
            }
        }
    }
}
