//! Reads and connects accounts.

use crate::account::{Account, AccountKey, Description, Enrollment, now_ms, random_id};
use crate::cache::{Access, Cache, Key, Known, Purpose};
use crate::stand_in::Obstacle;
use crate::store::Store;
use crate::timers::{ANNOUNCE_TIME, CACHE_TIME, DRAIN_SAVE_TIME, RETRY_PAUSE, TOUCH_EVERY_S};
use arc_swap::ArcSwap;
use proto::id::{Principal, RouteId, SealKeys};
use proto::wire::{CallerName, StateLabel};
use ringway_config::AccountScope;
use ringway_http::headers::Headers;
use ringway_runtime::{BoxFuture, boxed, out_of_line};
use ringway_state::{StateError, States};
use ringway_upstream::account::AccountGrant;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

/// What accounts need from the rest of their node.
pub trait Node: Send + Sync {
    /// Has every node [reread](Accounts::reread) an account. Returns whether all have done so.
    fn announce<'a>(&'a self, key: &'a AccountKey) -> BoxFuture<'a, bool>;

    /// Does at this node what an announcement would have done. Returns whether the account could be read.
    fn follow<'a>(&'a self, key: &'a AccountKey) -> BoxFuture<'a, bool>;

    /// Writes a change to the audit trail.
    fn audit(&self, label: &StateLabel, change: Change);

    /// Lists a lapse among the node's failures.
    fn report_lapse(&self, label: &StateLabel, cause: &str);

    /// Returns a route's present settings.
    fn scope(&self, route: RouteId) -> Option<Arc<AccountScope>>;

    /// Returns the URL of a route's page, for the client that has sent these headers.
    fn page_url(&self, route: RouteId, headers: &Headers) -> Option<String>;

    /// Returns whether a route has `sessionless = true`.
    fn is_sessionless(&self, route: RouteId) -> bool;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Connected,
    Disconnected(Actor),
    Lapsed,
    /// A node that was thought lost has saved the new token after all.
    Resumed,
    /// The attempts to revoke a grant have ended without success.
    LeftUnrevoked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Actor {
    User,
    Operator,
}

#[derive(derive_more::Debug)]
#[debug("Accounts")]
pub struct Accounts {
    pub(crate) store: Store,
    pub(crate) cache: Cache,
    recheck_wanted: Notify,
    has_new_enrollment: Notify,
    last_change: AtomicU64,
    /// Writes run to their end even if their request is cancelled.
    writes: TaskTracker,
    /// The refreshes whose token is on its way to a vendor or back.
    pub(crate) exchanges: TaskTracker,
    /// Set late, because of a cycle: sessions read accounts, and a changed account replaces their servers.
    node: OnceLock<Weak<dyn Node>>,
}

impl Accounts {
    pub fn new(states: Arc<States>, keys: Arc<ArcSwap<SealKeys>>) -> Arc<Self> {
        Arc::new(Self {
            store: Store::new(states, keys),
            cache: Cache::default(),
            recheck_wanted: Notify::new(),
            has_new_enrollment: Notify::new(),
            last_change: AtomicU64::new(0),
            writes: TaskTracker::new(),
            exchanges: TaskTracker::new(),
            node: OnceLock::new(),
        })
    }

    pub fn set_node(&self, node: Weak<dyn Node>) {
        self.node.get_or_init(|| node);
    }

    pub(crate) fn node(&self) -> Option<Arc<dyn Node>> {
        self.node.get()?.upgrade()
    }

    pub(crate) fn scope_of(&self, key: &AccountKey) -> Option<Arc<AccountScope>> {
        self.node()?.scope(RouteId::from_path(&key.route))
    }

    // --- reading ---

    pub async fn enrollment(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
    ) -> Result<Enrollment, Obstacle> {
        match self.cached(scope, caller, |known| known.with_access(scope, |access| access.enrollment)) {
            Some(enrollment) => Ok(enrollment),
            None => Ok(Access::new(
                out_of_line(|| self.load(scope, caller, Purpose::Use)).await?.as_deref(),
                scope,
            )
            .enrollment),
        }
    }

    /// Returns the enrollment that this node has last read.
    pub fn known_enrollment(&self, scope: &Arc<AccountScope>, caller: Principal) -> Option<Enrollment> {
        self.cache.last_enrollment(scope, caller)
    }

    /// Returns what a request or a process holds while it has an account's token.
    pub fn grant(
        &self,
        scope: &Arc<AccountScope>,
        caller: Principal,
        enrollment: Enrollment,
    ) -> AccountGrant {
        let cache_pin = self.cache.slot((scope.route, caller));
        AccountGrant { scope: scope.clone(), caller, enrollment: enrollment.0, cache_pin }
    }

    /// Returns whether this node has read that an account was disconnected or replaced. A lapse does not count: it may
    /// be undone, and the vendor decides whether the token still works.
    pub fn has_ended(&self, held: &AccountGrant) -> bool {
        self.cache
            .stored_enrollment((held.scope.route, held.caller))
            .is_some_and(|enrollment| enrollment.0 != held.enrollment)
    }

    /// Resolves when [`Self::has_ended`] may have changed. For one waiter.
    pub async fn wait_for_new_enrollment(&self) {
        self.has_new_enrollment.notified().await;
    }

    /// Returns the settings under which this node has last read an account.
    pub fn last_scope(&self, route: RouteId, caller: Principal) -> Option<Arc<AccountScope>> {
        self.cache.last_scope((route, caller))
    }

    /// Resolves once this node reads another enrollment than `seen`, and returns that enrollment.
    pub fn changed(
        self: &Arc<Self>,
        scope: Arc<AccountScope>,
        caller: Principal,
        seen: Enrollment,
    ) -> BoxFuture<'static, Enrollment> {
        let (this, slot) = (self.clone(), self.cache.slot((scope.route, caller)));
        boxed(async move {
            loop {
                let next_read = slot.was_read.notified();
                match this.known_enrollment(&scope, caller).filter(|enrollment| *enrollment != seen) {
                    Some(enrollment) => return enrollment,
                    None => next_read.await,
                }
            }
        })
    }

    /// Reads an account that may have changed.
    pub async fn reread(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
    ) -> Result<(), Obstacle> {
        self.doubt(scope.route, caller);
        out_of_line(|| self.load(scope, caller, Purpose::Check)).await.map(drop)
    }

    pub async fn describe(&self, key: &AccountKey) -> Result<Option<Description>, StateError> {
        Ok(self.store.read(key).await?.map(|(account, _)| account.describe(self.scope_of(key).as_deref())))
    }

    /// Makes the next use of an account read it again.
    pub fn doubt(&self, route: RouteId, caller: Principal) {
        self.cache.doubt((route, caller));
    }

    /// Makes the next use of each account read it again, since an announcement may have been missed.
    pub fn doubt_all(&self) {
        self.cache.doubt_all();
    }

    /// Also reads the accounts that no call uses, since open streams and processes still have their tokens.
    pub fn recheck_all(&self) {
        self.doubt_all();
        self.recheck_wanted.notify_one();
    }

    /// Serves [`Self::recheck_all`], one account at a time, and trims the cache. Never returns.
    pub async fn run_rechecks(self: Arc<Self>) {
        loop {
            let is_wanted = timeout(CACHE_TIME, self.recheck_wanted.notified()).await.is_ok();
            self.cache.evict();
            if !is_wanted {
                continue;
            }
            for (scope, caller) in self.cache.all() {
                let key = (scope.route, caller);
                let is_done = match (self.load(&scope, caller, Purpose::Check).await, self.node()) {
                    (Ok(_), Some(node)) if self.cache.replace_changed(key, false) => {
                        node.follow(&AccountKey::new(&scope, caller)).await
                    }
                    (read, _) => read.is_ok(),
                };
                if !is_done {
                    self.cache.replace_changed(key, true);
                    self.recheck_wanted.notify_one();
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Returns a random id of the latest change that this node has made, for gossip.
    pub fn last_change(&self) -> Option<u64> {
        Some(self.last_change.load(Ordering::SeqCst)).filter(|id| *id != 0)
    }

    pub(crate) fn cached<T>(
        &self,
        scope: &AccountScope,
        caller: Principal,
        look: impl FnOnce(&Known) -> T,
    ) -> Option<T> {
        self.cached_for(Purpose::Use, (scope.route, caller), look)
    }

    fn cached_for<T>(&self, purpose: Purpose, key: Key, look: impl FnOnce(&Known) -> T) -> Option<T> {
        let network = self.store.states.network();
        network.is_leased().then(|| self.cache.get(key, purpose, network.lease_lapses(), look))?
    }

    pub(crate) async fn current(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
    ) -> Result<Option<Arc<Account>>, Obstacle> {
        match self.cached(scope, caller, |known| known.account.clone()) {
            Some(account) => Ok(account),
            None => out_of_line(|| self.load(scope, caller, Purpose::Use)).await,
        }
    }

    async fn load(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
        purpose: Purpose,
    ) -> Result<Option<Arc<Account>>, Obstacle> {
        let (arrived_at, slot) = (Instant::now(), self.cache.slot((scope.route, caller)));
        let mut failure = slot.reading.lock().await;
        if let Some(account) = self.cached_for(purpose, (scope.route, caller), |known| known.account.clone())
        {
            return Ok(account);
        }
        if let Some((_, obstacle)) = failure.as_ref().filter(|(at, _)| *at > arrived_at) {
            return Err(obstacle.clone());
        }

        let key = AccountKey::new(scope, caller);
        let stamp =
            self.cache.stamp((scope.route, caller), purpose, self.store.states.network().lease_lapses());
        let found = self
            .store
            .read(&key)
            .await
            .map_err(|error| failure.insert((Instant::now(), error.into())).1.clone())?
            .filter(|(account, _)| account.is_enrolled());
        if purpose == Purpose::Use
            && found.as_ref().is_some_and(|(_, used_s)| used_s + TOUCH_EVERY_S < now_ms() / 1_000)
        {
            drop(self.write(move |this| boxed(async move { this.store.update(&key, |_| {}).await })));
        }
        let account = found.map(|(account, _)| Arc::new(account));
        let former = self.cache.stored_enrollment((scope.route, caller));
        self.cache.insert(scope, caller, stamp, account.clone());
        if former.is_some() && former != self.cache.stored_enrollment((scope.route, caller)) {
            self.has_new_enrollment.notify_one();
        }
        Ok(account)
    }

    // --- writing ---

    pub(crate) async fn connect(
        self: &Arc<Self>,
        scope: Arc<AccountScope>,
        caller: Principal,
        name: CallerName,
        mut account: Account,
    ) -> Result<(), StateError> {
        let connect = async move |this: Arc<Self>| {
            let key = AccountKey::new(&scope, caller);
            let mut locked = this.store.lock(&key).await?;
            locked.lock.set_names(name).await;
            if let Some(former) = locked.account.take() {
                account.revocations = former.into_disconnected().revocations;
            }
            // Vendors may revoke all grants of one client and user together.
            let grant = account.grant.as_ref();
            account.revocations.retain(|former| !grant.is_some_and(|grant| former.has_client_of(grant)));
            let label = locked.lock.label().await;
            let saved = locked.save(&account).await;
            drop(locked);
            this.publish(&key, saved.is_ok().then_some((&label, Change::Connected))).await;
            saved
        };
        self.write(|this| boxed(connect(this))).await
    }

    /// Starts `work` in a task that a drain waits for.
    pub(crate) fn write<T, E, W>(self: &Arc<Self>, work: W) -> BoxFuture<'static, Result<T, E>>
    where
        T: Send + 'static,
        E: From<StateError> + Send + 'static,
        W: FnOnce(Arc<Self>) -> BoxFuture<'static, Result<T, E>>,
    {
        let work = self.writes.track_future(work(self.clone()));
        let task = (!self.writes.is_closed()).then(|| tokio::spawn(work));
        boxed(async move { task.ok_or(StateError::NoLease)?.await.map_err(|_| StateError::NoLease)? })
    }

    /// Tells all nodes of a write, which may have taken effect even if it has failed. Waits for one round, and keeps
    /// telling the silent nodes.
    pub(crate) async fn publish(&self, key: &AccountKey, change: Option<(&StateLabel, Change)>) {
        self.doubt(RouteId::from_path(&key.route), key.caller);
        self.last_change.store(random_id(), Ordering::SeqCst);
        let Some(node) = self.node() else { return };
        if let Some((label, change)) = change {
            tracing::info!(
                route = key.route,
                holder = label.readable_caller_name(),
                ?change,
                "an account has changed"
            );
            node.audit(label, change);
        }
        if !node.announce(key).await {
            let key = key.clone();
            ringway_runtime::spawn(timeout(ANNOUNCE_TIME, async move {
                while !node.announce(&key).await {
                    sleep(RETRY_PAUSE).await;
                }
            }));
        }
    }

    /// Starts no more writes, and waits for the running ones, whose new tokens would die with this node.
    pub async fn finish_writes(&self) {
        self.writes.close();
        self.exchanges.close();
        self.exchanges.wait().await;
        let _ = timeout(DRAIN_SAVE_TIME, self.writes.wait()).await;
    }

    // --- secrets ---

    /// Keeps the accounts under the newest secret. Never returns.
    pub async fn follow_secrets(self: Arc<Self>) {
        self.store.follow_secrets().await;
    }

    pub fn secrets_changed(&self) {
        self.doubt_all();
        self.store.keys_changed.notify_one();
    }

    /// Counts the accounts that may still need a former secret.
    pub fn count_unsettled(&self) -> usize {
        self.store.unsettled.load(Ordering::Relaxed)
    }
}
