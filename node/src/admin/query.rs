//! Reads the query strings of admin requests.

/// Returns whether the query contains `name=1`.
pub(super) fn has_flag(query: &str, name: &str) -> bool {
    form_urlencoded::parse(query.as_bytes()).any(|(key, value)| key == name && value == "1")
}
