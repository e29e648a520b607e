//! Seals accounts to their caller and route, and keeps them under the cluster's newest secret.

use crate::account::{Account, AccountKey};
use crate::revocation::Agenda;
use crate::timers::{OWNER_WAIT, RETRY_PAUSE};
use arc_swap::ArcSwap;
use proto::id::{Incarnation, NodeRef, RouteId, SealKeys, Tag, UpstreamTag, WrapKind, WrappedValue};
use proto::wire::StateLabel;
use ringway_state::accounts::{self as saved, AccountLock};
use ringway_state::{Result, StateError, States};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

pub(crate) struct Store {
    pub(crate) states: Arc<States>,
    pub(crate) keys: Arc<ArcSwap<SealKeys>>,
    /// The keys under which all accounts were last known to open, in case a secret is removed too early.
    settled_keys: ArcSwap<SealKeys>,
    pub(crate) keys_changed: Notify,
    /// The number of accounts that may still need a former secret.
    pub(crate) unsettled: AtomicUsize,
    /// Follows each read.
    pub(crate) agenda: Agenda,
}

/// An account that no other task or node can change until this value is dropped.
pub(crate) struct Locked<'a> {
    store: &'a Store,
    key: &'a AccountKey,
    pub(crate) lock: AccountLock,
    /// As it was found.
    pub(crate) account: Option<Account>,
}

impl Store {
    pub(crate) fn new(states: Arc<States>, keys: Arc<ArcSwap<SealKeys>>) -> Self {
        Self {
            states,
            settled_keys: keys.load_full().into(),
            keys,
            keys_changed: Notify::new(),
            unsettled: AtomicUsize::new(0),
            agenda: Agenda::default(),
        }
    }

    /// Returns an account, and when its use was last saved.
    pub(crate) async fn read(&self, key: &AccountKey) -> Result<Option<(Account, u64)>> {
        let found = saved::read(&self.states, &key.route, key.caller).await?;
        let found = found.and_then(|found| Some((self.open(key, &found.text)?, found.used_s)));
        self.agenda.update(key, found.as_ref().map_or(&[], |(account, _)| &account.revocations));
        Ok(found)
    }

    pub(crate) async fn lock<'a>(&'a self, key: &'a AccountKey) -> Result<Locked<'a>> {
        let began = Instant::now();
        let lock = loop {
            match AccountLock::acquire(&self.states, &key.route, key.caller).await {
                Err(StateError::OwnedBy(_)) if began.elapsed() < OWNER_WAIT => sleep(RETRY_PAUSE).await,
                acquired => break acquired?,
            }
        };
        let account = lock.text().await?.and_then(|text| self.open(key, &text));
        Ok(Locked { store: self, key, lock, account })
    }

    /// Changes an account if it exists, which counts as a use.
    pub(crate) async fn update(&self, key: &AccountKey, change: impl FnOnce(&mut Account)) -> Result<()> {
        let mut locked = self.lock(key).await?;
        let Some(mut account) = locked.account.take() else { return Ok(()) };
        change(&mut account);
        locked.save(&account).await
    }

    /// Seals all accounts again whenever the secrets change. Every node does so, because nodes switch one by one, and
    /// the last one may have used the old secret until then. Never returns.
    pub(crate) async fn follow_secrets(&self) {
        if self.keys.load().opened_id_counts().count() <= 1 {
            self.keys_changed.notified().await;
        }
        loop {
            let keys = self.keys.load_full();
            let mut left = self.known_keys();
            while let Some(key) = left.last() {
                self.unsettled.store(left.len(), Relaxed);
                if self.reseal(key).await.is_ok() {
                    left.pop();
                } else {
                    left.rotate_right(1);
                    sleep(RETRY_PAUSE).await;
                }
            }
            self.unsettled.store(0, Relaxed);
            self.settled_keys.store(keys);
            self.keys_changed.notified().await;
        }
    }

    /// Returns the accounts that this node has heard of.
    pub(crate) fn known_keys(&self) -> Vec<AccountKey> {
        saved::known_labels(&self.states).iter().filter_map(AccountKey::from_label).collect()
    }

    async fn reseal(&self, key: &AccountKey) -> Result<()> {
        // Sealing is deterministic, so an equal text is under the newest secret.
        let resealed = |text: &str| Some(self.seal(key, self.unseal(key, text)?)).filter(|new| new != text);
        if saved::read(&self.states, &key.route, key.caller)
            .await?
            .and_then(|found| resealed(&found.text))
            .is_none()
        {
            return Ok(());
        }
        let lock = AccountLock::acquire(&self.states, &key.route, key.caller).await?;
        let Some(text) = lock.text().await?.and_then(|text| resealed(&text)) else { return Ok(()) };
        lock.save(text).await
    }

    fn open(&self, key: &AccountKey, text: &str) -> Option<Account> {
        let account = self.unseal(key, text).and_then(|json| serde_json::from_str(&json).ok());
        if account.is_none() {
            tracing::warn!(route = key.route, holder = %key.caller, "none of this node's secrets opens an account; its user is asked to connect again");
        }
        account
    }

    fn seal(&self, key: &AccountKey, value: String) -> String {
        let opener = NodeRef { tag: Tag(0), inc: Incarnation(0) };
        let wrapped = WrappedValue { opener, upstream: UpstreamTag(0), value, cookies: Vec::new() };
        self.keys.load().wrap(WrapKind::State, key.purpose(), key.caller, &wrapped)
    }

    fn unseal(&self, key: &AccountKey, text: &str) -> Option<String> {
        let open = |keys: &ArcSwap<SealKeys>| {
            keys.load().open_wrapped(WrapKind::State, key.purpose(), key.caller, text)
        };
        Some(open(&self.keys).or_else(|| open(&self.settled_keys))?.value)
    }
}

impl Locked<'_> {
    /// Deletes an account of which nothing is left.
    pub(crate) async fn save(&self, account: &Account) -> Result<()> {
        if !account.is_enrolled() && account.revocations.is_empty() {
            return self.lock.delete().await;
        }
        self.lock.touch().await;
        self.lock.save(self.store.seal(self.key, serde_json::json!(account).to_string())).await
    }
}

impl AccountKey {
    pub fn from_label(label: &StateLabel) -> Option<Self> {
        Some(Self { route: label.account_route()?.to_owned(), caller: label.caller? })
    }

    /// Differs from the route's id, so that a sealed account does not open as one of the route's request states.
    fn purpose(&self) -> RouteId {
        RouteId::from_path(&StateLabel::of_account(&self.route, self.caller).route)
    }
}
