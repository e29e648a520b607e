//! What one node has read of the accounts, and for how long it may use that.

use crate::account::{Account, Enrollment};
use crate::stand_in::Obstacle;
use crate::timers::CACHE_TIME;
use foldhash::HashMap;
use proto::id::{Principal, RouteId};
use ringway_config::AccountScope;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

pub(crate) type Key = (RouteId, Principal);

/// Why an account is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// For its user, which keeps the account in the cache and in the cluster.
    Use,
    /// To notice a change.
    Check,
}

#[derive(Default)]
pub(crate) struct Cache(RwLock<Entries>);

#[derive(Default)]
struct Entries {
    by_key: HashMap<Key, Entry>,
    /// The doubts about all accounts.
    doubts: u64,
}

#[derive(Default)]
struct Entry {
    doubts: u64,
    known: Option<(Stamp, Known)>,
    /// Whether a read has found a change that may not have reached the processes.
    has_changed: bool,
    slot: Arc<Slot>,
}

/// Taken before a read, so that a read that overlaps a doubt is not trusted.
pub(crate) struct Stamp {
    doubts: u64,
    /// A node gets no announcements while its lease has lapsed.
    lease_lapses: u64,
    /// When a use must read the account again, and so record the use.
    expires: Instant,
}

pub(crate) struct Known {
    pub(crate) account: Option<Arc<Account>>,
    scope: Arc<AccountScope>,
    /// The account as `scope` sees it. Kept in the table, since each further pointer costs a call a cache miss.
    access: Access,
}

/// What a call needs of an account.
pub(crate) struct Access {
    pub(crate) enrollment: Enrollment,
    pub(crate) token: Option<Arc<str>>,
    pub(crate) renews_ms: Option<u64>,
}

/// Coordinates the tasks of one account at one node. The account stays cached while anybody has its slot.
#[derive(Default)]
pub(crate) struct Slot {
    pub(crate) was_read: Notify,
    /// Locked during a read. Has the last failure, which the waiting requests share.
    pub(crate) reading: Mutex<Option<(Instant, Obstacle)>>,
    /// The same for a refresh.
    pub(crate) renewing: Mutex<Option<(Instant, Obstacle)>>,
}

impl Cache {
    /// Looks at an account unless it must be read again.
    pub(crate) fn get<T>(
        &self,
        key: Key,
        purpose: Purpose,
        lease_lapses: u64,
        look: impl FnOnce(&Known) -> T,
    ) -> Option<T> {
        let entries = self.read();
        let entry = entries.by_key.get(&key)?;
        let (stamp, known) = entry.known.as_ref()?;
        let is_trusted = stamp.doubts == entries.doubts + entry.doubts && stamp.lease_lapses == lease_lapses;
        (is_trusted && (purpose == Purpose::Check || Instant::now() < stamp.expires)).then(|| look(known))
    }

    /// Returns the enrollment of the last read, however old.
    pub(crate) fn last_enrollment(&self, scope: &Arc<AccountScope>, caller: Principal) -> Option<Enrollment> {
        Some(
            self.read()
                .by_key
                .get(&(scope.route, caller))?
                .known
                .as_ref()?
                .1
                .with_access(scope, |access| access.enrollment),
        )
    }

    /// Returns the enrollment of the last read, even if that account has lapsed or belongs to another server.
    pub(crate) fn stored_enrollment(&self, key: Key) -> Option<Enrollment> {
        let entries = self.read();
        let (_, known) = entries.by_key.get(&key)?.known.as_ref()?;
        Some(known.account.as_ref().map_or(Enrollment::UNCONNECTED, |account| account.enrollment))
    }

    pub(crate) fn last_scope(&self, key: Key) -> Option<Arc<AccountScope>> {
        Some(self.read().by_key.get(&key)?.known.as_ref()?.1.scope.clone())
    }

    /// Returns each account that was read.
    pub(crate) fn all(&self) -> Vec<(Arc<AccountScope>, Principal)> {
        let entries = self.read();
        let known = entries
            .by_key
            .iter()
            .filter_map(|((_, caller), entry)| Some((entry.known.as_ref()?.1.scope.clone(), *caller)));
        known.collect()
    }

    pub(crate) fn replace_changed(&self, key: Key, has_changed: bool) -> bool {
        std::mem::replace(&mut self.write().by_key.entry(key).or_default().has_changed, has_changed)
    }

    pub(crate) fn stamp(&self, key: Key, purpose: Purpose, lease_lapses: u64) -> Stamp {
        let entries = self.read();
        let entry = entries.by_key.get(&key);
        let expires = match (purpose, entry.and_then(|entry| entry.known.as_ref())) {
            (Purpose::Use, _) => Instant::now() + CACHE_TIME,
            (Purpose::Check, Some((former, _))) => former.expires,
            (Purpose::Check, None) => Instant::now(),
        };
        Stamp { doubts: entries.doubts + entry.map_or(0, |entry| entry.doubts), lease_lapses, expires }
    }

    pub(crate) fn insert(
        &self,
        scope: &Arc<AccountScope>,
        caller: Principal,
        stamp: Stamp,
        account: Option<Arc<Account>>,
    ) {
        let known = Known { access: Access::new(account.as_deref(), scope), account, scope: scope.clone() };
        let mut entries = self.write();
        let entry = entries.by_key.entry((scope.route, caller)).or_default();
        entry.has_changed |=
            entry.known.as_ref().is_some_and(|(_, old)| old.access.enrollment != known.access.enrollment);
        entry.known = Some((stamp, known));
        entry.slot.was_read.notify_waiters();
    }

    pub(crate) fn doubt(&self, key: Key) {
        self.write().by_key.entry(key).or_default().doubts += 1;
    }

    pub(crate) fn doubt_all(&self) {
        self.write().doubts += 1;
    }

    pub(crate) fn slot(&self, key: Key) -> Arc<Slot> {
        let existing = self.read().by_key.get(&key).map(|entry| entry.slot.clone());
        existing.unwrap_or_else(|| self.write().by_key.entry(key).or_default().slot.clone())
    }

    /// Forgets the accounts that nothing holds, and that nobody has used for [`CACHE_TIME`].
    pub(crate) fn evict(&self) {
        let now = Instant::now();
        self.write().by_key.retain(|_, entry| {
            Arc::strong_count(&entry.slot) > 1
                || entry.known.as_ref().is_some_and(|(stamp, _)| now < stamp.expires + CACHE_TIME)
        });
    }

    fn read(&self) -> RwLockReadGuard<'_, Entries> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Entries> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Known {
    pub(crate) fn with_access<T>(&self, scope: &Arc<AccountScope>, look: impl FnOnce(&Access) -> T) -> T {
        if self.scope == *scope {
            look(&self.access)
        } else {
            look(&Access::new(self.account.as_deref(), scope))
        }
    }
}

impl Access {
    pub(crate) fn new(account: Option<&Account>, scope: &AccountScope) -> Self {
        let token = account.and_then(|account| account.token_for(scope)).cloned();
        let enrollment =
            account.filter(|_| token.is_some()).map_or(Enrollment::UNCONNECTED, |account| account.enrollment);
        Self { enrollment, token, renews_ms: account.and_then(Account::renews_ms) }
    }
}
