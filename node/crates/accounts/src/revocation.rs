//! Disconnects accounts, and has their vendors revoke the grants.
//!
//! The save that disconnects an account keeps one token, which no route can use, until the vendor confirms its
//! revocation. Every node that reads such an account puts it on its agenda, so the attempts outlive any node.

use crate::account::{Account, AccountKey, Enrollment, Grant, now_ms};
use crate::accounts::{Accounts, Actor, Change};
use crate::setback::Setback;
use crate::timers::{BACKOFF_MIN_MS, REVOKE_TIME_MAX_MS};
use crate::vendor::{OAuthClient, TokenKind};
use foldhash::HashMap;
use ringway_runtime::boxed;
use ringway_state::StateError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// What has become of a disconnected account at its vendor.
#[derive(Debug, PartialEq, Eq)]
pub enum AtVendor {
    Revoked,
    Irrevocable(&'static str),
    Pending(String),
}

/// A stored request to revoke a grant.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Revocation {
    server: String,
    client: OAuthClient,
    kind: TokenKind,
    token: String,
    until_ms: u64,
    setback: Option<Setback>,
}

/// The accounts that may have revocations to do.
#[derive(Default)]
pub(crate) struct Agenda(watch::Sender<HashMap<AccountKey, Due>>);

#[derive(Default)]
struct Due {
    at_ms: u64,
    failure: Option<String>,
}

impl Revocation {
    /// # Errors
    /// With the reason why the vendor can't be asked.
    fn of(account: &Account) -> Result<Self, &'static str> {
        let grant = account.grant.as_ref().ok_or("a pasted token stays valid at its vendor")?;
        let (kind, token) = match (&grant.refresh_token, &account.token) {
            _ if !grant.client.can_revoke() => return Err("the vendor offers no revocation"),
            (Some(token), _) => (TokenKind::Refresh, token.clone()),
            (None, Some(token)) => (TokenKind::Access, token.to_string()),
            (None, None) => return Err("a lapsed account has no token to revoke"),
        };
        let (server, client) = (account.server.clone(), grant.client.clone());
        Ok(Self { server, client, kind, token, until_ms: now_ms() + REVOKE_TIME_MAX_MS, setback: None })
    }

    pub(crate) fn has_client_of(&self, grant: &Grant) -> bool {
        self.client.id == grant.client.id
    }

    fn due_ms(&self) -> u64 {
        self.setback.as_ref().map_or(0, |setback| setback.retry_ms)
    }
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the vendor has not revoked a disconnected grant, and will be asked again")?;
        self.setback.iter().try_for_each(|setback| write!(f, ": {}", setback.cause))
    }
}

impl Account {
    /// Leaves only the revocations, including that of the account's own grant.
    pub(crate) fn into_disconnected(mut self) -> Self {
        self.revocations.extend(Revocation::of(&self));
        Self { enrollment: Enrollment::UNCONNECTED, token: None, grant: None, ..self }
    }
}

impl Agenda {
    pub(crate) fn update(&self, key: &AccountKey, revocations: &[Revocation]) {
        let Some(next) = revocations.iter().min_by_key(|revocation| revocation.due_ms()) else {
            self.0.send_if_modified(|all| all.remove(key).is_some());
            return;
        };
        let due = Due { at_ms: next.due_ms(), failure: next.setback.is_some().then(|| next.to_string()) };
        self.0.send_modify(|all| _ = all.insert(key.clone(), due));
    }

    fn schedule(&self, key: AccountKey, at_ms: u64) {
        self.0.send_modify(|all| all.entry(key).or_default().at_ms = at_ms);
    }

    async fn next_due(&self) -> Vec<AccountKey> {
        let mut changes = self.0.subscribe();
        loop {
            let now = now_ms();
            let first = changes.borrow_and_update().values().map(|due| due.at_ms).min();
            if first.is_some_and(|at| at <= now) {
                let all = changes.borrow();
                return all.iter().filter(|(_, due)| due.at_ms <= now).map(|(key, _)| key.clone()).collect();
            }
            let wait = first.map_or(Duration::MAX, |at| Duration::from_millis(at - now));
            let _ = timeout(wait, changes.changed()).await;
        }
    }
}

impl Accounts {
    /// Ends an account at all nodes, and then waits for one attempt to revoke its grant.
    pub async fn disconnect(self: &Arc<Self>, key: AccountKey, actor: Actor) -> Result<AtVendor, StateError> {
        self.write(|this| boxed(async move { this.end_and_revoke(&key, actor).await })).await
    }

    async fn end_and_revoke(&self, key: &AccountKey, actor: Actor) -> Result<AtVendor, StateError> {
        let mut locked = self.store.lock(key).await?;
        let label = locked.lock.label().await;
        let former = locked.account.take();
        let was_enrolled = former.as_ref().is_some_and(Account::is_enrolled);
        let obstacle = match &former {
            Some(former) => Revocation::of(former).err().filter(|_| was_enrolled),
            None => Some("the account's tokens are gone"),
        };
        let rest = former.map(Account::into_disconnected).filter(|rest| !rest.revocations.is_empty());
        let saved = match &rest {
            Some(rest) => locked.save(rest).await,
            None => locked.lock.delete().await,
        };
        drop(locked);
        let change = (saved.is_ok() && was_enrolled).then_some((&label, Change::Disconnected(actor)));
        self.publish(key, change).await;
        saved?;

        let left = match rest {
            Some(rest) => {
                self.store.agenda.update(key, &rest.revocations);
                // Repeating the command does not wait for the backoff.
                let due_by_ms = if was_enrolled { now_ms() } else { u64::MAX };
                boxed(self.revoke(key, due_by_ms)).await.unwrap_or(rest.revocations)
            }
            None => Vec::new(),
        };
        Ok(match left.first() {
            Some(revocation) => AtVendor::Pending(revocation.to_string()),
            None => obstacle.map_or(AtVendor::Revoked, AtVendor::Irrevocable),
        })
    }

    /// Returns one cause for each route at which a revocation has failed.
    pub fn failing_revocations(&self) -> BTreeMap<String, String> {
        let agenda = self.store.agenda.0.borrow();
        agenda.iter().filter_map(|(key, due)| Some((key.route.clone(), due.failure.clone()?))).collect()
    }

    /// Repeats revocations, including those from before this node's start. Never returns.
    pub async fn run_revocations(self: Arc<Self>) {
        let agenda = &self.store.agenda;
        for key in self.store.known_keys() {
            agenda.schedule(key, 0);
        }
        loop {
            for key in agenda.next_due().await {
                if self.revoke_if_due(key.clone()).await.is_err() {
                    agenda.schedule(key, 0);
                    sleep(Duration::from_millis(BACKOFF_MIN_MS)).await;
                }
            }
        }
    }

    async fn revoke_if_due(self: &Arc<Self>, key: AccountKey) -> Result<(), StateError> {
        // Another node may have done the work. Reading needs no claim.
        let Some((account, _)) = self.store.read(&key).await? else { return Ok(()) };
        if account.revocations.iter().any(|revocation| revocation.due_ms() <= now_ms()) {
            self.write(|this| boxed(async move { this.revoke(&key, now_ms()).await })).await?;
        }
        Ok(())
    }

    /// Attempts an account's revocations that are due, and returns those that the vendors have not confirmed.
    async fn revoke(&self, key: &AccountKey, due_by_ms: u64) -> Result<Vec<Revocation>, StateError> {
        let mut locked = self.store.lock(key).await?;
        let Some(mut account) = locked.account.take() else { return Ok(Vec::new()) };
        let due = Vec::from_iter(account.revocations.extract_if(.., |it| it.due_ms() <= due_by_ms));
        if due.is_empty() {
            self.store.agenda.update(key, &account.revocations);
            return Ok(account.revocations);
        }
        for mut revocation in due {
            let scope = self.scope_of(key).filter(|scope| scope.server == revocation.server);
            let settings = scope.as_ref().and_then(|scope| scope.oauth.as_ref());
            if let Err(error) = revocation.client.revoke(settings, revocation.kind, &revocation.token).await {
                tracing::warn!(route = key.route, %error, "can't revoke the grant of a disconnected account");
                revocation.setback = Some(Setback::after(revocation.setback.as_ref(), &error));
                account.revocations.push(revocation);
            }
        }

        let unconfirmed = account.revocations.clone();
        account.revocations.retain(|revocation| now_ms() < revocation.until_ms);
        let label = locked.lock.label().await;
        locked.save(&account).await?;
        drop(locked);
        self.store.agenda.update(key, &account.revocations);
        if account.revocations.len() < unconfirmed.len() {
            self.publish(key, Some((&label, Change::LeftUnrevoked))).await;
        } else if unconfirmed.is_empty() {
            self.publish(key, None).await;
        }
        Ok(unconfirmed)
    }

    /// Has the grant of a refresh revoked, whose user has disconnected meanwhile.
    pub(crate) async fn revoke_late(&self, key: &AccountKey, refreshed: Account) -> Result<(), StateError> {
        let mut locked = self.store.lock(key).await?;
        let mut rest = Account { revocations: Vec::new(), ..refreshed }.into_disconnected();
        match locked.account.take() {
            Some(current) if current.is_enrolled() => return Ok(()),
            current => rest.revocations.extend(current.into_iter().flat_map(|it| it.revocations)),
        }
        locked.save(&rest).await?;
        self.store.agenda.update(key, &rest.revocations);
        Ok(())
    }
}
