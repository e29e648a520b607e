//! Streaming scanner that finds selected fields in a JSON-RPC message of any size, in constant memory.
//!
//! serde needs the whole message, and rejects text that some clients accept: a byte-order mark, Latin-1, `NaN`. This
//! scanner checks the grammar only in containers that lead to a [`JsonField`]. Elsewhere it only tracks strings and
//! brackets.

use super::limits::NAME_LEN_MAX;
use super::nesting::{Nesting, find_quote_in_prefix};
use super::object::unquote;
use ringway_text::BYTE_ORDER_MARK;
use std::ops::Range;

/// Length limit for a reported key or value: a fully escaped name plus its quotes.
const TEXT_LEN_MAX: usize = 6 * NAME_LEN_MAX + 2;
/// The deepest tracked path: batch, message, result, tools, tool.
const PATH_LEN_MAX: usize = 5;

/// The role of a value within a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JsonField {
    Batch,
    #[default]
    Message,
    Id,
    Method,
    Error,
    ErrorCode,
    ErrorMessage,
    ErrorData,
    ErrorReason,
    ErrorStatus,
    ErrorLimit,
    Result,
    IsError,
    ResultType,
    /// A key that occurs in call results but not in tool lists.
    Content,
    Task,
    TaskId,
    TaskStatus,
    /// The call's result inside the response to `tasks/get` (2026-07-28).
    TaskResult,
    TaskIsError,
    Tools,
    Tool,
    ToolName,
    CacheScope,
    Other,
}

impl JsonField {
    #[inline]
    fn child(self, key: &[u8]) -> Self {
        match (self, key) {
            (Self::Message, b"id") => Self::Id,
            (Self::Message, b"method") => Self::Method,
            (Self::Message, b"error") => Self::Error,
            (Self::Message, b"result") => Self::Result,
            (Self::Error, b"code") => Self::ErrorCode,
            (Self::Error, b"message") => Self::ErrorMessage,
            (Self::Error, b"data") => Self::ErrorData,
            (Self::ErrorData, b"reason") => Self::ErrorReason,
            (Self::ErrorData, b"status") => Self::ErrorStatus,
            (Self::ErrorData, b"limit") => Self::ErrorLimit,
            (Self::Result, b"isError") => Self::IsError,
            (Self::Result, b"resultType") => Self::ResultType,
            (Self::Result, b"content" | b"structuredContent" | b"contents" | b"messages") => Self::Content,
            (Self::Result, b"task") => Self::Task,
            (Self::Result | Self::Task, b"taskId") => Self::TaskId,
            (Self::Result, b"status") => Self::TaskStatus,
            (Self::Result, b"result") => Self::TaskResult,
            (Self::TaskResult, b"isError") => Self::TaskIsError,
            (Self::Result, b"tools") => Self::Tools,
            (Self::Result, b"cacheScope") => Self::CacheScope,
            (Self::Tool, b"name") => Self::ToolName,
            _ => Self::Other,
        }
    }

    /// Returns whether this is an object that contains tracked fields.
    fn is_tracked_object(self) -> bool {
        matches!(
            self,
            Self::Message
                | Self::Error
                | Self::ErrorData
                | Self::Result
                | Self::Task
                | Self::TaskResult
                | Self::Tool
        )
    }

    /// Returns the field of the elements, if this is an array that contains tracked fields.
    fn element(self) -> Option<Self> {
        (self == Self::Batch).then_some(Self::Message).or((self == Self::Tools).then_some(Self::Tool))
    }
}

/// Receives the fields of a message in order.
pub(super) trait Visitor {
    /// Called at the start of a value, with its first byte.
    fn begin(&mut self, field: JsonField, first: u8);
    /// Called at the end of a value. `text` is its JSON, or empty for a container or an oversized value.
    fn end(&mut self, field: JsonField, range: Range<usize>, text: &[u8]);
}

#[derive(Debug, Default)]
pub(super) struct Scanner {
    state: ScanState,
    /// The stack of open tracked containers, with their start offsets.
    path: [(JsonField, usize); PATH_LEN_MAX],
    depth: usize,
    /// The field of the current or next value.
    field: JsonField,
    /// The offset of the current key or value.
    start: usize,
    /// The offset of the current chunk.
    offset: usize,
    /// The part of the current key or value that was in earlier chunks.
    partial: Vec<u8>,
    nesting: Nesting,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScanState {
    #[default]
    Start,
    BeforeKey,
    BeforeColon,
    BeforeValue,
    AfterValue,
    Inside(TokenKind),
    Complete,
    Invalid,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenKind {
    Key,
    String,
    /// A number or a bare word such as `true`.
    Literal,
    /// An array or object without tracked fields.
    Container,
}

impl Scanner {
    pub(super) fn feed(&mut self, chunk: &[u8], visitor: &mut impl Visitor) {
        let mut position = 0;
        while let Some(&byte) = chunk.get(position) {
            match self.state {
                ScanState::Invalid => break,
                ScanState::Inside(token) => {
                    position += self.read_token(token, &chunk[position..], self.offset + position, visitor)
                }
                ScanState::BeforeKey if byte == b'"' => {
                    position += self.begin_key(&chunk[position..], self.offset + position)
                }
                ScanState::BeforeColon if byte == b':' => {
                    self.state = ScanState::BeforeValue;
                    position += 1;
                }
                _ if byte.is_ascii_whitespace() => position += 1,
                ScanState::Start
                | ScanState::BeforeKey
                | ScanState::BeforeColon
                | ScanState::BeforeValue
                | ScanState::AfterValue
                | ScanState::Complete => {
                    self.state = self.step(byte, self.offset + position, visitor);
                    // A token includes its first byte.
                    position += usize::from(!matches!(self.state, ScanState::Inside(_)));
                }
            }
        }
        self.offset += chunk.len();
    }

    /// Whether the input so far is only white space.
    pub(super) fn is_blank(&self) -> bool {
        self.state == ScanState::Start
    }

    /// Whether the input so far is exactly one message or batch.
    pub(super) fn is_complete(&self) -> bool {
        self.state == ScanState::Complete
    }

    pub(super) fn is_invalid(&self) -> bool {
        self.state == ScanState::Invalid
    }

    pub(super) fn is_batch(&self) -> bool {
        self.path[0].0 == JsonField::Batch
    }

    #[inline]
    fn parent(&self) -> JsonField {
        self.path.get(self.depth.wrapping_sub(1)).map_or(JsonField::Other, |(field, _)| *field)
    }

    /// Handles the key that begins `rest`, at offset `position`. Returns the number of bytes consumed.
    #[inline]
    fn begin_key(&mut self, rest: &[u8], position: usize) -> usize {
        let content = &rest[1..];
        // Nearly all keys are short, have no escapes, and are followed by their colon in the same chunk.
        if let Some(len) = find_quote_in_prefix(content)
            && content[len..].starts_with(b"\":")
        {
            self.field = self.parent().child(&content[..len]);
            self.state = ScanState::BeforeValue;
            return len + 3;
        }

        self.start = position;
        self.state = ScanState::Inside(TokenKind::Key);
        0
    }

    /// Handles a byte between tokens.
    fn step(&mut self, byte: u8, position: usize, visitor: &mut impl Visitor) -> ScanState {
        self.start = position;
        match (self.state, byte) {
            (ScanState::Start, b'[') => {
                self.field = JsonField::Batch;
                self.begin_value(byte, visitor)
            }
            (ScanState::Start, _) if BYTE_ORDER_MARK.contains(&byte) => ScanState::Start,
            (ScanState::AfterValue, b',') => self.next_entry(),
            (ScanState::BeforeKey | ScanState::AfterValue, b'}') if self.parent().is_tracked_object() => {
                self.close(visitor)
            }
            (ScanState::BeforeValue | ScanState::AfterValue, b']') if !self.parent().is_tracked_object() => {
                self.close(visitor)
            }
            (ScanState::Start, b'{') | (ScanState::BeforeValue, _) => self.begin_value(byte, visitor),
            _ => ScanState::Invalid,
        }
    }

    fn begin_value(&mut self, first: u8, visitor: &mut impl Visitor) -> ScanState {
        visitor.begin(self.field, first);
        match first {
            b'{' if self.field.is_tracked_object() => self.open(),
            b'[' if self.field.element().is_some() => self.open(),
            _ if self.field == JsonField::Message => ScanState::Invalid,
            b'{' | b'[' => ScanState::Inside(TokenKind::Container),
            b'"' => ScanState::Inside(TokenKind::String),
            _ if is_literal(first) => ScanState::Inside(TokenKind::Literal),
            _ => ScanState::Invalid,
        }
    }

    fn open(&mut self) -> ScanState {
        self.path[self.depth] = (self.field, self.start);
        self.depth += 1;
        self.next_entry()
    }

    #[inline]
    fn next_entry(&mut self) -> ScanState {
        let Some(element) = self.parent().element() else { return ScanState::BeforeKey };
        self.field = element;
        ScanState::BeforeValue
    }

    fn close(&mut self, visitor: &mut impl Visitor) -> ScanState {
        self.depth -= 1;
        let (field, start) = self.path[self.depth];
        visitor.end(field, start..self.start + 1, &[]);
        if self.depth == 0 { ScanState::Complete } else { ScanState::AfterValue }
    }

    /// Returns how many bytes of `rest`, which begins at offset `position`, belong to the token.
    fn read_token(
        &mut self,
        token: TokenKind,
        rest: &[u8],
        position: usize,
        visitor: &mut impl Visitor,
    ) -> usize {
        let end = match token {
            TokenKind::Literal => rest.iter().position(|byte| !is_literal(*byte)),
            TokenKind::Key | TokenKind::String | TokenKind::Container => self.nesting.find_end(rest),
        };
        let len = end.unwrap_or(rest.len());
        let range = self.start..position + len;
        let text = if token == TokenKind::Container || range.len() > TEXT_LEN_MAX {
            &[]
        } else if end.is_some() && self.partial.is_empty() {
            &rest[..len]
        } else {
            self.partial.extend_from_slice(&rest[..len]);
            &self.partial[..]
        };
        if end.is_none() {
            return len;
        }

        if token == TokenKind::Key {
            self.field = self.parent().child(&unquote(text).unwrap_or_default());
            self.state = ScanState::BeforeColon;
        } else {
            visitor.end(self.field, range, text);
            self.state = ScanState::AfterValue;
        }
        self.partial.clear();
        len
    }
}

#[inline]
fn is_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'+' | b'.')
}
