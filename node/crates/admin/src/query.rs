//! Reads the query strings of admin requests.

use ringway_gateway::cluster_queries::PAGE_LEN_MAX;

/// Why a query string is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The query does not have this form.
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("{key} must be {expected}")]
    InvalidValue { key: &'static str, expected: &'static str },
    #[error("limit must be a number from 1 to {PAGE_LEN_MAX}")]
    InvalidLimit,
    #[error("name a caller or a route")]
    NoFilter,
    #[error("unknown key {key:?}; known are {known}")]
    UnknownKey { key: String, known: &'static str },
}

/// Parses the value of `limit`.
pub(super) fn parse_limit(text: &str) -> Result<usize, QueryError> {
    text.parse().ok().filter(|limit| (1..=PAGE_LEN_MAX).contains(limit)).ok_or(QueryError::InvalidLimit)
}

pub(super) fn parameter(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// Returns whether the query contains `name=1`.
pub(super) fn has_flag(query: &str, name: &str) -> bool {
    form_urlencoded::parse(query.as_bytes()).any(|(key, value)| key == name && value == "1")
}
