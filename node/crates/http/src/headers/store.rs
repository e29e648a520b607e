//! The memory of a header list: one buffer that holds an index of fixed-size records, then the text that they
//! point into: the values, and the names that are not [known](super::known).

use super::field::{FieldName, FieldValue};
use super::known::NameId;
use std::ops::Range;

/// The name's id, the sensitive flag, the name's length (16 bits), and three offsets (32 bits): of the name, the value
/// and the value's end.
type Record = [u8; RECORD_LEN];
const RECORD_LEN: usize = 16;

/// Room for the headers that a node adds to a message.
const SPARE_COUNT: usize = 7;
const SPARE_TEXT_LEN: usize = 256;

#[derive(Clone, Default)]
pub(super) struct Store {
    buffer: Vec<u8>,
    /// The used and the reserved bytes of the index.
    index_len: u32,
    index_capacity: u32,
    /// The set of the records' name ids.
    ids: u64,
}

/// One header in a [`Store`].
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    record: &'a Record,
    buffer: &'a [u8],
}

impl<'a> Entry<'a> {
    #[inline]
    pub(super) fn id(self) -> NameId {
        NameId(self.record[0])
    }

    pub(super) fn is_sensitive(self) -> bool {
        self.record[1] != 0
    }

    #[inline]
    fn offset(self, nth: usize) -> usize {
        u32::from_le_bytes(self.record.as_chunks().0[nth + 1]) as usize
    }

    /// Returns the name, or nothing if the name is known.
    #[inline]
    fn custom_name(self) -> &'a [u8] {
        &self.buffer[self.offset(0)..][..u16::from_le_bytes([self.record[2], self.record[3]]).into()]
    }

    #[inline]
    pub(super) fn name(self) -> &'a FieldName {
        FieldName::from_valid(if self.id() == NameId::OTHER { self.custom_name() } else { self.id().name() })
    }

    #[inline]
    pub(super) fn value(self) -> &'a FieldValue {
        FieldValue::from_valid(&self.buffer[self.offset(1)..self.offset(2)])
    }
}

impl Store {
    /// Allocates for `count` headers with `text_len` bytes, and for a few more.
    pub(super) fn with_spare_capacity(count: usize, text_len: usize) -> Self {
        Self::with_capacity(count + SPARE_COUNT, text_len + SPARE_TEXT_LEN)
    }

    fn with_capacity(count: usize, text_len: usize) -> Self {
        let mut buffer = Vec::with_capacity(count * RECORD_LEN + text_len);
        assert!(u32::try_from(buffer.capacity()).is_ok(), "heads are far below 4 GiB");
        buffer.resize(count * RECORD_LEN, 0);
        Self { index_len: 0, index_capacity: buffer.len() as u32, ids: 0, buffer }
    }

    /// Copies a whole `head`, and indexes the headers that httparse has found in it. Returns `None` if a name is too
    /// long.
    pub(super) fn from_head(head: &[u8], parsed: &[httparse::Header<'_>]) -> Option<Self> {
        let mut store = Self::with_spare_capacity(parsed.len(), head.len());
        let copy_at = store.buffer.len();
        store.buffer.extend_from_slice(head);
        let in_copy = |part: &[u8]| {
            let start = copy_at + (part.as_ptr().addr() - head.as_ptr().addr());
            start..start + part.len()
        };
        for header in parsed {
            u16::try_from(header.name.len()).ok()?;
            let name = header.name.as_bytes();
            store.push_record(NameId::of_token(name), in_copy(name), in_copy(header.value), false);
        }
        Some(store)
    }

    pub(super) fn clone_with_spare_capacity(&self) -> Self {
        let mut buffer = Vec::with_capacity(self.buffer.len() + SPARE_TEXT_LEN);
        buffer.extend_from_slice(&self.buffer);
        Self { buffer, ..*self }
    }

    /// Moves the headers to a new buffer, without the text of removed ones, and with the given room.
    #[cold]
    pub(super) fn rebuild(&mut self, room_count: usize, room_text_len: usize) {
        let text_len: usize =
            self.entries().map(|entry| entry.custom_name().len() + entry.value().len()).sum();
        let mut rebuilt = Self::with_capacity(self.len() + room_count, text_len + room_text_len);
        for entry in self.entries() {
            rebuilt.push(entry.id(), entry.custom_name(), entry.value(), entry.is_sensitive());
        }
        *self = rebuilt;
    }

    pub(super) fn len(&self) -> usize {
        self.index_len as usize / RECORD_LEN
    }

    /// Returns the bytes after the index, which include all values and unknown names.
    #[inline]
    pub(super) fn text(&self) -> &[u8] {
        &self.buffer[self.index_capacity as usize..]
    }

    /// Returns whether any header's name is in the set `ids`.
    #[inline(always)]
    pub(super) fn has_any(&self, ids: u64) -> bool {
        self.ids & ids != 0
    }

    #[inline]
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.entries_if(true)
    }

    /// Returns all entries if `are_wanted`, and otherwise an empty iterator.
    #[inline(always)]
    pub(super) fn entries_if(&self, are_wanted: bool) -> impl Iterator<Item = Entry<'_>> {
        let records = if are_wanted { self.buffer[..self.index_len as usize].as_chunks().0 } else { &[] };
        records.iter().map(|record| Entry { record, buffer: &self.buffer })
    }

    /// Appends a header with a valid `name` of any case, which is ignored if `id` is known.
    #[inline(always)]
    pub(super) fn push(&mut self, id: NameId, name: &[u8], value: &FieldValue, is_sensitive: bool) {
        let name = if id == NameId::OTHER { name } else { &[] };
        let text_len = name.len() + value.len();
        if self.index_len == self.index_capacity || self.buffer.capacity() - self.buffer.len() < text_len {
            self.rebuild(self.len() + SPARE_COUNT, self.text().len() / 2 + text_len + SPARE_TEXT_LEN);
        }
        let start = self.buffer.len();
        if id == NameId::OTHER {
            self.buffer.extend_from_slice(name);
        }
        let middle = self.buffer.len();
        self.buffer.extend_from_slice(value.as_bytes());
        self.push_record(id, start..middle, middle..self.buffer.len(), is_sensitive);
    }

    /// Indexes a header whose text is in the buffer. The index must have room.
    #[inline(always)]
    fn push_record(&mut self, id: NameId, name: Range<usize>, value: Range<usize>, is_sensitive: bool) {
        let mut name_len = [0; 2];
        if id == NameId::OTHER {
            self.buffer[name.clone()].make_ascii_lowercase();
            name_len = (name.len() as u16).to_le_bytes();
        }
        let offset = |index: usize| (index as u32).to_le_bytes();
        let flags = [id.0, is_sensitive.into(), name_len[0], name_len[1]];
        let record = [flags, offset(name.start), offset(value.start), offset(value.end)];
        self.buffer[self.index_len as usize..][..RECORD_LEN].copy_from_slice(record.as_flattened());
        self.index_len += RECORD_LEN as u32;
        self.ids |= id.bit();
    }

    /// Removes the headers that `keep` rejects. Their text stays until the next [`rebuild`](Self::rebuild).
    #[inline]
    pub(super) fn retain(&mut self, mut keep: impl FnMut(Entry<'_>) -> bool) {
        let mut kept_len = 0;
        self.ids = 0;
        for index in (0..self.index_len as usize).step_by(RECORD_LEN) {
            let record: Record = *self.buffer[index..].first_chunk().expect("within the index");
            let entry = Entry { record: &record, buffer: &self.buffer };
            if keep(entry) {
                self.ids |= entry.id().bit();
                self.buffer[kept_len..][..RECORD_LEN].copy_from_slice(&record);
                kept_len += RECORD_LEN;
            }
        }
        self.index_len = kept_len as u32;
    }

    /// Removes the headers with a known name, faster than [`retain`](Self::retain).
    #[inline]
    pub(super) fn remove_known(&mut self, id: NameId) {
        let records = self.buffer[..self.index_len as usize].as_chunks_mut::<RECORD_LEN>().0;
        let first = records.iter().take_while(|record| record[0] != id.0).count();
        let mut kept = first;
        for index in first..records.len() {
            if records[index][0] != id.0 {
                records[kept] = records[index];
                kept += 1;
            }
        }
        self.index_len = (kept * RECORD_LEN) as u32;
        self.ids &= !id.bit();
    }
}
