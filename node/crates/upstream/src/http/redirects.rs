//! Caches a server's redirect to itself, typically from `/mcp` to `/mcp/`. MCP clients must never see such redirects,
//! which point at the server's own address.

use ringway_runtime::MutexExt;
use std::borrow::Cow;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The last redirect, cached so that later requests skip it.
#[derive(Debug, Default)]
pub(super) struct RedirectCache {
    is_known: AtomicBool,
    /// The source and destination paths, without queries.
    last: Mutex<Option<(String, String)>>,
}

impl RedirectCache {
    #[inline]
    pub(super) fn apply<'a>(&self, target: &'a str) -> Cow<'a, str> {
        if !self.is_known.load(Ordering::Relaxed) {
            return target.into();
        }
        let (path, query) = split_query(target);
        match &*self.last.locked() {
            Some((from, to)) if from == path => format!("{to}{query}").into(),
            Some(_) | None => target.into(),
        }
    }

    /// Records a redirect. A redirect away from the cached destination clears the cache.
    pub(super) fn record(&self, from: &str, to: &str) {
        let mut last = self.last.locked();
        let is_back = last.as_ref().is_some_and(|(_, known)| known == split_query(from).0);
        *last = (!is_back).then(|| (split_query(from).0.to_owned(), split_query(to).0.to_owned()));
        self.is_known.store(last.is_some(), Ordering::Relaxed);
    }
}

fn split_query(target: &str) -> (&str, &str) {
    target.split_at(target.find('?').unwrap_or(target.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_redirect_until_contradicted() {
        let redirects = RedirectCache::default();
        assert_eq!(redirects.apply("/mcp?a=1"), "/mcp?a=1");
        redirects.record("/mcp?a=1", "/mcp/?a=1");
        assert_eq!(redirects.apply("/mcp?b=2"), "/mcp/?b=2");
        assert_eq!(redirects.apply("/other"), "/other");
        redirects.record("/mcp/", "/mcp");
        assert_eq!(redirects.apply("/mcp?b=2"), "/mcp?b=2");
    }
}
