//! The member sessions of a merged session, and whether each is stored in the session's record yet.
//!
//! A recorded member session belongs to the record: it outlives the merger, and the node deletes it when the merged
//! session ends. The merger deletes the others when it stops.

use crate::capabilities::CALLED;
use crate::gateway::BoxFuture;
use proto::wire::MemberSession;
use ringway_runtime::MutexExt;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};

/// The prefix that marks the record entry of a member that has not been opened. A node of 0.3.0 treats the prefixed
/// path as an unknown member, keeps the entry, and opens the real member.
const IDLE: &str = "idle ";

type Save = Box<dyn Fn(Arc<Ledger>) -> BoxFuture<()> + Send + Sync>;

pub struct Ledger {
    entries: Mutex<Entries>,
    save: OnceLock<Save>,
}

struct Entries {
    current: Vec<MemberSession>,
    recorded: Vec<MemberSession>,
}

impl Ledger {
    pub(crate) fn new(recorded: &[MemberSession]) -> Self {
        let entries = Entries { current: recorded.to_vec(), recorded: recorded.to_vec() };
        Self { entries: Mutex::new(entries), save: OnceLock::new() }
    }

    /// Returns the member sessions, which the caller must store in the record.
    pub fn commit(&self) -> Vec<MemberSession> {
        let mut entries = self.entries.locked();
        entries.recorded = entries.current.clone();
        entries.current.clone()
    }

    pub fn is_bound(&self) -> bool {
        self.save.get().is_some()
    }

    /// Sets the function that [commits](Self::commit) changes, and saves those made so far.
    pub async fn bind(self: &Arc<Self>, save: impl Fn(Arc<Self>) -> BoxFuture<()> + Send + Sync + 'static) {
        self.save.get_or_init(|| Box::new(save));
        self.save().await;
    }

    pub(crate) async fn add(self: &Arc<Self>, session: &MemberSession) {
        let mut entry = session.clone();
        entry.capabilities |= self.idle(&session.route).map_or(0, |idle| idle.capabilities & CALLED);
        self.entries.locked().current.push(entry);
        self.remove_idle(&session.route).await;
    }

    /// Returns the capabilities and names of a member that has not been opened.
    pub(crate) fn idle(&self, member: &str) -> Option<MemberSession> {
        self.entries.locked().current.iter().find(|entry| is_idle(entry, member)).cloned()
    }

    /// Records a member that has not been opened. Call [`Self::save`] afterwards.
    pub(crate) fn add_idle(&self, member: &str, capabilities: u32) {
        if self.idle(member).is_none() {
            let route = format!("{IDLE}{member}");
            let entry =
                MemberSession { route, id: None, revision: String::new(), capabilities, names: Vec::new() };
            self.entries.locked().current.push(entry);
        }
    }

    pub(crate) async fn remove_idle(self: &Arc<Self>, member: &str) {
        self.entries.locked().current.retain(|entry| !is_idle(entry, member));
        self.save().await;
    }

    pub(crate) async fn remove(self: &Arc<Self>, session: &MemberSession) {
        self.entries.locked().current.retain(|other| !is_same(other, session));
        self.save().await;
    }

    pub(crate) fn is_recorded(&self, session: &MemberSession) -> bool {
        self.entries.locked().recorded.iter().any(|other| is_same(other, session))
    }

    /// Updates a member's name filter. The change needs a [`Self::save`].
    pub(crate) fn set_name_filter(&self, member: &str, names: &[u8]) {
        for entry in self.entries.locked().current.iter_mut().filter(|entry| is_of(entry, member)) {
            entry.names = names.to_vec();
        }
    }

    /// Notes a call of a member's tool. Returns whether it is the first. The change needs a [`Self::save`].
    pub(crate) fn mark_called(&self, member: &str) -> bool {
        let mut entries = self.entries.locked();
        let Some(entry) = entries.current.iter_mut().find(|entry| is_of(entry, member)) else { return false };
        let is_first = !entry.offers(CALLED);
        entry.capabilities |= CALLED;
        is_first
    }

    pub(crate) fn is_called(&self, member: &str) -> bool {
        self.entries.locked().current.iter().any(|entry| is_of(entry, member) && entry.offers(CALLED))
    }

    pub(crate) async fn save(self: &Arc<Self>) {
        let has_changed = {
            let entries = self.entries.locked();
            entries.current != entries.recorded
        };
        if let Some(save) = self.save.get().filter(|_| has_changed) {
            save(self.clone()).await;
        }
    }
}

fn is_of(entry: &MemberSession, member: &str) -> bool {
    entry.route == member || is_idle(entry, member)
}

fn is_idle(entry: &MemberSession, member: &str) -> bool {
    entry.route.strip_prefix(IDLE) == Some(member)
}

fn is_same(one: &MemberSession, other: &MemberSession) -> bool {
    one.route == other.route && one.id == other.id
}

/// Omits the session ids, which are secrets.
impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ledger").finish_non_exhaustive()
    }
}
