//! Splits the output of a child into lines.

use bytes::{Buf, Bytes, BytesMut};
use ringway_mcp::{BodyFormat, MessageBuffer};

/// The capacity of a pipe, so that most lines take one read and one copy.
const READ_LEN: usize = 64 * 1024;

/// A line exceeds the limit. The splitter does not recover from this.
#[derive(Debug, PartialEq)]
pub struct LineTooLong;

/// Splits bytes into lines. Each line is a copy, so that it does not keep the read buffer alive.
#[derive(Debug)]
pub struct LineSplitter {
    buffer: BytesMut,
    line: MessageBuffer,
    len_max: usize,
}

impl LineSplitter {
    pub fn new(len_max: usize) -> Self {
        Self { buffer: BytesMut::new(), line: MessageBuffer::for_response(BodyFormat::Json), len_max }
    }

    /// Returns the buffer to read into. Call this only when data is ready, so that an idle session holds no buffer.
    pub fn read_buffer(&mut self) -> &mut BytesMut {
        self.buffer.reserve(READ_LEN);
        &mut self.buffer
    }

    /// Returns the next complete line, without its line break.
    pub fn next_line(&mut self) -> Result<Option<Bytes>, LineTooLong> {
        let end = memchr::memchr(b'\n', &self.buffer);
        let len = end.unwrap_or(self.buffer.len());
        if self.line.len() + len > self.len_max {
            return Err(LineTooLong);
        }

        self.line.push(&self.buffer[..len]);
        if end.is_none() {
            self.buffer = BytesMut::new();
            return Ok(None);
        }

        self.buffer.advance(len + 1);
        Ok(Some(self.line.take_for_replay()))
    }

    /// Returns the unterminated last line.
    pub fn into_remainder(mut self) -> Bytes {
        self.line.push(&self.buffer);
        self.line.take_for_replay()
    }
}

/// Splits bytes into text lines, truncated to a length that suits a log.
#[derive(Debug)]
pub struct LogLineSplitter {
    line: Vec<u8>,
    /// The number of bytes cut off the current line.
    truncated_len: usize,
    len_max: usize,
}

impl LogLineSplitter {
    pub fn new(len_max: usize) -> Self {
        Self { line: Vec::new(), truncated_len: 0, len_max }
    }

    /// Calls `on_line` with every line that these bytes complete.
    pub fn push(&mut self, bytes: &[u8], mut on_line: impl FnMut(String)) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (part, is_whole) = part.strip_suffix(b"\n").map_or((part, false), |part| (part, true));
            let kept = part.len().min(self.len_max - self.line.len());
            self.line.extend_from_slice(&part[..kept]);
            self.truncated_len += part.len() - kept;
            if is_whole {
                self.end_line(&mut on_line);
            }
        }
    }

    /// Completes the current line, if there is one.
    pub fn finish(&mut self, mut on_line: impl FnMut(String)) {
        if !self.line.is_empty() {
            self.end_line(&mut on_line);
        }
    }

    fn end_line(&mut self, on_line: &mut impl FnMut(String)) {
        let mut line = String::from_utf8_lossy(self.line.trim_ascii_end()).into_owned();
        if self.truncated_len > 0 {
            line.push_str(&format!(" ... ({} bytes more)", self.truncated_len));
        }
        self.line.clear();
        self.truncated_len = 0;
        on_line(line);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain_lines(lines: &mut LineSplitter) -> Vec<Bytes> {
        std::iter::from_fn(|| lines.next_line().expect("short lines")).collect()
    }

    #[test]
    fn splits_lines_across_chunk_boundaries() {
        let text = b"{\"a\":1}\n\nsecond\nthird";
        for cut in 0..text.len() {
            let mut lines = LineSplitter::new(10);
            lines.read_buffer().extend_from_slice(&text[..cut]);
            let mut got = drain_lines(&mut lines);
            lines.read_buffer().extend_from_slice(&text[cut..]);
            got.extend(drain_lines(&mut lines));
            assert_eq!(got, [&b"{\"a\":1}"[..], b"", b"second"], "cut at {cut}");
            assert_eq!(lines.into_remainder(), &b"third"[..]);
        }
    }

    #[test]
    fn line_length_limit_is_inclusive() {
        let mut lines = LineSplitter::new(4);
        lines.read_buffer().extend_from_slice(b"1234\n12345");
        assert_eq!(lines.next_line(), Ok(Some(Bytes::from_static(b"1234"))));
        assert_eq!(lines.next_line(), Err(LineTooLong));
        lines.read_buffer().extend_from_slice(b"\n");
        assert_eq!(lines.next_line(), Err(LineTooLong), "it does not recover");
    }

    #[test]
    fn buffer_is_freed_between_reads() {
        let mut lines = LineSplitter::new(1024 * 1024);
        lines.read_buffer().extend_from_slice(&[b'x'; 1024 * 1024]);
        lines.read_buffer().extend_from_slice(b"\nnext");
        assert_eq!(lines.next_line().map(|line| line.map(|line| line.len())), Ok(Some(1024 * 1024)));
        assert_eq!((lines.next_line(), lines.buffer.capacity()), (Ok(None), 0));
        assert_eq!(lines.into_remainder(), &b"next"[..]);
    }

    #[test]
    fn long_log_lines_are_truncated_with_marker() {
        let mut splitter = LogLineSplitter::new(5);
        let mut lines = Vec::new();
        for part in ["one\r\n123", "45", "67\n", "\nend"] {
            splitter.push(part.as_bytes(), |line| lines.push(line));
        }
        splitter.finish(|line| lines.push(line));
        splitter.finish(|line| lines.push(line));
        assert_eq!(lines, ["one", "12345 ... (2 bytes more)", "", "end"]);
    }
}
