//! The interface through which HTTP clients and starting processes get the token of a caller's account.

use hyper::Method;
use proto::id::Principal;
use proto::wire::Refusal;
use ringway_config::AccountScope;
use ringway_http::headers::{ACCOUNT, Headers};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_runtime::BoxFuture;
use std::fmt::Debug;
use std::ops::ControlFlow;
use std::sync::Arc;

#[derive(Clone, Copy)]
pub struct AccountRequest<'a> {
    pub scope: &'a Arc<AccountScope>,
    pub method: &'a Method,
    pub headers: &'a Headers,
    pub body: &'a RequestBody,
}

/// The account whose token a process or a request has got.
#[derive(Clone, Debug)]
pub struct AccountGrant {
    pub scope: Arc<AccountScope>,
    pub caller: Principal,
    /// Identifies one act of connecting. A refresh keeps it.
    pub enrollment: u64,
    /// Keeps the account in the node's cache, so that the node notices when the account ends.
    pub cache_pin: Arc<dyn std::any::Any + Send + Sync>,
}

/// Sends the request with a token.
pub type Transmit<'a> = &'a (dyn Fn(&str) -> BoxFuture<'a, Result<Response, Refusal>> + Sync);

/// An error response, and the token that the request had.
pub struct FailedAttempt {
    pub token: Arc<str>,
    pub response: Response,
}

impl FailedAttempt {
    /// Breaks with a result that the client may get as it is.
    #[inline]
    pub fn check(
        token: Arc<str>,
        sent: Result<Response, Refusal>,
    ) -> ControlFlow<Result<Response, Refusal>, Self> {
        let Ok(mut response) = sent else { return ControlFlow::Break(sent) };
        response.headers_mut().remove(ACCOUNT);
        if response.status().is_success() {
            ControlFlow::Break(Ok(response))
        } else {
            ControlFlow::Continue(Self { token, response })
        }
    }
}

pub trait AccountSource: Debug + Send + Sync {
    /// Returns the caller's token if the node need neither read nor refresh it.
    fn ready_token(&self, scope: &Arc<AccountScope>, caller: Principal) -> Option<Arc<str>>;

    /// Transmits a request with the caller's token, or else answers it. `failed` is the attempt with a ready token.
    fn send<'a>(
        self: Arc<Self>,
        request: AccountRequest<'a>,
        caller: Principal,
        failed: Option<FailedAttempt>,
        transmit: Transmit<'a>,
    ) -> BoxFuture<'a, Result<Response, Refusal>>;

    /// Returns `None` if the account is not connected, or can't be read.
    fn token(
        self: Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
    ) -> BoxFuture<'_, Option<(Arc<str>, AccountGrant)>>;
}
