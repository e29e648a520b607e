//! Fuzz target for child process output: lines are independent of chunk boundaries, and each message is one line of
//! JSON.

use super::cuts::split_into_chunks;
use bytes::Bytes;
use ringway_host::stdio::lines::{LineSplitter, LogLineSplitter};
use serde_json::Value;

pub(super) const TOKENS: &[&str] = &[
    "\n",
    "\r\n",
    "\r",
    "{\"a\":1}",
    "{\"jsonrpc\":\"2.0\",\"id\":1,\"result\":{}}",
    "\"\\u00e4\"",
    "[1, 2]",
    " ",
    "\u{feff}",
];

/// Small, so that inputs exceed it.
const LINE_LEN_MAX: usize = 100;

pub fn lines(input: &[u8]) {
    let (text, chunks) = split_into_chunks(input);
    let whole = read_lines(&[text]);
    let split = read_lines(&chunks);
    assert_eq!(whole, split, "the same lines wherever they are cut");
    for line in whole.0 {
        assert!(line.len() <= LINE_LEN_MAX && !line.contains(&b'\n'));
        assert_single_line_json(&line);
    }
    assert_eq!(log_lines(&[text]), log_lines(&chunks));
}

/// Returns the complete lines and the remainder, which is `None` if a line was too long.
fn read_lines(chunks: &[&[u8]]) -> (Vec<Bytes>, Option<Bytes>) {
    let mut lines = LineSplitter::new(LINE_LEN_MAX);
    let mut got = Vec::new();
    for chunk in chunks {
        lines.read_buffer().extend_from_slice(chunk);
        loop {
            match lines.next_line() {
                Ok(Some(line)) => got.push(line),
                Ok(None) => break,
                Err(_) => return (got, None),
            }
        }
    }
    (got, Some(lines.into_remainder()))
}

fn assert_single_line_json(line: &Bytes) {
    let parsed = serde_json::from_slice::<Value>(line);
    for message in ringway_mcp::Message::from_server(line, |_| {}) {
        assert!(ringway_mcp::is_json(&message) && !message.contains(&b'\r'));
        if let Ok(parsed @ Value::Object(_)) = &parsed
            && ringway_mcp::error_code(&message).is_none()
        {
            assert_eq!(&serde_json::from_slice::<Value>(&message).expect("valid JSON"), parsed);
        }
    }
}

fn log_lines(chunks: &[&[u8]]) -> Vec<String> {
    let mut splitter = LogLineSplitter::new(20);
    let mut lines = Vec::new();
    for chunk in chunks {
        splitter.push(chunk, |line| lines.push(line));
    }
    splitter.finish(|line| lines.push(line));
    lines
}
