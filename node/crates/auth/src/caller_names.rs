//! Remembers callers' names for operators. Session ids and records hold only a hash of the name.

use lru::LruCache;
use proto::id::Principal;
use proto::wire::{CallerAlias, CallerName, CallerNamesListed};
use std::sync::{PoisonError, RwLock};

/// Limit on remembered callers: about 2 MiB of typical names. An evicted caller is added again by its next request.
const CALLERS_MAX: usize = 20_000;

#[derive(Debug)]
pub struct CallerNames(RwLock<LruCache<Principal, CallerName>>);

impl Default for CallerNames {
    fn default() -> Self {
        // Created unbounded, because a bounded `LruCache` would allocate its whole table at once.
        Self(RwLock::new(LruCache::unbounded()))
    }
}

impl CallerNames {
    /// Records a caller's names. Only a newer alias replaces a known one.
    pub fn remember(&self, caller: Principal, name: &str, alias: Option<&CallerAlias>) {
        let alias = alias.map(|alias| (alias.as_of_s, truncate(&alias.text)));
        let is_current = |known: &CallerName| {
            known.alias.as_ref().map(|known| (known.as_of_s, known.text.as_str())) >= alias
        };
        if self.0.read().unwrap_or_else(PoisonError::into_inner).peek(&caller).is_some_and(is_current) {
            return;
        }
        let mut names = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if names.peek(&caller).is_some_and(is_current) {
            return; // another request has taken the lock first
        }
        names.put(
            caller,
            CallerName {
                name: truncate(name).to_owned(),
                alias: alias.map(|(as_of_s, text)| CallerAlias { as_of_s, text: text.to_owned() }),
            },
        );
        if names.len() > CALLERS_MAX {
            names.pop_lru();
        }
    }

    /// Returns the name that operators see: the alias, if the caller has one.
    pub fn shown_name(&self, caller: Principal) -> Option<String> {
        let (_, known) = self.find(&[caller]).pop()?;
        Some(known.alias.map_or(known.name, |alias| alias.text))
    }

    /// Returns the callers with this name or alias.
    pub fn named(&self, name: &str) -> Vec<Principal> {
        let names = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let is_named = |known: &CallerName| {
            known.name == name
                || known.alias.as_ref().is_some_and(|alias| alias.text.eq_ignore_ascii_case(name))
        };
        names.iter().filter(|(_, known)| is_named(known)).map(|(caller, _)| *caller).collect()
    }

    /// Returns the known names among `callers`.
    pub fn find(&self, callers: &[Principal]) -> Vec<(Principal, CallerName)> {
        let names = self.0.read().unwrap_or_else(PoisonError::into_inner);
        callers.iter().filter_map(|caller| Some((*caller, names.peek(caller)?.clone()))).collect()
    }
}

fn truncate(name: &str) -> &str {
    name.char_indices().nth(CallerNamesListed::NAME_CHARS_MAX).map_or(name, |(end, _)| &name[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_in_number_and_length() {
        let caller = |number: usize| Principal((number as u128).to_be_bytes());
        let names = CallerNames::default();
        for number in 0..CALLERS_MAX {
            names.remember(caller(number), "ann", None);
        }
        names.remember(caller(CALLERS_MAX), &"x".repeat(1_000), None);
        let found = names.find(&[0, 1, CALLERS_MAX].map(caller));
        let found = Vec::from_iter(found.into_iter().map(|(caller, known)| (caller, known.name)));
        assert_eq!(found, [(caller(1), "ann".into()), (caller(CALLERS_MAX), "x".repeat(128))]);
    }
}
