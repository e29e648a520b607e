//! The sessions that clients have ended through this node. A session's end breaks its pending requests, which is no fault
//! of the server.

use lru::LruCache;
use ringway_log::RequestContext;
use ringway_runtime::MutexExt;
use std::num::NonZeroUsize;
use std::sync::Mutex;

/// An entry is needed only until the session's server has stopped.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// The short ids of the sessions that were closed last.
pub(super) struct ClosedSessions(Mutex<LruCache<String, ()>>);

impl Default for ClosedSessions {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(ENTRIES_MAX)))
    }
}

impl ClosedSessions {
    pub(super) fn insert(&self, context: &RequestContext) {
        if let Some(session) = context.session() {
            self.0.locked().put(session, ());
        }
    }

    pub(super) fn contains(&self, context: &RequestContext) -> bool {
        context.session().is_some_and(|session| self.0.locked().contains(&session))
    }
}
