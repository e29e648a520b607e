//! Converts text that people read or write.
//!
//! Decodes text files, and escapes untrusted text for display.

use encoding_rs::{Encoding, UTF_8};
use std::borrow::Cow;
use std::fmt::{Display, Write};
use std::io;
use std::path::Path;

/// The UTF-8 byte-order mark, which some programs prepend to text.
pub const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A file has bytes that are no text.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("it is not text in UTF-8 or UTF-16: save it as UTF-8")]
pub struct DecodeError;

/// Decodes a file as UTF-8, or as its byte-order mark says.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed { Err(DecodeError) } else { Ok(text) }
}

/// Like [`decode_text`], but replaces malformed bytes with U+FFFD, for a file whose other lines must still apply.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Reads a file with [`decode_text`].
pub fn read_text(file: &Path) -> io::Result<String> {
    decode_text(&std::fs::read(file)?).map(String::from).map_err(io::Error::other)
}

/// Encodes the edited text of a file as UTF-8. A byte-order mark stays, since Windows programs may need it.
pub fn encode_edited(original: &[u8], text: &str) -> Vec<u8> {
    let mark = if Encoding::for_bom(original).is_some() { BYTE_ORDER_MARK } else { b"" };
    [mark, text.as_bytes()].concat()
}

/// Removes a leading byte-order mark from a message, which its protocol requires to be UTF-8.
pub fn strip_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes)
}

/// Joins items with commas, for a log field or a message.
pub fn join_list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Returns whether `c` is a control or format character, which can move the cursor, change colours, or hide or reorder
/// text.
pub fn is_unprintable(c: char) -> bool {
    let is_format = matches!(
        c,
        '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}'
            | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}'
    );
    is_format || (c.is_control() && c != '\t')
}

/// Escapes unprintable characters, as in `\u{1b}`, so that the text is one safe line for a terminal.
pub fn escape_unprintable(text: &str) -> Cow<'_, str> {
    escape_with(text, |out, c| out.extend(c.escape_default()))
}

/// Escapes unprintable characters in JSON without changing its value.
pub fn escape_unprintable_json(json: &str) -> Cow<'_, str> {
    escape_with(json, |out, c| {
        for unit in c.encode_utf16(&mut [0; 2]) {
            let _ = write!(out, "\\u{unit:04x}"); // writing to a string never fails
        }
    })
}

fn escape_with(text: &str, escape: impl Fn(&mut String, char)) -> Cow<'_, str> {
    // Fast path for printable ASCII.
    let is_plain = text.bytes().fold(true, |is_plain, byte| is_plain & (b' '..=b'~').contains(&byte));
    if is_plain || !text.contains(is_unprintable) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_unprintable(c) { escape(&mut out, c) } else { out.push(c) }
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_and_format_characters() {
        for (text, escaped) in [
            ("caf\u{e9}\t\u{4f60}\u{597d} \"\\\"", "caf\u{e9}\t\u{4f60}\u{597d} \"\\\""),
            ("\u{1b}[31mred", "\\u{1b}[31mred"),
            ("a\r\nFAKE", "a\\r\\nFAKE"),
            ("\u{9b}31m", "\\u{9b}31m"),
            ("ad\u{200b}min \u{202e}gnp.exe", "ad\\u{200b}min \\u{202e}gnp.exe"),
        ] {
            assert_eq!(escape_unprintable(text), escaped);
        }
        let json = serde_json::json!({ "name": "\u{9b}a\u{2028}\u{e0041}" });
        let escaped = escape_unprintable_json(&json.to_string()).into_owned();
        assert!(
            escaped.is_ascii() && serde_json::from_str::<serde_json::Value>(&escaped).expect("JSON") == json
        );
    }

    #[test]
    fn decodes_files_as_editors_and_powershell_save_them() {
        for bytes in
            [&b"\xc3\xa4\n"[..], b"\xef\xbb\xbf\xc3\xa4\n", b"\xff\xfe\xe4\0\n\0", b"\xfe\xff\0\xe4\0\n"]
        {
            assert_eq!(decode_text(bytes).as_deref(), Ok("\u{e4}\n"));
            assert_eq!(decode_text(&encode_edited(bytes, "new")).as_deref(), Ok("new"));
        }
        assert_eq!(decode_text(b"\xe4\n"), Err(DecodeError));
        assert_eq!(decode_lossy(b"\xe4\n"), "\u{fffd}\n");
    }
}
