//! Sends requests whose configured headers depend on the caller or come from a command.

use super::HttpClient;
use super::headers_command::{HeaderList, HeadersCommand};
use crate::account::{self, AccountRequest, FailedAttempt};
use hyper::{Method, StatusCode};
use proto::wire::{CommandFailure, Reason, Refusal};
use ringway_config::AccountHolder;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_runtime::{boxed, out_of_line};
use std::ops::ControlFlow;
use std::sync::Arc;

impl HttpClient {
    /// Adds the configured headers. A health check has no caller, and so gets no account.
    pub(super) async fn send_with_credentials(
        &self,
        target: &str,
        method: Method,
        headers: &Headers,
        payload: &RequestBody,
    ) -> Result<Response, Refusal> {
        let send = |token: Option<&str>| {
            self.send_expanded(
                target,
                method.clone(),
                self.credentials.expand_headers(headers, token),
                payload,
            )
        };
        let scope = self.credentials.settings.account.as_ref();
        let Some((scope, holder)) = scope.and_then(|scope| Some((scope, AccountHolder::find(headers)?)))
        else {
            return send(None).await;
        };
        let source = account::source()?;
        let mut failed = None;
        if let Some(token) = source.ready_token(scope, holder.caller) {
            let sent = send(Some(&token)).await;
            match FailedAttempt::check(token, sent) {
                ControlFlow::Break(sent) => return sent,
                ControlFlow::Continue(attempt) => failed = Some(attempt),
            }
        }
        let request = AccountRequest { scope, method: &method, headers, body: payload };
        source.clone().send(request, holder.caller, failed, &|token| boxed(send(Some(token)))).await
    }

    async fn send_expanded(
        &self,
        target: &str,
        method: Method,
        mut headers: Headers,
        payload: &RequestBody,
    ) -> Result<Response, Refusal> {
        match (&self.credentials.command, &self.forwarder) {
            (None, None) => self.transmit(target, method, &mut headers, payload).await,
            (None, Some(_)) => {
                out_of_line(|| self.transmit_or_forward(target, method, &mut headers, payload)).await
            }
            (Some(command), _) => {
                out_of_line(|| self.send_with_command(command, target, method, headers, payload)).await
            }
        }
    }

    /// Adds the headers of a command, and renews them if the server rejects them.
    async fn send_with_command(
        &self,
        command: &Arc<HeadersCommand>,
        target: &str,
        method: Method,
        headers: Headers,
        payload: &RequestBody,
    ) -> Result<Response, Refusal> {
        let refuse = |failure: CommandFailure| {
            self.reachability.record_error(failure.to_string());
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
        let response = self.transmit_or_forward(target, method.clone(), &mut with(&cached), payload).await?;
        if !matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Ok(response);
        }

        let renewed = command.headers(Some(&cached)).await.map_err(refuse);
        // Some servers report an expired token with 403, but only a 401 shows that the request has not run.
        if response.status() == StatusCode::FORBIDDEN || payload.is_consumed() || renewed == Ok(cached) {
            return Ok(response);
        }
        drop(response);
        self.transmit_or_forward(target, method, &mut with(&*renewed?), payload).await
    }
}
