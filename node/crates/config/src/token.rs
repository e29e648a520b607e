//! The admin token setting.

use ringway_text::DecodeError;
use std::fmt;
use std::path::PathBuf;

#[derive(derive_more::Display)]
pub enum AdminToken {
    /// A file, reloaded when it changes.
    #[display("{}", _0.display())]
    InFile(PathBuf),
    #[display("none")]
    Inline(String),
}

/// Omits the token.
impl fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// 16 characters of base64 are 96 bits, which can't be guessed.
const TOKEN_LEN_MIN: usize = 16;
const TOKEN_LEN_MAX: usize = 512;

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AdminTokenError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(
        "the token must be one line of {TOKEN_LEN_MIN} to {TOKEN_LEN_MAX} visible ASCII characters \
         (such as `openssl rand -hex 32` prints)"
    )]
    Malformed,
}

/// Parses the admin token: one line of visible ASCII characters.
pub fn parse_admin_token(content: &[u8]) -> Result<String, AdminTokenError> {
    let text = ringway_text::decode_text(content)?;
    let text = text.trim();
    let is_plain = text.bytes().all(|b| b.is_ascii_graphic());
    match text.len() {
        TOKEN_LEN_MIN..=TOKEN_LEN_MAX if is_plain => Ok(text.to_owned()),
        _ => Err(AdminTokenError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_malformed_admin_token() {
        for bad in ["", "short", "0123456789 abcdef", "0123456789abcde\u{e4}"] {
            assert!(parse_admin_token(bad.as_bytes()).is_err(), "{bad:?}");
        }
    }
}
