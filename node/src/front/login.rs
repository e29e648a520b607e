//! Serves the endpoints of the [login proxy](ringway_auth::login).

use super::request::body::read_body;
use super::response::errors;
use super::state::Front;
use crate::cluster::seconds_since_epoch;
use crate::failures::{Attempt, Failure, FailureReason};
use crate::front::connection::table::RequestGuard;
use bytes::Bytes;
use hyper::{Method, header};
use proto::id::RouteId;
use ringway_auth::jwt::TokenVerifier;
use ringway_auth::login::forms::OAuthError;
use ringway_auth::login::{IssuerFailure, LoginError, LoginProxy, LoginStep, SharedOAuthClient};
use ringway_auth::metadata;
use ringway_config::Route;
use ringway_http::budget::BudgetPriority;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_metrics::ErrorLabels;
use std::sync::Arc;

const BODY_LEN_MAX: usize = 64 * 1024;

/// One step of a login on a route.
pub(super) struct LoginRequest<'a> {
    pub(super) step: LoginStep,
    route: &'a Arc<Route>,
    verifier: &'a TokenVerifier,
    client: &'a SharedOAuthClient,
}

impl Front {
    /// Returns the login step that `request` addresses, if any.
    pub(super) fn match_login(&self, request: &Request) -> Option<LoginRequest<'_>> {
        if !self.auth.has_shared_clients() {
            return None;
        }
        let (step, path) = LoginStep::from_path(request.uri.path())?;
        let mut logins = self.routes.iter().filter_map(|route| {
            let verifier = self.auth.token_verifier(route)?;
            let client = verifier.shared_client.as_ref()?;
            // Below a plain HTTP route without consent, that path belongs to the upstream.
            let has_step = step != LoginStep::Consent || route.asks_consent || route.speaks_mcp();
            has_step.then_some(LoginRequest { step, route, verifier, client })
        });
        let path = path.trim_end_matches('/');
        let exact = logins.clone().find(|login| login.route.path.trim_end_matches('/') == path);
        if exact.is_some() || step != LoginStep::Metadata {
            return exact;
        }
        // Clients of revisions before 2025-06-18 name no route, and a proxy in front may strip a prefix from other paths.
        logins.find(|login| path.is_empty() || metadata::has_audience_path(login.verifier, path))
    }

    pub(super) async fn handle_login(
        &self,
        LoginRequest { step, route, verifier, client }: LoginRequest<'_>,
        request: Request,
        guard: &RequestGuard,
    ) -> (Response, &'static str) {
        let url =
            &metadata::resource_id(verifier, &route.path, super::request::request_origin(&request, guard));
        let Request { method, uri, headers, body, .. } = request;
        if method == Method::OPTIONS
            && let Some(preflight) = super::request::origin::preflight(&headers, "GET, POST")
        {
            return (preflight, "preflight");
        }
        let is_for_browser = !matches!(step, LoginStep::Register | LoginStep::Token)
            && headers.get(header::ACCEPT).is_some_and(|types| types.as_bytes().starts_with(b"text/html"));
        if method != step.method() {
            let error = OAuthError::invalid_request("this step of a login needs another method");
            return (LoginError::from(error).to_response(is_for_browser), "bad_request");
        }

        let input = if method == Method::GET {
            Bytes::from(uri.query().unwrap_or_default().to_owned())
        } else {
            let time_max = || guard.limits().body_time_max;
            match read_body(&headers, body, BODY_LEN_MAX, time_max, BudgetPriority::Request).await {
                Ok(body) => body,
                Err(rejection) => return (errors::rejection(rejection), "bad_request"),
            }
        };
        let proxy = LoginProxy {
            verifier,
            client,
            seal: self.auth.login_seal(route),
            url,
            asks_consent: route.asks_consent,
            rule_scopes: &self.rule_scopes(route),
            now_s: seconds_since_epoch().into(),
            report: &|failure| self.report_login_failure(route, failure),
        };
        let error = match proxy.serve(step, &headers, &input).await {
            Ok(response) => return (response, "answered"),
            Err(error) => error,
        };
        let response = error.to_response(is_for_browser);
        let outcome = match error {
            LoginError::Client(OAuthError(_, what)) => {
                tracing::info!(route = route.path, what, "login refused");
                "bad_request"
            }
            LoginError::Issuer(_) if response.status().is_server_error() => "undelivered",
            LoginError::Issuer(_) => "answered",
        };
        (response, outcome)
    }

    /// Returns the scopes for which the route or one of its members can challenge a client.
    fn rule_scopes(&self, route: &Route) -> Vec<String> {
        let members =
            route.members.iter().filter_map(|member| self.routes.by_id(RouteId::from_path(&member.route)));
        members.flat_map(|member| member.rule_scopes()).chain(route.rule_scopes()).cloned().collect()
    }

    fn report_login_failure(&self, route: &Arc<Route>, failure: &IssuerFailure) {
        failure.log(&route.path);
        let reason = if failure.may_be_users_fault() {
            FailureReason::LoginRefused
        } else {
            FailureReason::LoginFailed
        };
        ringway_log::request_context::set_route(route);
        Failure::new(reason, failure).record(Attempt::default());
        let labels = ErrorLabels { route: route.path.clone(), reason: failure.reason() };
        self.metrics.login_errors.get_or_create(&labels).inc();
    }
}
