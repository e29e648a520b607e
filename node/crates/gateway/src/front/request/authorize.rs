//! Authenticates callers, before the request body is read.

use super::origin;
use super::read::ParsedRequest;
use super::rejection::Rejection;
use crate::callers::authenticator::{AuthenticatedCaller, Authenticator};
use crate::callers::stream_credential::StreamCredential;
use crate::front::connection::table::RequestGuard;
use crate::front::response::errors;
use crate::front::state::Front;
use crate::routed_request::RoutedRequest;
use hyper::Method;
use hyper::header::{self, HeaderValue};
use proto::wire::{Caller, RequestKind};
use ringway_auth::caller::{CallerIdentity, Denied, UnmetClaim};
use ringway_auth::metadata::RequestOrigin;
use ringway_config::Route;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_log::request_context;
use std::sync::Arc;

/// Why a caller was not admitted.
pub(in crate::front) enum AuthFailure {
    /// Has the identity of a caller who is known, but may not use the route.
    Rejected(Rejection, Option<Arc<CallerIdentity>>),
    /// Reported only after the body is read, so that the error can name the request's calls.
    KeysUnavailable,
}

impl Front {
    pub(in crate::front) async fn authenticate(
        &self,
        route: &Route,
        guard: &RequestGuard,
        request: &Request,
    ) -> Result<AuthenticatedCaller, AuthFailure> {
        let checked = self.auth.check(route, &request.headers).await;
        if let Ok(AuthenticatedCaller { caller: Caller::Known(caller), .. }) = &checked {
            request_context::set_caller(*caller);
        } else if checked.is_err() {
            self.recognize_user(Some(route), request);
        }
        match checked {
            Ok(caller) => match caller.identity.as_ref().and_then(|identity| identity.find_unmet(route)) {
                None => Ok(caller),
                Some(UnmetClaim { claim, why }) => {
                    tracing::info!(claim, why, "caller rejected by require");
                    Err(AuthFailure::Rejected(
                        Rejection::Forbidden { why, claim: claim.into() },
                        caller.identity,
                    ))
                }
            },
            Err(Denied::Blocked(caller)) => {
                request_context::set_caller(caller);
                Err(AuthFailure::Rejected(Rejection::Blocked, None))
            }
            Err(Denied::KeysUnavailable) => Err(AuthFailure::KeysUnavailable),
            Err(Denied::InsufficientScope) => {
                let required = route.jwt().map(|jwt| jwt.required_scopes.join(" "));
                tracing::info!(required, "caller rejected: the token lacks a scope that the route requires");
                let challenge = self.auth.scope_challenge(route, request_origin(request, guard), None, &[]);
                Err(AuthFailure::Rejected(Rejection::InsufficientScope(Box::new(challenge)), None))
            }
            Err(Denied::BadCredentials(why)) => {
                // A client's first request before its login has no credentials.
                if request.headers.contains_key(header::AUTHORIZATION) {
                    tracing::info!(why, "caller rejected")
                } else {
                    tracing::debug!(why, "caller rejected")
                }
                let challenge =
                    self.auth.challenge(route, request_origin(request, guard), &request.headers, why);
                Err(AuthFailure::Rejected(Rejection::Denied(why, Box::new(challenge)), None))
            }
        }
    }

    /// Returns the credential of a client's request whose response may never end by itself.
    #[inline]
    pub(in crate::front) fn stream_credential(
        &self,
        parsed: &ParsedRequest,
    ) -> Option<Box<StreamCredential>> {
        let ParsedRequest { request, api_key, .. } = parsed;
        let may_be_endless = request.method == Method::GET || request.kind == RequestKind::Listens;
        if may_be_endless { self.watch_credential(request, api_key.as_ref()) } else { None }
    }

    /// Returns the credential of a request, if its route ends streams with their credentials.
    pub(in crate::front) fn watch_credential(
        &self,
        request: &RoutedRequest,
        api_key: Option<&HeaderValue>,
    ) -> Option<Box<StreamCredential>> {
        request.route.rechecks_streams.then(|| match api_key {
            Some(key) => self.latest_auth.watch_authorization(&request.route, key.clone()),
            None => self.latest_auth.watch(&request.route, &request.headers),
        })
    }

    /// Serves the route's protected resource metadata (RFC 9728) if that is requested. It needs no authentication.
    pub(in crate::front) fn serve_metadata(
        &self,
        request: &Request,
        guard: &RequestGuard,
    ) -> Option<(Response, &'static str)> {
        let path = request.uri.path();
        if !Authenticator::is_metadata_path(path) {
            return None;
        }

        let document = self.auth.metadata(&self.routes, path, request_origin(request, guard))?;
        Some(match request.method {
            Method::GET | Method::HEAD => {
                let mut response = errors::document(&document);
                if !request.headers.contains_key(header::ORIGIN) {
                    // A shared cache must not serve this to a web page, which needs CORS headers.
                    response.headers_mut().insert(header::VARY, HeaderValue::from_static("origin"));
                }
                (response, "answered")
            }
            Method::OPTIONS => match origin::preflight(&request.headers, "GET") {
                Some(response) => (response, "preflight"),
                None => (errors::rejection(Rejection::Method("GET")), "bad_request"),
            },
            _ => (errors::rejection(Rejection::Method("GET")), "bad_request"),
        })
    }
}

/// Returns the scheme and host that the client used, as far as known.
pub(in crate::front) fn request_origin<'a>(request: &'a Request, guard: &RequestGuard) -> RequestOrigin<'a> {
    let authority = request.uri.authority().map(|authority| authority.as_str()); // HTTP/2
    let host_header = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let forwarded = RequestOrigin::from_headers(&request.headers);
    RequestOrigin {
        scheme: if guard.is_https() { "https" } else { forwarded.scheme },
        host: forwarded.host.or(host_header).or(authority),
        ..forwarded
    }
}
