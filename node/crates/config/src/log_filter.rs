//! Validates the `log` setting: a level, or per-module filters in `tracing`'s syntax. That syntax takes any unknown
//! word as a module name, and would then log nothing else.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{LevelFilter, ParseError};

/// The crates that log. A bare word counts as a module only if it starts with one of these.
const CRATES: [&str; 10] = [
    "ringway",
    "chitchat",
    "quinn",
    "quinn_proto",
    "quinn_udp",
    "rustls",
    "hyper",
    "hyper_util",
    "h2",
    "mio",
];

/// The target of the warning that a drained node's disk is still needed.
pub const KEPT_STATES_TARGET: &str = "ringway_gateway::events::log::kept_states";

#[derive(Debug, thiserror::Error)]
pub(crate) enum LogFilterError {
    #[error(
        "{0:?} is neither a level (error, warn, info, debug, trace, off) nor a filter such as ringway=debug"
    )]
    UnknownWord(String),
    #[error("{filter:?}: {cause}")]
    Syntax { filter: String, cause: ParseError },
}

/// Normalizes a filter to `tracing`'s spelling.
pub(crate) fn parse_log_filter(raw: &str) -> Result<String, LogFilterError> {
    let raw = raw.trim();
    let parts = raw.split(',').map(str::trim).filter(|part| !part.is_empty());
    let filter = parts.map(parse_directive).collect::<Result<Vec<_>, _>>()?.join(",");
    match EnvFilter::try_new(&filter) {
        Ok(_) => Ok(filter),
        Err(cause) => Err(LogFilterError::Syntax { filter: raw.to_owned(), cause }),
    }
}

fn parse_directive(part: &str) -> Result<String, LogFilterError> {
    if part.contains('[') {
        return Ok(part.to_owned()); // a span filter
    }
    match part.rsplit_once('=') {
        Some((module, word)) => match parse_level(word.trim()) {
            Some(level) => Ok(format!("{}={level}", module.trim())),
            None => Err(LogFilterError::UnknownWord(word.trim().to_owned())),
        },
        None => match parse_level(part) {
            Some(level) => Ok(level.to_string()),
            None if CRATES.contains(&part.split("::").next().unwrap_or_default()) => Ok(part.to_owned()),
            None => Err(LogFilterError::UnknownWord(part.to_owned())),
        },
    }
}

/// Parses a level in any case, including common aliases.
fn parse_level(word: &str) -> Option<LevelFilter> {
    Some(match word.to_ascii_lowercase().as_str() {
        "err" | "fatal" | "critical" => LevelFilter::ERROR,
        "warning" => LevelFilter::WARN,
        "information" | "notice" => LevelFilter::INFO,
        "verbose" => LevelFilter::DEBUG,
        "all" => LevelFilter::TRACE,
        "none" | "silent" => LevelFilter::OFF,
        "" => return None,
        other => return other.parse().ok(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_level_aliases_in_any_case() {
        for (raw, filter) in [
            ("info", "info"),
            ("INFO ", "info"),
            ("warning", "warn"),
            ("Verbose", "debug"),
            ("ringway=DEBUG, quinn = warning,", "ringway=debug,quinn=warn"),
            ("warn,ringway::peer=trace", "warn,ringway::peer=trace"),
            ("ringway", "ringway"),
            ("ringway::front,error", "ringway::front,error"),
            ("off", "off"),
            ("", ""),
            ("warning,ringway[request{id=1}]=debug", "warn,ringway[request{id=1}]=debug"),
        ] {
            assert_eq!(parse_log_filter(raw).expect(raw), filter, "{raw:?}");
        }
    }

    #[test]
    fn rejects_unknown_words_that_would_disable_logging() {
        for raw in ["warnign", "info;debug", "ringway=loud", "ringway=", "info,loud", "ringway[=info"] {
            assert!(parse_log_filter(raw).is_err(), "{raw:?}");
        }
    }
}
