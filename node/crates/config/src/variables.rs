//! Settings from the environment: `RINGWAY_LISTEN` is the key `listen`, and so on for every key.

use super::keys;
use super::paths::resolve_path;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::PathBuf;

const PREFIX: &str = "RINGWAY_";

/// Returns whether a variable must be hidden from child processes. As in [`Variables`], the key's case is ignored.
pub fn is_confidential(name: &OsStr) -> bool {
    let key = name.as_encoded_bytes().strip_prefix(PREFIX.as_bytes());
    key.and_then(keys::by_variable).is_some_and(|key| key.is_confidential)
}

/// Returns whether a variable has the `RINGWAY_` prefix.
pub fn is_setting(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(PREFIX.as_bytes())
}

pub(super) fn variable_name(key: &str) -> String {
    format!("{PREFIX}{}", key.to_ascii_uppercase())
}

/// The `RINGWAY_` environment variables, by config key. Empty ones count as unset, because Compose expands unknown
/// variables to empty strings.
#[derive(Clone, Default)]
pub struct Variables(BTreeMap<String, String>);

impl Variables {
    pub fn from_env() -> Self {
        Self::read(std::env::vars_os())
    }

    pub(super) fn read(all: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let settings = all.into_iter().filter_map(|(name, value)| {
            let key = name.to_str()?.strip_prefix(PREFIX)?.to_ascii_lowercase();
            Some((key, value.to_string_lossy().trim().to_owned()))
        });
        Self(settings.collect())
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn is_set_to_nothing(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(String::is_empty)
    }

    pub fn path(&self, key: &str) -> Option<PathBuf> {
        Some(resolve_path(None, self.get(key)?))
    }

    /// Removes `RINGWAY_ADMIN` if it is a URL, which names a node to query and no address to listen at.
    pub fn without_admin_url(mut self) -> Self {
        self.0.retain(|key, value| key != "admin" || !value.contains("://"));
        self
    }

    /// Returns the variables that match no setting, probably typos. Skips those that Kubernetes and Docker set for a
    /// service named `ringway`.
    pub fn unknown_names(&self) -> impl Iterator<Item = String> {
        let is_service_variable = |key: &str| key.split('_').any(|word| matches!(word, "service" | "port"));
        let unknown = self
            .0
            .keys()
            .filter(|key| self.get(key).is_some() && keys::by_variable(key.as_bytes()).is_none());
        unknown.filter(move |key| !is_service_variable(key)).map(|key| variable_name(key))
    }
}

/// Omits the values, since some are secrets.
impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables<const N: usize>(all: [(&str, &str); N]) -> Variables {
        Variables::read(all.map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn admin_variable_is_ignored_only_if_it_is_a_url() {
        for (value, is_kept) in [("http://gw:9400", false), ("0.0.0.0:9400", true), ("typo", true)] {
            assert_eq!(
                variables([("RINGWAY_ADMIN", value)]).without_admin_url().get("admin").is_some(),
                is_kept
            );
        }
    }

    #[test]
    fn empty_variable_counts_as_unset() {
        let read = variables([("RINGWAY_LISTEN", ""), ("RINGWAY_PEER", " 10.0.0.1:7400\n"), ("LISTEN", "x")]);
        assert_eq!((read.get("listen"), read.get("peer")), (None, Some("10.0.0.1:7400")));
    }

    #[test]
    fn reports_mistyped_variables_but_not_service_variables() {
        let read = variables([
            ("RINGWAY_LISTN", "x"),
            ("RINGWAY_LISTEN", "x"),
            ("RINGWAY_MAX_CONNECTIONS", "9"),
            ("RINGWAY_SECRET", "x"),
            (ringway_os::sys::SYSTEM_ENV_VAR, "portable"),
            ("RINGWAY_PORT", "tcp://10.0.0.1:8080"),
            ("RINGWAY_SERVICE_HOST", "10.0.0.1"),
            ("RINGWAY_PORT_8080_TCP_ADDR", "10.0.0.1"),
            ("RINGWAY_ADMIN_SERVICE_PORT_HTTP", "9400"),
        ]);
        assert_eq!(read.unknown_names().collect::<Vec<_>>(), ["RINGWAY_LISTN"]);
    }

    #[test]
    fn confidential_variables_match_in_any_case() {
        let confidential = ["RINGWAY_SECRET", "RINGWAY_Secret", "RINGWAY_ADMIN_TOKEN", "RINGWAY_ROUTE"];
        let others = ["RINGWAY_SECRET_FILE", "RINGWAY_SESSION", "SECRET"];
        assert!(confidential.iter().all(|name| is_confidential(name.as_ref())));
        assert!(!others.iter().any(|name| is_confidential(name.as_ref())));
    }

    #[test]
    fn debug_output_omits_values() {
        let shown = format!("{:?}", variables([("RINGWAY_SECRET", "hidden"), ("RINGWAY_NAME", "a")]));
        assert_eq!(shown, r#"{"name", "secret"}"#);
    }
}
