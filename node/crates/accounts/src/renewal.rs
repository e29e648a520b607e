//! Refreshes an account's token, and spends each refresh token at most once.
//!
//! Fencing stops a stale save, but not a request to the vendor. So the owner first saves the account *without* its
//! refresh token, which from then on exists only in the memory of one task. Whatever happens to that task's node, no
//! other node can send the token. The task then saves the vendor's answer, unless the user has disconnected meanwhile.

use crate::account::{Account, AccountKey, Grant, random_id};
use crate::accounts::{Accounts, Change};
use crate::stand_in::Obstacle;
use crate::store::Locked;
use crate::timers::{RENEWAL_WAIT, RETRY_PAUSE, SETTLE_TIME_MAX};
use crate::vendor::{Tokens, VendorError};
use proto::id::Principal;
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
        let label = locked.lock.label().await;
        let Some(refresh_token) = grant.refresh_token.clone() else {
            // The grant keeps its `attempt`, since a node that was only frozen may yet save the new token.
            locked.save(&Account { token: None, ..before }).await?;
            drop(locked);
            self.publish(key, Some((&label, Change::Lapsed))).await;
            return Ok(None);
        };

        let attempt = random_id();
        let spent = Grant {
            refresh_token: grant.is_reusable.then(|| refresh_token.clone()),
            attempt: None,
            ..grant.clone()
        };
        let with = |token, grant| Account { token, grant: Some(grant), ..before.clone() };
        let marked = with(before.token.clone(), Grant { attempt: Some(attempt), ..spent.clone() });
        let (after, failure) = match locked.save(&marked).await {
            Err(error) => (before.clone(), Some(Obstacle::from(error))), // the save may still have reached a disk
            Ok(()) => match ask_vendor(grant, refresh_token.clone()).await {
                Ok(Tokens { access, refresh, lifetime }) => {
                    let is_reusable = refresh.as_ref().is_none_or(|new| *new == refresh_token);
                    let refresh_token = refresh.or(Some(refresh_token));
                    (with(Some(access.into()), Grant { refresh_token, is_reusable, lifetime, ..spent }), None)
                }
                Err(error) => {
                    tracing::warn!(route = key.route, holder = label.readable_caller_name(), %error, "can't refresh an account");
                    match error {
                        VendorError::GrantEnded(_) => {
                            (with(None, Grant { refresh_token: None, ..spent }), None)
                        }
                        VendorError::OutcomeUnknown(_) if !spent.is_reusable => (with(None, spent), None),
                        VendorError::OutcomeUnknown(_) | VendorError::NotDone(_) => {
                            (before.clone(), Some(error.into()))
                        }
                    }
                }
            },
        };

        let settling = timeout(SETTLE_TIME_MAX, self.settle(key, locked, attempt, &after));
        match settling.await.map_err(|_| Obstacle::slow_refresh())? {
            Settled::Superseded(current) => {
                if current.is_none() {
                    self.revoke(after, Some(scope.clone()));
                }
                return failure.map_or(Ok(current), Err);
            }
            Settled::Saved if after.token.is_none() => {
                self.publish(key, Some((&label, Change::Lapsed))).await
            }
            Settled::AfterLapse if after.token.is_some() => {
                self.publish(key, Some((&label, Change::Resumed))).await
            }
            Settled::Saved | Settled::AfterLapse => {}
        }
        failure.map_or_else(|| Ok(Some(Arc::new(after))), Err)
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
                    return Settled::Superseded(locked.account.map(Arc::new));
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
