//! Gives a request its caller's token. A server's challenge never reaches the client, which would take it for the
//! company's login.

use crate::account::{Account, AccountKey, now_ms};
use crate::accounts::Accounts;
use crate::cache::Access;
use crate::stand_in::Obstacle;
use crate::vendor::{Challenge, add_scopes};
use hyper::StatusCode;
use hyper::header::{CONTENT_LENGTH, WWW_AUTHENTICATE};
use proto::id::Principal;
use proto::wire::{Reason, Refusal};
use ringway_config::AccountScope;
use ringway_http::body::full;
use ringway_http::response::Response;
use ringway_runtime::{BoxFuture, boxed, out_of_line};
use ringway_upstream::account::{AccountGrant, AccountRequest, AccountSource, FailedAttempt, Transmit};
use std::ops::ControlFlow;
use std::sync::Arc;

/// A request is sent again after a 401, and further times only if the new token has expired on its way.
const SENDS_MAX: usize = 5;

impl AccountSource for Accounts {
    fn ready_token(&self, scope: &Arc<AccountScope>, caller: Principal) -> Option<Arc<str>> {
        let ready = |access: &Access| {
            access.token.clone().filter(|_| access.renews_ms.is_none_or(|due| now_ms() < due))
        };
        self.cached(scope, caller, |known| known.with_access(scope, ready))?
    }

    fn send<'a>(
        self: Arc<Self>,
        request: AccountRequest<'a>,
        caller: Principal,
        failed: Option<FailedAttempt>,
        transmit: Transmit<'a>,
    ) -> BoxFuture<'a, Result<Response, Refusal>> {
        boxed(async move {
            let sent = self.send_with_token(request.scope, caller, failed, transmit).await;
            sent.unwrap_or_else(|obstacle| self.stand_in(request, &obstacle))
        })
    }

    fn token(
        self: Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
    ) -> BoxFuture<'_, Option<(Arc<str>, AccountGrant)>> {
        boxed(async move {
            self.doubt(scope.route, caller); // the node that starts a process may not have heard of a change yet
            let account = self.current(scope, caller).await.ok()??;
            let grant = self.grant(scope, caller, account.enrollment);
            Some((account.token_for(scope)?.clone(), grant))
        })
    }
}

impl Accounts {
    async fn send_with_token(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
        mut failed: Option<FailedAttempt>,
        transmit: Transmit<'_>,
    ) -> Result<Result<Response, Refusal>, Obstacle> {
        let (mut rejected, mut has_expired) = (None, false);
        for _ in 0..SENDS_MAX {
            let FailedAttempt { token, response } = match failed.take() {
                Some(failed) => failed,
                None => {
                    let account = self.usable(scope, caller, &rejected).await?;
                    let token = account.token_for(scope).ok_or(Obstacle::NotConnected)?.clone();
                    if rejected.as_ref() == Some(&token) {
                        return Err(Obstacle::Refused);
                    }
                    let sent = transmit(&token).await;
                    has_expired = account.needs_renewal(None);
                    match FailedAttempt::check(token, sent) {
                        ControlFlow::Break(sent) => return Ok(sent),
                        ControlFlow::Continue(failed) => failed,
                    }
                }
            };

            let challenge = Challenge::parse(
                response.headers().get_all(WWW_AUTHENTICATE).filter_map(|it| it.to_str().ok()),
            );
            if challenge.get("error") == Some("insufficient_scope") {
                out_of_line(|| self.want_scopes(scope, caller, &challenge)).await?;
                return Err(Obstacle::NeedsScopes);
            }
            if response.status() != StatusCode::UNAUTHORIZED {
                return Ok(out_of_line(|| without_secrets(response, &token)).await);
            }
            if rejected.replace(token).is_some() && !has_expired {
                return Err(Obstacle::Refused);
            }
        }
        Err(Obstacle::slow_refresh())
    }

    pub(crate) async fn usable(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
        rejected: &Option<Arc<str>>,
    ) -> Result<Arc<Account>, Obstacle> {
        let account = self.current(scope, caller).await?.ok_or(Obstacle::NotConnected)?;
        if !account.needs_renewal(rejected.as_deref()) || !account.is_for(scope) {
            return Ok(account);
        }
        let is_valid = account.is_valid(rejected.as_deref());
        match account.backoff() {
            Some(_) if is_valid => Ok(account),
            Some(setback) => Err(setback.to_obstacle()),
            None if is_valid => {
                self.renew_early(scope, caller);
                Ok(account)
            }
            None => out_of_line(|| self.renew(scope, caller, rejected.clone()))
                .await?
                .ok_or(Obstacle::NotConnected),
        }
    }

    /// Remembers the scopes of a challenge for the user's next login.
    async fn want_scopes(
        self: &Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
        challenge: &Challenge,
    ) -> Result<(), Obstacle> {
        let (key, wanted) = (AccountKey::new(scope, caller), challenge.scopes());
        let account = self.current(scope, caller).await?.ok_or(Obstacle::NotConnected)?;
        if account.grant.as_ref().is_none_or(|grant| wanted.iter().all(|scope| grant.scopes.contains(scope)))
        {
            return Ok(());
        }
        let add = |account: &mut Account| {
            if let Some(grant) = &mut account.grant {
                add_scopes(&mut grant.scopes, wanted);
            }
        };
        self.write(|this| boxed(async move { this.store.update(&key, add).await })).await?;
        self.doubt(scope.route, caller);
        Ok(())
    }
}

/// Removes the challenge from an error response, and the token, which the error may quote.
async fn without_secrets(response: Response, token: &str) -> Result<Response, Refusal> {
    let (mut head, body) = response.into_parts();
    head.headers.remove(WWW_AUTHENTICATE);
    head.headers.remove(CONTENT_LENGTH);
    let quoting = head
        .headers
        .to_pairs()
        .filter(|(_, value)| String::from_utf8_lossy(value.as_bytes()).contains(token));
    for (name, _) in Vec::from_iter(quoting) {
        head.headers.remove(name);
    }
    let body =
        ringway_mcp::collect_response(body).await.map_err(|_| Refusal::maybe_run(Reason::UpstreamBroke))?;
    let masked = std::str::from_utf8(&body).ok().map(|text| text.replace(token, "***"));
    Ok(Response::from_parts(head, masked.map_or_else(|| full(body), full)))
}
