//! Keeps a value for each command of a route. During a reload, a route has several.

use ringway_config::{ChildCommand, Route};
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};

#[derive(Debug, Default)]
pub(super) struct ByCommand<T>(Mutex<Vec<(String, ChildCommand, Arc<T>)>>);

impl<T: Default> ByCommand<T> {
    pub(super) fn get(&self, route: &str, command: &ChildCommand) -> Arc<T> {
        let mut entries = self.0.locked();
        if let Some((.., value)) = entries.iter().find(|(path, known, _)| path == route && known == command) {
            return value.clone();
        }
        let value = Arc::<T>::default();
        entries.push((route.to_owned(), command.clone(), value.clone()));
        value
    }

    /// Removes and returns the values of all other commands.
    pub(super) fn retain(&self, routes: &[Arc<Route>]) -> Vec<Arc<T>> {
        let is_used = |path: &str, command: &ChildCommand| {
            routes
                .iter()
                .any(|route| route.path == path && route.command().is_some_and(|used| **used == *command))
        };
        self.0
            .locked()
            .extract_if(.., |(path, command, _)| !is_used(path, command))
            .map(|(.., value)| value)
            .collect()
    }
}
