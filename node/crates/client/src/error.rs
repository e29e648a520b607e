//! Why a request has no result.

use serde_json::Value;
use std::fmt;
use std::time::Duration;

/// The characters that are shown of a long error's start and end. The cause often comes last, after a log.
const HEAD_LEN: usize = 500;
const TAIL_LEN: usize = 1_500;

#[derive(Debug)]
pub enum Error {
    /// The connection could not be made, or broke.
    Transport(anyhow::Error),
    /// An HTTP status other than 2xx.
    Status {
        status: u16,
        message: String,
    },
    /// The `error` of a JSON-RPC response.
    Rpc(Value),
    /// The text of a result with `isError`.
    Tool(String),
    /// Like `Tool`, for a call that Ringway has refused because of `calls_per_minute`.
    RateLimited(String),
    /// Like `Tool`, for a call that Ringway has [refused](crate::is_refusal) because its server was replaced.
    Refused(String),
    /// A response that this client can't use.
    Invalid(String),
    Timeout(Duration),
}

impl Error {
    /// Returns the `reason` of Ringway's error -31001.
    pub fn gateway_reason(&self) -> Option<&str> {
        let Self::Rpc(error) = self else { return None };
        error["data"]["reason"].as_str().filter(|_| error["code"] == ringway_mcp::NOT_SERVED)
    }

    pub(crate) fn from_status(status: u16, body: &[u8]) -> Self {
        let json: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = String::from_utf8_lossy(body);
        let message = json["error"]["message"].as_str().or(json["error_description"].as_str());
        Self::Status { status, message: message.unwrap_or(text.trim()).to_owned() }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transport(error) => write!(f, "{error:#}"),
            Self::Status { status, message } => write!(f, "HTTP {status}: {}", abridge(message)),
            Self::Rpc(error) => {
                let message = error["message"].as_str().unwrap_or_default();
                write!(f, "{} (error {})", abridge(message), error["code"])
            }
            Self::RateLimited(text) => write!(f, "refused by `calls_per_minute`: {}", abridge(text)),
            Self::Refused(text) => write!(f, "refused by Ringway: {}", abridge(text)),
            Self::Tool(text) => {
                write!(f, "the tool reported an error: {}", abridge(text))
            }
            Self::Invalid(problem) => f.write_str(&abridge(problem)),
            Self::Timeout(limit) => write!(f, "no response within {limit:?}"),
        }
    }
}

impl std::error::Error for Error {}

fn abridge(text: &str) -> String {
    let mut offsets = text.char_indices().map(|(offset, _)| offset);
    match (offsets.nth(HEAD_LEN), offsets.nth_back(TAIL_LEN - 1)) {
        (Some(head), Some(tail)) => format!("{} [...] {}", &text[..head], &text[tail..]),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_error_keeps_its_start_and_end() {
        let shown = Error::Tool(format!("launch {} path too long", "ä".repeat(9_000))).to_string();
        assert!(shown.contains("launch") && shown.ends_with("path too long") && shown.len() < 5_000);
    }
}
