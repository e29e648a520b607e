//! The released encodings of values that borrow a field of another meaning.

use crate::interner::share_bytes;
use crate::ledger::LedgerEntry;
use crate::list_cache::CachedMemberLists;
use crate::sessionless::session_mode::SessionMode;
use bytes::Bytes;
use proto::wire::MemberSession;

/// Precedes the path of an idle member in a session's record.
const IDLE: &str = "idle ";

pub(crate) fn encode_member(LedgerEntry { session, is_idle }: &LedgerEntry) -> MemberSession {
    let prefix = if *is_idle { IDLE } else { "" };
    MemberSession { route: format!("{prefix}{}", session.route), ..session.clone() }
}

pub(crate) fn decode_member(recorded: &MemberSession) -> LedgerEntry {
    let idle_route = recorded.route.strip_prefix(IDLE);
    let route = idle_route.unwrap_or(&recorded.route).to_owned();
    LedgerEntry { session: MemberSession { route, ..recorded.clone() }, is_idle: idle_route.is_some() }
}

/// A copied cache entry has one field for the `initialize` response and the session mode.
pub(crate) fn encode_greeting(cached: &CachedMemberLists) -> String {
    match cached.session_mode {
        Some(SessionMode::Sessionless) => "sessionless".to_owned(),
        Some(SessionMode::NeedsSession) => "needs_session".to_owned(),
        None => String::from_utf8_lossy(&cached.initialize_response).into_owned(),
    }
}

pub(crate) fn decode_greeting(greeting: String) -> (Bytes, Option<SessionMode>) {
    match &*greeting {
        "sessionless" => (Bytes::new(), Some(SessionMode::Sessionless)),
        "needs_session" => (Bytes::new(), Some(SessionMode::NeedsSession)),
        _ => (share_bytes(greeting.into()), None),
    }
}
