//! Ends a client's request to an HTTP server, and its response stream, when the request's grant narrows.

use super::Rights;
use crate::backends::Backends;
use crate::routed_request::RoutedRequest;
use hyper::{Method, StatusCode};
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_accounts::{Accounts, Enrollment};
use ringway_config::{AccountHolder, Upstream};
use ringway_host::stdio::{Grant, Withdrawal};
use ringway_http::body::{BodyError, until};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, Kind, Message};
use ringway_upstream::Replica;
use ringway_upstream::account::AccountGrant;
use ringway_upstream::request::UpstreamRequest;
use std::sync::Arc;
use tokio::sync::watch;

/// A request's grant, and the changes since the grant was last judged.
struct GrantWatch {
    grant: Grant,
    rights: watch::Receiver<Rights>,
}

impl Backends {
    /// Returns whether a request rests on a right that can be withdrawn. A stdio server's process has a grant of its
    /// own, and so has each request of a merged route to a member.
    #[inline]
    pub(in crate::backends) fn needs_grant(request: &RoutedRequest, replica: &Replica) -> bool {
        let route = &request.route;
        (route.auth.is_some() || route.account().is_some())
            && matches!(replica.upstream, Upstream::Http(_) | Upstream::HttpSse(_))
            && route.speaks_mcp()
            && request.method != Method::DELETE
    }

    pub(crate) fn is_caller_removed(&self, request: &RoutedRequest) -> bool {
        self.rights.borrow().is_removed(request.route.id, request.caller.principal())
    }

    pub(in crate::backends) async fn send_under_grant(
        &self,
        request: &RoutedRequest,
        replica: &Arc<Replica>,
        outgoing: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        let grant = Grant {
            route: request.route.id,
            caller: Some(request.caller.principal()),
            account: self.account_grant(request).await,
            confinement: None,
        };
        let mut watch = GrantWatch { grant, rights: self.rights.subscribe() };
        if let Some(withdrawal) = watch.judge(&self.accounts) {
            return refuse(request, withdrawal, request.sent.may_have_run());
        }

        let response = tokio::select! {
            biased;
            sent = self.send_upstream(replica, outgoing) => sent?,
            withdrawal = watch.withdrawn(&self.accounts) => return refuse(request, withdrawal, true),
        };
        if response.body().as_full().is_some() {
            return Ok(response);
        }

        // The entry node reopens a listener's stream, on which the client then hears of its new lists.
        let is_listener = request.kind == RequestKind::Listens
            || (request.method == Method::GET && request.kind != RequestKind::Resumes);
        let error = if is_listener { BodyError::Moved } else { BodyError::Withdrawn };
        let accounts = self.accounts.clone();
        let withdrawn = async move { _ = watch.withdrawn(&accounts).await };
        Ok(response.map(|body| until(body, withdrawn, Some(error))))
    }

    async fn account_grant(&self, request: &RoutedRequest) -> Option<AccountGrant> {
        let scope = request.route.account()?;
        let caller = AccountHolder::find(&request.headers)?.caller;
        let enrollment = match self.accounts.enrollment(scope, caller).await {
            Ok(enrollment) => enrollment,
            // The HTTP client reads the account again, and may succeed.
            Err(_) => self.accounts.known_enrollment(scope, caller)?,
        };
        (enrollment != Enrollment::UNCONNECTED).then(|| self.accounts.grant(scope, caller, enrollment))
    }
}

impl GrantWatch {
    fn judge(&mut self, accounts: &Accounts) -> Option<Withdrawal> {
        self.rights.borrow_and_update().withdrawal(&self.grant, |held| accounts.has_ended(held))
    }

    async fn withdrawn(&mut self, accounts: &Accounts) -> Withdrawal {
        while self.rights.changed().await.is_ok() {
            if let Some(withdrawal) = self.judge(accounts) {
                return withdrawal;
            }
        }
        std::future::pending().await
    }
}

/// Answers a single call itself, so that the client learns the cause and no node repeats the call.
#[cold]
fn refuse(request: &RoutedRequest, withdrawal: Withdrawal, may_have_run: bool) -> Result<Response, Refusal> {
    if let RequestBody::Buffered(body) = &request.body
        && let Ok(call) = Message::validate(body)
        && matches!(call.kind(), Kind::Request { .. })
    {
        let text = format!("The request was ended, because {withdrawal}");
        let error = Message::not_served(call.id(), &text, Reason::AccessWithdrawn, may_have_run);
        return Ok(mcp::json_with_status(StatusCode::OK, error.into_bytes()));
    }
    Err(Refusal::Undelivered { reason: Reason::UpstreamBroke, may_have_run })
}
