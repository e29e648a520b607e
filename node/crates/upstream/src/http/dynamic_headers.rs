//! Sends requests whose configured headers depend on the caller or come from a command.

use super::HttpClient;
use super::headers_command::HeaderList;
use super::plain::Relay;
use crate::account::{AccountRequest, FailedAttempt};
use hyper::{Method, StatusCode};
use proto::wire::{CommandFailure, Reason, Refusal};
use ringway_config::AccountHolder;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_runtime::boxed;
use std::sync::Arc;

impl HttpClient {
    /// Adds the configured headers in place, if they only need a token that this node has at hand.
    #[inline(never)]
    pub(super) fn add_ready_token(&self, headers: &mut Headers) -> Option<(AccountHolder, Arc<str>)> {
        let scope = self.credentials.sole_account.as_ref().filter(|_| self.forwarder.is_none())?;
        let holder = AccountHolder::find(headers)?;
        let token = self.credentials.accounts.as_ref()?.ready_token(scope, holder.caller)?;
        self.credentials.expand_into(headers, &Headers::new(), Some(&token));
        Some((holder, token))
    }

    /// Adds the configured headers. A health check has no caller, and so gets no account.
    pub(super) async fn send_with_credentials(
        &self,
        target: &str,
        method: Method,
        headers: &Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
        failed: Option<FailedAttempt>,
    ) -> Result<Response, Refusal> {
        let send = |token: Option<&str>| {
            self.send_expanded(
                target,
                method.clone(),
                self.credentials.expand_headers(headers, token),
                payload,
                relay,
            )
        };
        let scope = self.credentials.settings.account.as_ref();
        let Some((scope, holder)) = scope.and_then(|scope| Some((scope, AccountHolder::find(headers)?)))
        else {
            return send(None).await;
        };
        let request = AccountRequest { scope, method: &method, headers, body: payload };
        let accounts = self.credentials.accounts.clone().ok_or(Refusal::not_run(Reason::CallerUnknown))?;
        accounts.send(request, holder.caller, failed, &|token| boxed(send(Some(token)))).await
    }

    /// Adds the headers of a command, and renews them if the server rejects them.
    async fn send_expanded(
        &self,
        target: &str,
        method: Method,
        mut headers: Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
    ) -> Result<Response, Refusal> {
        let Some(command) = &self.credentials.command else {
            return self.transmit_or_forward(target, method, &mut headers, payload, relay).await;
        };
        let refuse = |failure: CommandFailure| {
            let remedy = "run headers_command by hand as the node's user, and repair it";
            self.reachability.diagnose(&failure.to_string(), remedy, ringway_os::clock::now());
            Refusal::not_run(Reason::NoHeaders(failure))
        };
        let with = |added: &HeaderList| {
            let mut headers = headers.clone_to_extend();
            for (name, value) in added {
                headers.insert(name, value);
            }
            headers
        };
        let cached = command.headers(None).await.map_err(refuse)?;
        let response =
            self.transmit_or_forward(target, method.clone(), &mut with(&cached), payload, relay).await?;
        if !matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Ok(response);
        }

        let renewed = command.headers(Some(&cached)).await.map_err(refuse);
        // Some servers report an expired token with 403, but only a 401 shows that the request has not run.
        if response.status() == StatusCode::FORBIDDEN || payload.is_consumed() || renewed == Ok(cached) {
            return Ok(response);
        }
        drop(response);
        self.transmit_or_forward(target, method, &mut with(&*renewed?), payload, relay).await
    }
}
