//! Serves the endpoints of the [login proxy](ringway_auth::login).

use super::request::body::read_body;
use super::request::rejection::Rejection;
use super::request::request_origin;
use super::response::errors;
use super::state::Front;
use crate::failures::{Attempt, Failure, FailureReason};
use crate::front::connection::table::RequestGuard;
use bytes::Bytes;
use hyper::{Method, header};
use proto::id::RouteId;
use ringway_auth::jwt::TokenVerifier;
use ringway_auth::login::forms::{LoginForm, OAuthError};
use ringway_auth::login::{IssuerFailure, LoginError, LoginProxy, LoginStep, SharedOAuthClient};
use ringway_auth::metadata::{self, RequestOrigin};
use ringway_cluster::seconds_since_epoch;
use ringway_config::Route;
use ringway_http::budget::BudgetPriority;
use ringway_http::request::{IncomingBody, Request};
use ringway_http::response::Response;
use ringway_metrics::ErrorLabels;
use std::sync::Arc;

const BODY_LEN_MAX: usize = 64 * 1024;

/// One step of a login on a route.
#[derive(Clone, Copy)]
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
            // Below a plain HTTP route, these paths belong to the upstream.
            let is_optional =
                step == LoginStep::OpenIdMetadata || (step == LoginStep::Consent && !route.asks_consent);
            let has_step = route.speaks_mcp() || !is_optional;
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
        login: LoginRequest<'_>,
        mut request: Request,
        guard: &RequestGuard,
    ) -> (Response, &'static str) {
        let (LoginRequest { step, route, .. }, Request { method, headers, .. }) = (login, &request);
        if method == Method::OPTIONS
            && let Some(preflight) = super::request::origin::preflight(headers, "GET, POST")
        {
            return (preflight, "preflight");
        }
        let is_for_browser = !matches!(step, LoginStep::Register | LoginStep::Token)
            && headers.get(header::ACCEPT).is_some_and(|types| types.as_bytes().starts_with(b"text/html"));
        if method != step.method() {
            let error = OAuthError::invalid_request("this step of a login needs another method");
            return (LoginError::from(error).to_response(is_for_browser), "bad_request");
        }

        let input = match read_input(&mut request, guard).await {
            Ok(input) => input,
            Err(rejection) => return (errors::rejection(rejection), "bad_request"),
        };
        let (called, headers) = (request_origin(&request, guard), &request.headers);
        let (url, scopes) =
            (metadata::resource_id(login.verifier, &route.path, called), self.rule_scopes(route));
        let report = |failure: &IssuerFailure| self.report_login_failure(route, failure);
        let proxy = self.login_proxy(&login, &url, &scopes, &report);
        let query = LoginForm::parse(if step == LoginStep::Callback { &input } else { &[] });
        if let Some(own) = proxy.find_own_login(&query) {
            let signed_in = proxy.finish_own_login(&own, &query, headers).await;
            let response =
                signed_in.map(|caller| self.sign_in(&self.accounts_page(route, called), &caller, None));
            return (self.show_own_step(route, response), "answered");
        }
        let error = match proxy.serve(step, headers, &input).await {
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

    /// Begins the login for the route's page of accounts, if the route has a login proxy.
    pub(super) async fn begin_own_login(
        &self,
        route: &Arc<Route>,
        called: RequestOrigin<'_>,
    ) -> Option<Response> {
        let verifier = self.auth.token_verifier(route)?;
        let login = LoginRequest {
            step: LoginStep::Authorize,
            route,
            verifier,
            client: verifier.shared_client.as_ref()?,
        };
        let url = metadata::resource_id(verifier, &route.path, called);
        Some(self.show_own_step(route, self.login_proxy(&login, &url, &[], &|_| {}).begin_own_login().await))
    }

    fn show_own_step(&self, route: &Arc<Route>, result: Result<Response, LoginError>) -> Response {
        if let Err(LoginError::Issuer(failure)) = &result {
            self.report_login_failure(route, failure);
        }
        result.unwrap_or_else(|error| error.to_response(true))
    }

    fn login_proxy<'a>(
        &'a self,
        login: &LoginRequest<'a>,
        url: &'a str,
        rule_scopes: &'a [String],
        report: &'a (dyn Fn(&IssuerFailure) + Sync),
    ) -> LoginProxy<'a> {
        let LoginRequest { route, verifier, client, .. } = *login;
        LoginProxy {
            verifier,
            client,
            seal: self.auth.login_seal(route),
            url,
            asks_consent: route.asks_consent,
            rule_scopes,
            now_s: seconds_since_epoch().into(),
            report,
        }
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
        self.failures.record(&Failure::new(reason, failure), Attempt::default());
        let labels = ErrorLabels { route: route.path.clone(), reason: failure.reason() };
        self.metrics.login_errors.get_or_create(&labels).inc();
    }
}

/// Returns the body of a POST, and otherwise the query.
pub(super) async fn read_input(request: &mut Request, guard: &RequestGuard) -> Result<Bytes, Rejection> {
    if request.method != Method::POST {
        return Ok(request.uri.query().unwrap_or_default().to_owned().into());
    }
    let (body, time_max) =
        (std::mem::replace(&mut request.body, IncomingBody::Buffered(Bytes::new())), || {
            guard.limits().body_time_max
        });
    read_body(&request.headers, body, BODY_LEN_MAX, time_max, BudgetPriority::Request).await
}
