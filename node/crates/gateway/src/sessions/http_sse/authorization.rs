//! Withholds the server's own messages from an HTTP+SSE client that has no valid credential.
//!
//! Such a client can't resume its stream, which also carries the replies to its running calls. The stream therefore
//! stays open when a token expires, and continues once a message of the client brings a new token.

use crate::callers::stream_credential::LatestAuth;
use hyper::header::{AUTHORIZATION, HeaderValue};
use ringway_config::Route;
use ringway_http::headers::Headers;
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(super) struct StreamAuthorization(watch::Sender<Credential>);

#[derive(Debug, Default)]
enum Credential {
    /// The client has no token. Its entry node watches other credentials.
    #[default]
    Unwatched,
    Token(HeaderValue),
    Expired,
    Revoked,
}

impl StreamAuthorization {
    /// Records the token of a request that an entry node has authenticated.
    pub(super) fn present(&self, headers: &Headers) {
        let Some(token) = headers.get(AUTHORIZATION) else { return };
        self.0.send_if_modified(|credential| {
            let is_new = match credential {
                Credential::Token(known) => *token != *known,
                Credential::Unwatched | Credential::Expired => true,
                Credential::Revoked => false,
            };
            if is_new {
                *credential = Credential::Token(token.to_value());
            }
            is_new
        });
    }

    pub(super) fn revoke(&self) {
        self.0.send_replace(Credential::Revoked);
    }

    pub(super) async fn wait_until_valid(&self) {
        let is_valid =
            |credential: &Credential| matches!(credential, Credential::Unwatched | Credential::Token(_));
        drop(self.0.subscribe().wait_for(is_valid).await);
    }

    /// Watches the client's latest token, until it has been expired for the route's idle timeout.
    pub(super) async fn wait_until_abandoned(&self, auth: &LatestAuth, route: &Route) {
        let mut credential = self.0.subscribe();
        loop {
            let (token, is_expired) = match &*credential.borrow_and_update() {
                Credential::Token(token) if route.rechecks_streams && route.jwt().is_some() => {
                    (Some(token.clone()), false)
                }
                Credential::Token(_) | Credential::Unwatched | Credential::Revoked => (None, false),
                Credential::Expired => (None, true),
            };
            let watched = token.clone().map(|token| auth.watch_authorization(route, token));
            tokio::select! {
                _ = credential.changed() => {}
                () = tokio::time::sleep(route.idle_timeout), if is_expired => return,
                () = crate::callers::stream_credential::credential_ended(watched) => self.0.send_modify(|credential| {
                    if matches!(credential, Credential::Token(latest) if Some(&*latest) == token.as_ref()) {
                        *credential = Credential::Expired;
                    }
                }),
            }
        }
    }
}
