//! Remembers callers' names for operators. Session ids and records hold only a hash of the name.

use lru::LruCache;
use proto::id::Principal;
use proto::wire::CallerNamesListed;
use std::sync::{PoisonError, RwLock};

/// Limit on remembered callers: about 2 MiB of typical names. An evicted caller is added again by its next request.
const CALLERS_MAX: usize = 20_000;

#[derive(Debug)]
pub struct CallerNames(RwLock<LruCache<Principal, String>>);

impl Default for CallerNames {
    fn default() -> Self {
        // Created unbounded, because a bounded `LruCache` would allocate its whole table at once.
        Self(RwLock::new(LruCache::unbounded()))
    }
}

impl CallerNames {
    pub fn remember(&self, caller: Principal, name: &str) {
        if self.0.read().unwrap_or_else(PoisonError::into_inner).contains(&caller) {
            return;
        }
        let mut names = self.0.write().unwrap_or_else(PoisonError::into_inner);
        names.put(caller, name.chars().take(CallerNamesListed::NAME_CHARS_MAX).collect());
        if names.len() > CALLERS_MAX {
            names.pop_lru();
        }
    }

    /// Returns the known names among `callers`.
    pub fn find(&self, callers: &[Principal]) -> Vec<(Principal, String)> {
        let names = self.0.read().unwrap_or_else(PoisonError::into_inner);
        callers.iter().filter_map(|caller| Some((*caller, names.peek(caller)?.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_in_number_and_length() {
        let caller = |number: usize| Principal((number as u128).to_be_bytes());
        let names = CallerNames::default();
        for number in 0..CALLERS_MAX {
            names.remember(caller(number), "ann");
        }
        names.remember(caller(CALLERS_MAX), &"x".repeat(1_000));
        let found = names.find(&[0, 1, CALLERS_MAX].map(caller));
        assert_eq!(found, [(caller(1), "ann".into()), (caller(CALLERS_MAX), "x".repeat(128))]);
    }
}
