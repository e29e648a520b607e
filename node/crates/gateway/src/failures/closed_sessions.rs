//! The sessions that clients or operators have ended during a call. A session's end breaks its pending requests, which is
//! no fault of the server.
//!
//! A request is recorded at its entry node, but only the session's owner sees both the end and the request. The owner
//! therefore tells all nodes, before it lets the server know.

use super::Failures;
use lru::LruCache;
use proto::id::Nonce;
use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_log::RequestContext;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::num::NonZeroUsize;
use std::sync::Mutex;

/// An entry is needed only until the session's server has stopped.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Clone, Serialize, Deserialize)]
pub struct SessionClosing(Nonce);

impl Query for SessionClosing {
    type Answer = ();
    const NAME: &'static str = "session_closing";
}

/// The sessions that were closed last.
pub(super) struct ClosedSessions(Mutex<LruCache<Nonce, ()>>);

impl Default for ClosedSessions {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(ENTRIES_MAX)))
    }
}

impl ClosedSessions {
    pub(super) fn contains(&self, context: &RequestContext) -> bool {
        let nonce = context.session().and_then(|session| Nonce::from_session_id(&session));
        nonce.is_some_and(|nonce| self.0.locked().contains(&nonce))
    }
}

impl Failures {
    /// Tells all nodes that a session is about to end. A node that does not answer in time blames the server.
    pub(crate) async fn announce_closing(&self, nodes: &Nodes, session: Nonce) {
        let _ = nodes.ask_all(self, SessionClosing(session), Wait::AtMost(NODE_QUERY_TIMEOUT)).await;
    }
}

impl Responder<SessionClosing> for Failures {
    async fn respond(&self, SessionClosing(session): SessionClosing) -> Option<()> {
        self.closed_sessions.0.locked().put(session, ());
        Some(())
    }
}
