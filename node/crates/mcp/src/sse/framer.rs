//! Cuts a stream of chunks at the ends of its events.

use super::lines::{LineSplitter, PieceEnd};
use bytes::{Bytes, BytesMut};

/// Finds the ends of events, without buffering.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventBoundary(LineSplitter);

impl EventBoundary {
    /// Consumes `chunk` and returns the offset after the last event that ends in it, or 0 if none does.
    pub fn advance(&mut self, chunk: &[u8]) -> usize {
        // Most chunks end with an event, and need no search.
        if chunk.ends_with(b"\n\n") || chunk.ends_with(b"\n\r\n") {
            self.0 = LineSplitter::AtLineStart;
            return chunk.len();
        }

        let mut complete_len = 0;
        while let Some(len) = self.next_end(&chunk[complete_len..]) {
            complete_len += len;
        }
        complete_len
    }

    /// Advances to the end of the first event that ends in `chunk`, or else to the end of the chunk.
    #[inline]
    pub(super) fn next_end(&mut self, chunk: &[u8]) -> Option<usize> {
        let mut rest = chunk;
        loop {
            let (_, end) = self.0.take_piece(&mut rest)?;
            if matches!(end, PieceEnd::Event | PieceEnd::LateLf { ended_event: true }) {
                return Some(chunk.len() - rest.len());
            }
        }
    }
}

/// Holds back an incomplete event until its end arrives. The caller limits the length of [`Self::partial`].
#[derive(Debug, Default)]
pub struct EventFramer {
    boundary: EventBoundary,
    /// Empty while `is_passing_through`.
    partial: BytesMut,
    is_passing_through: bool,
}

/// The output of an [`EventFramer`] for one chunk.
#[derive(Debug)]
pub struct FramedChunk {
    /// Complete events, after the first `tail_len` bytes.
    pub bytes: Bytes,
    /// How many bytes continue an event whose start was taken with [`EventFramer::take_partial`].
    pub tail_len: usize,
}

impl EventFramer {
    /// Consumes a chunk. A chunk of complete events is returned without a copy.
    #[inline]
    pub fn push(&mut self, mut chunk: Bytes) -> FramedChunk {
        let mut tail_len = 0;
        if self.is_passing_through {
            let end = self.boundary.next_end(&chunk);
            self.is_passing_through = end.is_none();
            tail_len = end.unwrap_or(chunk.len());
        }

        let ready_len = tail_len + self.boundary.advance(&chunk[tail_len..]);
        if self.partial.is_empty() && ready_len == chunk.len() {
            return FramedChunk { bytes: chunk, tail_len };
        }

        let mut bytes = chunk.split_to(ready_len);
        if ready_len > 0 && !self.partial.is_empty() {
            self.partial.extend_from_slice(&bytes);
            bytes = std::mem::take(&mut self.partial).freeze();
        }
        self.partial.extend_from_slice(&chunk);
        FramedChunk { bytes, tail_len }
    }

    /// Returns the received part of the incomplete event.
    pub fn partial(&self) -> &[u8] {
        &self.partial
    }

    /// Takes the received part of the incomplete event. The rest of that event will pass through unbuffered.
    pub fn take_partial(&mut self) -> Bytes {
        self.is_passing_through |= !self.partial.is_empty();
        std::mem::take(&mut self.partial).freeze()
    }

    /// Drops the received part of the incomplete event, and expects the start of a new stream.
    pub fn discard_partial(&mut self) {
        self.partial.clear();
        self.boundary = EventBoundary::default();
    }

    /// Returns whether the output so far ends in the middle of an event.
    pub fn is_passing_through(&self) -> bool {
        self.is_passing_through
    }
}
