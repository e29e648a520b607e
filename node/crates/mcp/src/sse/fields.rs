//! Reads or edits one field of a stream's events, without buffering.

use super::lines::{LineSplitter, PieceEnd};
use bytes::{Bytes, BytesMut};
use ringway_text::BYTE_ORDER_MARK;

/// The starts of data and id lines. The byte-order mark is optional.
const DATA_START: &[u8] = "\u{feff}data:".as_bytes();
const ID_START: &[u8] = "\u{feff}id:".as_bytes();

/// Recognizes the start of a line that arrives in pieces.
#[derive(Debug, Default)]
struct FieldMatcher {
    matched_len: usize,
    skips_line: bool,
}

impl FieldMatcher {
    /// Consumes a piece of the line. If the line begins with `start`, returns the part of the piece after that.
    #[inline]
    fn value_in<'a>(&mut self, piece: &'a [u8], start: &[u8]) -> Option<&'a [u8]> {
        if self.matched_len == 0 && *piece.first()? != BYTE_ORDER_MARK[0] {
            self.matched_len = BYTE_ORDER_MARK.len();
        }

        let missing = &start[self.matched_len..];
        if self.skips_line || missing.iter().zip(piece).any(|(expected, byte)| expected != byte) {
            self.skips_line = true;
            return None;
        }
        self.matched_len += missing.len().min(piece.len());
        piece.get(missing.len()..)
    }
}

/// Extracts the data of a stream's events.
#[derive(Debug, Default)]
pub(crate) struct DataLines {
    lines: LineSplitter,
    field: FieldMatcher,
}

pub(crate) enum DataChunk<'a> {
    /// Part of an event's data, possibly with extra white space.
    Data(&'a [u8]),
    EndOfEvent,
}

impl DataLines {
    pub(crate) fn feed(&mut self, mut chunk: &[u8], mut on_data: impl FnMut(DataChunk<'_>)) {
        while let Some((piece, end)) = self.lines.take_piece(&mut chunk) {
            if let Some(data) = self.field.value_in(piece, DATA_START) {
                on_data(DataChunk::Data(data));
                if end == PieceEnd::Line {
                    on_data(DataChunk::Data(b"\n"));
                }
            }
            match end {
                PieceEnd::Line => self.field = FieldMatcher::default(),
                PieceEnd::Event => on_data(DataChunk::EndOfEvent),
                PieceEnd::Chunk | PieceEnd::LateLf { .. } => {}
            }
        }
    }
}

/// Finds the last id in a stream.
#[derive(Debug, Default)]
pub(super) struct IdReader {
    lines: LineSplitter,
    field: FieldMatcher,
    /// The value of the current line, if that is an id.
    partial: Option<Vec<u8>>,
    pub(super) id: Option<Vec<u8>>,
}

impl IdReader {
    /// A longer id counts as empty, since few servers would accept it in a header.
    const LEN_MAX: usize = 16 * 1024;

    pub(super) fn feed(&mut self, mut chunk: &[u8]) {
        while let Some((piece, end)) = self.lines.take_piece(&mut chunk) {
            if let Some(value) = self.field.value_in(piece, ID_START) {
                let partial = self.partial.get_or_insert_default();
                partial.extend(value.iter().take(Self::LEN_MAX - partial.len()));
            }
            if end != PieceEnd::Line {
                continue;
            }
            self.field = FieldMatcher::default();
            if let Some(value) = self.partial.take() {
                let id = value.strip_prefix(b" ").unwrap_or(&value);
                self.id = Some(if value.len() < Self::LEN_MAX { id.to_vec() } else { Vec::new() });
            }
        }
    }
}

/// Adds a prefix to every event id of a stream.
#[derive(Debug, Default)]
pub struct IdPrefixer {
    prefix: Box<str>,
    lines: LineSplitter,
    field: FieldMatcher,
    /// Whether the optional space after this line's colon has passed.
    is_after_space: bool,
}

impl IdPrefixer {
    pub fn new(prefix: &str) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }

    /// Consumes a chunk, and returns it with its ids prefixed.
    pub fn advance(&mut self, chunk: Bytes) -> Bytes {
        let mut output = BytesMut::new();
        let mut copied_len = 0;
        let mut rest = &chunk[..];
        while let Some((piece, end)) = self.lines.take_piece(&mut rest) {
            if let Some(id) = self.start_of_id(piece) {
                let offset = id.as_ptr().addr() - chunk.as_ptr().addr();
                output.reserve(chunk.len() - copied_len + self.prefix.len());
                output.extend_from_slice(&chunk[copied_len..offset]);
                output.extend_from_slice(self.prefix.as_bytes());
                copied_len = offset;
            }
            if end == PieceEnd::Line {
                self.field = FieldMatcher::default();
                self.is_after_space = false;
            }
        }

        if output.is_empty() {
            return chunk;
        }
        output.extend_from_slice(&chunk[copied_len..]);
        output.freeze()
    }

    /// Returns the rest of `piece` from the first byte of an id. An empty id resets the last id, and gets no prefix.
    fn start_of_id<'a>(&mut self, piece: &'a [u8]) -> Option<&'a [u8]> {
        let mut id = self.field.value_in(piece, ID_START)?;
        if !self.is_after_space
            && let Some(rest) = id.strip_prefix(b" ")
        {
            self.is_after_space = true;
            id = rest;
        }
        if id.is_empty() {
            return None;
        }
        self.field.skips_line = true;
        Some(id)
    }
}
