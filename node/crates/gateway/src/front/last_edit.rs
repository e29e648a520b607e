//! Remembers what the last reload has changed, which is the first suspect when users fail.

use ringway_config::FileOutline;
use std::sync::Arc;
use std::time::Instant;

#[derive(Debug)]
pub struct LastEdit {
    outline: FileOutline,
    pub at: Instant,
    /// See [`FileOutline::changes_since`]. Empty before the first edit.
    pub changes: Vec<(Option<String>, String)>,
}

impl LastEdit {
    pub(super) fn none(outline: &FileOutline) -> Arc<Self> {
        Arc::new(Self { outline: outline.clone(), at: Instant::now(), changes: Vec::new() })
    }

    pub(super) fn after_reload(self: &Arc<Self>, outline: &FileOutline) -> Arc<Self> {
        let changes = outline.changes_since(&self.outline);
        if changes.is_empty() {
            return self.clone();
        }
        Arc::new(Self { outline: outline.clone(), at: Instant::now(), changes })
    }
}
