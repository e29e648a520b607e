//! An OAuth proxy for issuers that lack dynamic registration or don't understand MCP clients. Ringway acts as the
//! authorization server: it hands out the operator's registered client, redirects the user to the issuer, and forwards
//! the responses. Tokens are the issuer's own. Login state is sealed into the `state` parameter, so any node can serve
//! each step.

use super::request::body::read_body;
use super::response::errors;
use super::state::Front;
use crate::cluster::seconds_since_epoch;
use crate::front::connection::table::RequestGuard;
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use proto::id::{Principal, UpstreamTag, WrapKind, WrappedValue};
use ringway_auth::SharedOAuthClient;
use ringway_auth::login_forms::{GRANTS, LoginForm, OAuthError, Pairs, Registration};
use ringway_config::Route;
use ringway_http::body::full;
use ringway_http::budget::BudgetPriority;
use ringway_http::request::Request;
use ringway_http::response::Response;
use serde_json::{Value, json};
use std::sync::Arc;

/// The lifetime of a login: enough for a user to find a second factor.
const LOGIN_TIME_MAX_S: u32 = 15 * 60;
const BODY_LEN_MAX: usize = 64 * 1024;
/// The principal under which login states are sealed, so that they can't be confused with request states.
const LOGIN: Principal = Principal(*b"ringway: a login");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoginStep {
    Metadata,
    Register,
    Authorize,
    Callback,
    Token,
}

/// One step of a login on a route.
pub(super) struct LoginRequest {
    step: LoginStep,
    route: Arc<Route>,
    client: Arc<SharedOAuthClient>,
    /// The route's URL as clients see it.
    url: String,
}

impl Front {
    /// Returns the login step that `request` addresses, if any.
    pub(super) fn match_login(&self, request: &Request, guard: &RequestGuard) -> Option<LoginRequest> {
        const METADATA: &str = "/.well-known/oauth-authorization-server";
        if !self.auth.has_shared_clients() {
            return None;
        }

        let path = request.uri.path();
        let (parent, last) = path.rsplit_once('/')?;
        let (step, route_path) = match (path.strip_prefix(METADATA), last) {
            // Clients of revisions before 2025-06-18 request the metadata without a path.
            (Some(route_path), _) => {
                (LoginStep::Metadata, Some(route_path).filter(|route_path| !route_path.is_empty()))
            }
            (None, "register") => (LoginStep::Register, Some(parent)),
            (None, "authorize") => (LoginStep::Authorize, Some(parent)),
            (None, "callback") => (LoginStep::Callback, Some(parent)),
            (None, "token") => (LoginStep::Token, Some(parent)),
            (None, _) => return None,
        };

        let matches_path = |route: &&Arc<Route>| {
            route_path
                .is_none_or(|route_path| route_path.trim_end_matches('/') == route.path.trim_end_matches('/'))
        };

        let mut routes_with_client =
            self.routes.iter().filter(|route| self.auth.shared_client(route).is_some());
        let route = routes_with_client.find(matches_path)?;
        let url = self.auth.resource(route, super::request::request_origin(request, guard))?;
        Some(LoginRequest { step, route: route.clone(), client: self.auth.shared_client(route)?, url })
    }

    pub(super) async fn handle_login(
        &self,
        login: LoginRequest,
        request: Request,
        guard: &RequestGuard,
    ) -> (Response, &'static str) {
        let method = if matches!(login.step, LoginStep::Register | LoginStep::Token) {
            Method::POST
        } else {
            Method::GET
        };
        if request.method == Method::OPTIONS
            && let Some(preflight) = super::request::origin::preflight(&request.headers, "GET, POST")
        {
            return (preflight, "preflight");
        }

        if request.method != method {
            return (
                oauth_error("invalid_request", "this step of a login needs another method"),
                "bad_request",
            );
        }

        let query = LoginForm::parse(request.uri.query().unwrap_or_default().as_bytes());
        let result = match login.step {
            LoginStep::Metadata => Ok(json_response(StatusCode::OK, &login.metadata())),
            LoginStep::Authorize => self.redirect_to_issuer(&login, &query).await,
            LoginStep::Callback => self.redirect_to_client(&login, &query),
            LoginStep::Register | LoginStep::Token => {
                let time_max = || guard.limits().body_time_max;
                match read_body(
                    &request.headers,
                    request.body,
                    BODY_LEN_MAX,
                    time_max,
                    BudgetPriority::Request,
                )
                .await
                {
                    Ok(body) if login.step == LoginStep::Register => login.register(&body),
                    Ok(body) => login.token(&LoginForm::parse(&body)).await,
                    Err(rejection) => return (errors::rejection(rejection), "bad_request"),
                }
            }
        };
        match result {
            Ok(response) => (response, "answered"),
            Err(LoginError::Client(OAuthError(error, what))) => {
                tracing::info!(what, "login refused");
                (oauth_error(error, &what), "bad_request")
            }
            Err(LoginError::Issuer(why)) => {
                tracing::warn!(why = why.to_string(), "login failed: the issuer is unreachable");
                let mut response = oauth_error("temporarily_unavailable", "the issuer can't be reached");
                *response.status_mut() = StatusCode::BAD_GATEWAY;
                (response, "undelivered")
            }
        }
    }

    /// Redirects the user to the issuer, without revealing the client's redirect URI.
    async fn redirect_to_issuer(
        &self,
        login: &LoginRequest,
        query: &LoginForm,
    ) -> Result<Response, LoginError> {
        let redirect = query.require("redirect_uri")?;
        let state = query.get("state")?;
        login.check_redirect(redirect)?;
        let mut pairs = query.authorization_params(&login.registration())?;
        let endpoints = login.client.endpoints().await.map_err(LoginError::Issuer)?;
        let value = json!([seconds_since_epoch(), redirect, state]).to_string();
        let wrapped =
            WrappedValue { home: self.cluster.me(), upstream: UpstreamTag(0), value, cookies: Vec::new() };
        let state = self.cluster.seal_keys().wrap(WrapKind::State, login.route.id, LOGIN, &wrapped);
        pairs.push(("state", state));
        redirect_to(&endpoints.authorization, pairs)
    }

    /// Handles the issuer's callback by redirecting the user back to the client.
    fn redirect_to_client(&self, login: &LoginRequest, query: &LoginForm) -> Result<Response, LoginError> {
        let state = query.get("state")?.unwrap_or_default();
        let seal = self.cluster.seal_keys();
        let opened = seal.open_wrapped(WrapKind::State, login.route.id, LOGIN, state);
        let login_state = opened
            .and_then(|wrapped| serde_json::from_str::<(u32, String, Option<String>)>(&wrapped.value).ok());
        let Some((since, redirect, state)) = login_state else {
            return Err(OAuthError::invalid_request("this login was not started here").into());
        };
        if seconds_since_epoch().saturating_sub(since) > LOGIN_TIME_MAX_S {
            return Err(OAuthError::invalid_request("this login has expired: start it again").into());
        }

        // The login may have started under another configuration or version.
        login.check_redirect(&redirect)?;
        let mut pairs = query.result_params()?;
        pairs.extend(state.map(|state| ("state", state)));
        pairs.push(("iss", login.url.clone())); // the client sees this route as the issuer
        redirect_to(&redirect, pairs)
    }
}

impl LoginRequest {
    fn registration(&self) -> Registration<'_> {
        Registration {
            client_id: &self.client.id,
            callback: format!("{}/callback", self.url.trim_end_matches('/')),
            audiences: &self.client.audiences,
            scopes: &self.client.scopes,
            rule_scopes: self.route.tools.iter().flatten().flat_map(|rule| rule.scopes.clone()).collect(),
        }
    }

    fn check_redirect(&self, uri: &str) -> Result<(), OAuthError> {
        if self.client.allows_redirect(uri) {
            return Ok(());
        }
        Err(OAuthError::invalid_request(
            "redirect_uri is not on the user's machine, and not in the route's redirects",
        ))
    }

    /// Returns the authorization server metadata (RFC 8414).
    fn metadata(&self) -> Value {
        let deps = self.url.trim_end_matches('/');
        json!({
            "issuer": self.url,
            "authorization_endpoint": format!("{deps}/authorize"),
            "token_endpoint": format!("{deps}/token"),
            "registration_endpoint": format!("{deps}/register"),
            "scopes_supported": self.client.scopes.advertised,
            "response_types_supported": ["code"],
            "grant_types_supported": GRANTS.map(|(grant, _)| grant),
            "token_endpoint_auth_methods_supported": ["none"],
            "code_challenge_methods_supported": ["S256"],
            "authorization_response_iss_parameter_supported": true,
        })
    }

    /// Handles dynamic registration (RFC 7591) by returning the operator's client.
    fn register(&self, body: &[u8]) -> Result<Response, LoginError> {
        let metadata: Value = serde_json::from_slice(body)
            .map_err(|_| OAuthError("invalid_client_metadata", "the body is not JSON".to_owned()))?;
        let redirects = metadata["redirect_uris"].as_array().cloned().unwrap_or_default();
        let is_allowed = |uri: &Value| uri.as_str().is_some_and(|uri| self.client.allows_redirect(uri));
        if !redirects.iter().all(is_allowed) {
            let message = "a redirect URI is not on the user's machine, and not in the route's redirects";
            return Err(OAuthError("invalid_redirect_uri", message.to_owned()).into());
        }

        let mut client = json!({
            "client_id": self.client.id,
            "redirect_uris": redirects,
            "grant_types": GRANTS.map(|(grant, _)| grant),
            "response_types": ["code"],
            "token_endpoint_auth_method": "none",
        });
        if let Some(name) = metadata["client_name"].as_str() {
            client["client_name"] = name.into();
        }
        Ok(json_response(StatusCode::CREATED, &client))
    }

    async fn token(&self, form: &LoginForm) -> Result<Response, LoginError> {
        let form = form.token_params(&self.registration())?;
        let (status, body) = self.client.request_token(form).await.map_err(LoginError::Issuer)?;
        let mut response = Response::new(full(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    }
}

enum LoginError {
    Client(OAuthError),
    Issuer(ringway_auth::IssuerError),
}

impl From<OAuthError> for LoginError {
    fn from(invalid: OAuthError) -> Self {
        Self::Client(invalid)
    }
}

fn redirect_to(url: &str, pairs: Pairs) -> Result<Response, LoginError> {
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
    let (url, fragment) = url.split_once('#').map_or((url, ""), |(url, fragment)| (url, fragment));
    let separator = if url.contains('?') { '&' } else { '?' };
    let end = if fragment.is_empty() { String::new() } else { format!("#{fragment}") };
    let location = HeaderValue::from_str(&format!("{url}{separator}{query}{end}"))
        .map_err(|_| OAuthError::invalid_request("redirect_uri is not a URL"))?;
    let mut response = Response::new(full(""));
    *response.status_mut() = StatusCode::FOUND;
    response.headers_mut().insert(header::LOCATION, location);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Builds an OAuth error response (RFC 6749, 5.2).
fn oauth_error(error: &str, description: &str) -> Response {
    json_response(StatusCode::BAD_REQUEST, &json!({ "error": error, "error_description": description }))
}

fn json_response(status: StatusCode, value: &Value) -> Response {
    let mut response = errors::document(value);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
