//! The files of a state folder that are neither saved nor restored.

use super::home::SAVED_HOME;
use std::sync::Arc;
use wildmatch::WildMatch;

/// The locks of Chromium and PostgreSQL, which name a host or a process and would lock out the next server. Ringway
/// itself makes sure that a state has one server.
const LOCKS: [&str; 4] = ["SingletonLock", "SingletonSocket", "SingletonCookie", "postmaster.pid"];
/// The web caches of Chromium and Firefox in a saved home, which would outgrow `max_state_bytes`.
const BROWSER_CACHES: [&str; 3] = ["/Default/Cache", "/Default/Code Cache", "/cache2/entries"];

/// The package caches in the home of a server that may not change the node's.
pub const OWN_DOWNLOADS: &str = ".cache/ringway-downloads";

/// The built-in exclusions, and the patterns of a route's `state_exclude`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExcludedFiles(Arc<[Pattern]>);

impl Eq for ExcludedFiles {}

#[derive(Debug, PartialEq)]
struct Pattern {
    /// Whether the first name must be directly in the folder.
    is_anchored: bool,
    names: Vec<WildMatch>,
}

impl Pattern {
    fn new(text: &str) -> Self {
        let text = text.trim_end_matches('/');
        let starts = ["{state}/", "./", "/", "**/"];
        let relative = starts.iter().find_map(|start| text.strip_prefix(start)).unwrap_or(text);
        Self {
            is_anchored: text.contains('/') && !text.starts_with("**/"),
            names: relative.split('/').map(WildMatch::new).collect(),
        }
    }

    fn matches(&self, path: &str) -> bool {
        let mut names = path.rsplit('/');
        self.names.iter().rev().all(|pattern| names.next().is_some_and(|name| pattern.matches(name)))
            && (!self.is_anchored || names.next().is_none())
    }
}

impl ExcludedFiles {
    /// As in `.gitignore`, a pattern with an inner or leading slash starts at the folder, and any other pattern matches
    /// a name at any depth.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Self {
        Self(patterns.into_iter().map(Pattern::new).collect())
    }

    /// Returns whether the entry at the relative `path` is excluded, provided that its directory is not.
    pub fn matches(&self, path: &[u8]) -> bool {
        let path = String::from_utf8_lossy(path);
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_in_home = path.split('/').next() == Some(SAVED_HOME);
        LOCKS.contains(&name)
            || (is_in_home
                && BROWSER_CACHES.iter().chain([&OWN_DOWNLOADS]).any(|cache| path.ends_with(cache)))
            || self.0.iter().any(|pattern| pattern.matches(&path))
    }

    /// Returns the route's patterns in a canonical form.
    pub(super) fn patterns(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|Pattern { is_anchored, names }| {
            let start = if *is_anchored { "." } else { "**" };
            names.iter().fold(start.to_owned(), |path, name| format!("{path}/{name}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_names_paths_and_known_locks() {
        let excluded = ExcludedFiles::new(["*.pid", "tmp/", "/top", "{state}/db/*lock", "**/logs/old"]);
        for path in [
            "a/b.pid",
            "a/tmp",
            "top",
            "db/lock",
            "logs/old",
            "a/logs/old",
            "a/SingletonLock",
            ".home/a/Default/Cache",
        ] {
            assert!(excluded.matches(path.as_bytes()), "{path}");
        }
        for path in ["a.pid.txt", "tmp2", "a/top", "a/db/lock", "db/a/lock", "Cargo.lock", "a/Default/Cache"]
        {
            assert!(!excluded.matches(path.as_bytes()), "{path}");
        }
    }
}
