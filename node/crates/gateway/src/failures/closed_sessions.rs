//! The sessions that clients have ended through this node. A session's end breaks its pending requests, which is no fault
//! of the server.

use lru::LruCache;
use ringway_log::RequestContext;
use ringway_runtime::MutexExt;
use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex};

/// An entry is needed only until the session's server has stopped.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

static CLOSED: LazyLock<Mutex<LruCache<String, ()>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(ENTRIES_MAX)));

/// Must precede the forwarding of a DELETE, since the pending requests may break before its response.
pub(crate) fn insert(context: &RequestContext) {
    if let Some(session) = context.session() {
        CLOSED.locked().put(session, ());
    }
}

pub(super) fn contains(context: &RequestContext) -> bool {
    context.session().is_some_and(|session| CLOSED.locked().contains(&session))
}
