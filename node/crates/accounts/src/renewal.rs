//! Refreshes an account's token, and spends each refresh token at most once.
//!
//! Fencing stops a stale save, but not a request to the vendor. So the owner first saves the account *without* its
//! refresh token, which from then on exists only in the memory of one task. Whatever happens to that task's node, no
//! other node can send the token. The task then saves the vendor's answer, unless the user has disconnected meanwhile.

use crate::account::{Account, AccountKey, Grant, random_id};
use crate::accounts::{Accounts, Change};
use crate::setback::Setback;
use crate::stand_in::Obstacle;
use crate::store::Locked;
use crate::timers::{RENEWAL_WAIT, RETRY_PAUSE, SETTLE_TIME_MAX};
use crate::vendor::{Outcome, Tokens, VendorError};
use proto::id::Principal;
use proto::wire::StateLabel;
use ringway_config::AccountScope;
use ringway_runtime::boxed;
use ringway_state::StateError;
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout};

type Renewed = Result<Option<Arc<Account>>, Obstacle>;

impl Accounts {
    /// Returns the account after a refresh by any node. `rejected` is a token that the server has refused.
    pub(crate) async fn renew(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
        rejected: Option<Arc<str>>,
    ) -> Renewed {
        let (scope, arrived_at) = (scope.clone(), Instant::now());
        let renew = move |this: Arc<Self>| async move {
            let slot = this.cache.slot((scope.route, caller));
            let locking = timeout(RENEWAL_WAIT, slot.renewing.lock());
            let mut failure = locking.await.map_err(|_| Obstacle::slow_refresh())?;
            if let Some((_, obstacle)) = failure.as_ref().filter(|(at, _)| *at > arrived_at) {
                return Err(obstacle.clone());
            }
            let renewed = this.renew_alone(&scope, caller, rejected.as_deref()).await;
            *failure = renewed.as_ref().err().map(|obstacle| (Instant::now(), obstacle.clone()));
            renewed
        };
        timeout(RENEWAL_WAIT, self.write(|this| boxed(renew(this))))
            .await
            .map_err(|_| Obstacle::slow_refresh())?
    }

    /// Starts the refresh of a token that still works, unless one is under way.
    pub(crate) fn renew_early(self: &Arc<Self>, scope: &Arc<AccountScope>, caller: Principal) {
        if self.cache.slot((scope.route, caller)).renewing.try_lock().is_ok() {
            let (this, scope) = (self.clone(), scope.clone());
            ringway_runtime::spawn(async move { _ = this.renew(&scope, caller, None).await });
        }
    }

    async fn renew_alone(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
        rejected: Option<&str>,
    ) -> Renewed {
        // Another request at this node may have done the work, or else another node. Reading needs no claim.
        for _ in 0..2 {
            let account = self.current(scope, caller).await?;
            if !account.as_ref().is_some_and(|account| account.needs_renewal(rejected)) {
                return Ok(account);
            }
            if let Some(setback) = account.as_deref().and_then(Account::backoff) {
                return Err(setback.to_obstacle());
            }
            self.doubt(scope.route, caller);
        }
        let ask = |grant: Grant, token: String| async move {
            grant.client.refresh(scope.oauth.as_ref(), token).await
        };
        let renewed = boxed(self.renew_as_owner(scope, caller, rejected, ask)).await;
        self.doubt(scope.route, caller);
        renewed
    }

    pub(crate) async fn renew_as_owner<F: Future<Output = Result<Tokens, VendorError>>>(
        &self,
        scope: &Arc<AccountScope>,
        caller: Principal,
        rejected: Option<&str>,
        ask_vendor: impl FnOnce(Grant, String) -> F,
    ) -> Renewed {
        let key = &AccountKey::new(scope, caller);
        let locked = self.store.lock(key).await?;
        let due =
            locked.account.clone().filter(|account| account.is_for(scope) && account.needs_renewal(rejected));
        let Some((grant, before)) = due.and_then(|account| Some((account.grant.clone()?, account))) else {
            return Ok(locked.account.map(Arc::new));
        };
        if let Some(setback) = before.backoff() {
            return Err(setback.to_obstacle());
        }
        let label = locked.lock.label().await;
        let with = |token, grant| Account { token, grant: Some(grant), ..before.clone() };
        let Some(refresh_token) = grant.refresh_token.clone() else {
            // The grant keeps its `attempt`, since a node that was only frozen may yet save the new token.
            let cause = before.trouble().unwrap_or_else(|| "a node was lost during a refresh".to_owned());
            let setback = Some(Setback::after(None, &Outcome::Unknown.because(cause)));
            let lapsed = with(None, Grant { setback, ..grant });
            locked.save(&lapsed).await?;
            drop(locked);
            self.publish_lapse(key, &label, &lapsed).await;
            return Ok(None);
        };

        let exchange = self.exchanges.token();
        if self.exchanges.is_closed() {
            return Err(StateError::NoLease.into());
        }
        let attempt = random_id();
        let spent = Grant {
            refresh_token: grant.is_reusable.then(|| refresh_token.clone()),
            attempt: None,
            setback: None,
            ..grant.clone()
        };
        let marked = with(before.token.clone(), Grant { attempt: Some(attempt), ..spent.clone() });
        let (after, failure) = match locked.save(&marked).await {
            Err(error) => (before.clone(), Some(Obstacle::from(error))), // the save may still have reached a disk
            Ok(()) => match ask_vendor(grant.clone(), refresh_token.clone()).await {
                Ok(Tokens { access, refresh, lifetime }) => {
                    let is_reusable = refresh.as_ref().is_none_or(|new| *new == refresh_token);
                    let refresh_token = refresh.or(Some(refresh_token));
                    (with(Some(access.into()), Grant { refresh_token, is_reusable, lifetime, ..spent }), None)
                }
                Err(mut error) => {
                    tracing::warn!(route = key.route, holder = label.readable_caller_name(), %error, "can't refresh an account");
                    let is_lost = error.outcome == Outcome::Unknown && !spent.is_reusable;
                    if is_lost {
                        error.cause.insert_str(0, "the refresh token may have been spent: ");
                    }
                    let setback = Setback::after(grant.setback.as_ref(), &error);
                    let obstacle = setback.to_obstacle();
                    let failed = Grant { setback: Some(setback), attempt: None, ..grant };
                    if is_lost || error.outcome == Outcome::GrantEnded {
                        let token = before.token.clone().filter(|_| is_lost && before.is_valid(rejected));
                        (with(token, Grant { refresh_token: None, ..failed }), None)
                    } else {
                        (with(before.token.clone(), failed), Some(obstacle))
                    }
                }
            },
        };

        drop(exchange);

        let settling = timeout(SETTLE_TIME_MAX, self.settle(key, locked, attempt, &after));
        match settling.await.map_err(|_| Obstacle::slow_refresh())? {
            Settled::Superseded(current) => {
                if current.is_none() {
                    boxed(self.revoke_late(key, after)).await?;
                }
                return failure.map_or(Ok(current), Err);
            }
            Settled::Saved if after.token.is_none() => self.publish_lapse(key, &label, &after).await,
            Settled::AfterLapse if after.token.is_some() => {
                self.publish(key, Some((&label, Change::Resumed))).await
            }
            Settled::Saved | Settled::AfterLapse => {}
        }
        failure.map_or_else(|| Ok(Some(Arc::new(after))), Err)
    }

    async fn publish_lapse(&self, key: &AccountKey, label: &StateLabel, account: &Account) {
        if let Some((node, cause)) = self.node().zip(account.trouble()) {
            node.report_lapse(label, &cause);
        }
        self.publish(key, Some((label, Change::Lapsed))).await;
    }

    /// Saves the result of `attempt`, even if this node has lost the account meanwhile.
    async fn settle(&self, key: &AccountKey, locked: Locked<'_>, attempt: u64, result: &Account) -> Settled {
        if save_until_fenced(locked, result).await {
            return Settled::Saved;
        }
        loop {
            if let Ok(locked) = self.store.lock(key).await {
                if locked.account.as_ref().and_then(|account| account.grant.as_ref()?.attempt)
                    != Some(attempt)
                {
                    return Settled::Superseded(locked.account.filter(Account::is_enrolled).map(Arc::new));
                }
                let has_lapsed = locked.account.as_ref().is_some_and(|account| account.token.is_none());
                if save_until_fenced(locked, result).await {
                    return if has_lapsed { Settled::AfterLapse } else { Settled::Saved };
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

enum Settled {
    Saved,
    /// Another node has owned the account in between, and has found it without a refresh token.
    AfterLapse,
    Superseded(Option<Arc<Account>>),
}

async fn save_until_fenced(locked: Locked<'_>, account: &Account) -> bool {
    loop {
        match locked.save(account).await {
            Ok(()) => return true,
            Err(StateError::Fenced) => return false,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}
