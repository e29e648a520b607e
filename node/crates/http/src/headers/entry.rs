//! The layout of one header in the buffer of [`Headers`](super::Headers): a fixed prefix, then the header's HTTP/1.1
//! line, `name: value\r\n`.

use super::field::{FieldName, FieldValue};

const PREFIX_LEN: usize = 8;
const SEPARATOR: &[u8] = b": ";
const LINE_END: &[u8] = b"\r\n";
/// The bytes of an entry besides its name and value.
pub(super) const OVERHEAD: usize = PREFIX_LEN + SEPARATOR.len() + LINE_END.len();

/// A 6-bit hash of a name that ignores case. The compiler computes the tags of constant names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Tag(u8);

impl Tag {
    #[inline]
    pub(super) const fn of(name: &[u8]) -> Self {
        // Gives the usual headers of MCP traffic distinct tags. A collision costs only a comparison.
        const MULTIPLIER: u32 = 0x1015_1d6b;
        let len = name.len();
        if len == 0 {
            return Self(0);
        }
        let sample = u32::from_le_bytes([name[0], name[len / 2], name[len - 1], len as u8]) | 0x20_2020;
        Self((sample.wrapping_mul(MULTIPLIER) >> 26) as u8)
    }

    /// Returns the tag's bit in a set of tags.
    #[inline]
    pub(super) const fn bit(self) -> u64 {
        1 << (self.0 % 64)
    }
}

#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    /// The tag, the sensitive flag, the name's length (16 bits) and the line's length (32 bits).
    prefix: &'a [u8; PREFIX_LEN],
    pub(super) line: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Appends an entry for a valid name of any case, and returns its tag.
    pub(super) fn write(buffer: &mut Vec<u8>, name: &[u8], value: &FieldValue, is_sensitive: bool) -> Tag {
        let tag = Tag::of(name);
        let len = OVERHEAD + name.len() + value.len();
        let [a, b] = u16::try_from(name.len()).expect("valid names are below 64 KiB").to_le_bytes();
        let [c, d, e, f] = u32::try_from(len - PREFIX_LEN).expect("heads are below 4 GiB").to_le_bytes();
        buffer.reserve(len);
        buffer.extend_from_slice(&[tag.0, is_sensitive.into(), a, b, c, d, e, f]);
        buffer.extend(name.iter().map(u8::to_ascii_lowercase));
        buffer.extend_from_slice(SEPARATOR);
        buffer.extend_from_slice(value.as_bytes());
        buffer.extend_from_slice(LINE_END);
        tag
    }

    /// Reads the entry at the start of `buffer`, and advances past it.
    #[inline]
    pub(super) fn read(buffer: &mut &'a [u8]) -> Option<Self> {
        let (prefix, rest) = buffer.split_first_chunk::<PREFIX_LEN>()?;
        let [_, _, _, _, line_len @ ..] = *prefix;
        let line;
        (line, *buffer) = rest.split_at_checked(u32::from_le_bytes(line_len) as usize)?;
        Some(Self { prefix, line })
    }

    /// Returns the entry's length in the buffer.
    pub(super) fn len(self) -> usize {
        PREFIX_LEN + self.line.len()
    }

    pub(super) fn tag(self) -> Tag {
        Tag(self.prefix[0])
    }

    pub(super) fn is_sensitive(self) -> bool {
        self.prefix[1] != 0
    }

    fn name_len(self) -> usize {
        u16::from_le_bytes([self.prefix[2], self.prefix[3]]).into()
    }

    pub(super) fn name(self) -> &'a FieldName {
        FieldName::from_valid(&self.line[..self.name_len()])
    }

    pub(super) fn value(self) -> &'a FieldValue {
        FieldValue::from_valid(
            &self.line[self.name_len() + SEPARATOR.len()..self.line.len() - LINE_END.len()],
        )
    }

    /// Returns whether this entry has `name`, whose tag is `tag`.
    #[inline]
    pub(super) fn is_named(self, tag: Tag, name: &[u8]) -> bool {
        self.tag() == tag && {
            let own = self.name().as_bytes();
            own == name || own.eq_ignore_ascii_case(name)
        }
    }
}
