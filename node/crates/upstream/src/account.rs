//! The interface through which HTTP clients and starting processes get the token of a caller's account.

use hyper::Method;
use proto::id::Principal;
use proto::wire::{Reason, Refusal};
use ringway_config::AccountScope;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_runtime::BoxFuture;
use std::sync::{Arc, OnceLock};

/// One for the process, like the outgoing proxy.
static SOURCE: OnceLock<Arc<dyn AccountSource>> = OnceLock::new();

#[derive(Clone, Copy)]
pub struct AccountRequest<'a> {
    pub scope: &'a Arc<AccountScope>,
    pub method: &'a Method,
    pub headers: &'a Headers,
    pub body: &'a RequestBody,
}

/// Sends the request with a token.
pub type Transmit<'a> = &'a (dyn Fn(&str) -> BoxFuture<'a, Result<Response, Refusal>> + Sync);

pub trait AccountSource: Send + Sync {
    /// Transmits a request with the caller's token, or else answers it.
    fn send<'a>(
        self: Arc<Self>,
        request: AccountRequest<'a>,
        caller: Principal,
        transmit: Transmit<'a>,
    ) -> BoxFuture<'a, Result<Response, Refusal>>;

    /// Returns `None` if the account is not connected, or can't be read.
    fn token(
        self: Arc<Self>,
        scope: &Arc<AccountScope>,
        caller: Principal,
    ) -> BoxFuture<'_, Option<Arc<str>>>;
}

pub fn install(source: Arc<dyn AccountSource>) {
    SOURCE.get_or_init(|| source);
}

pub fn source() -> Result<Arc<dyn AccountSource>, Refusal> {
    SOURCE.get().cloned().ok_or(Refusal::not_run(Reason::CallerUnknown))
}
