//! Serves the [page of accounts](ringway_accounts::page), and finds out who is using it.

use super::connection::table::RequestGuard;
use super::login::read_input;
use super::request::rejection::Rejection;
use super::request::request_origin;
use super::response::errors;
use super::state::Front;
use crate::failures::{Attempt, Failure, FailureReason};
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Method, StatusCode};
use ringway_accounts::page::{Page, PageError, PagePart, Visitor, read_token};
use ringway_auth::caller::VerifiedCaller;
use ringway_auth::login::browser::is_cross_origin;
use ringway_auth::login::forms::LoginForm;
use ringway_auth::metadata::{RequestOrigin, public_base};
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_log::request_context;
use std::sync::Arc;

impl Front {
    #[inline]
    pub(super) fn match_accounts(&self, request: &Request) -> Option<(PagePart, &Arc<Route>)> {
        let (part, path) = PagePart::from_path(request.uri.path())?;
        let mut routes = self.routes.configured().iter();
        Some((part, routes.find(|route| route.has_accounts() && route.path.trim_end_matches('/') == path)?))
    }

    pub fn accounts_page<'a>(&'a self, route: &'a Arc<Route>, called: RequestOrigin<'_>) -> Page<'a> {
        Page {
            accounts: &self.accounts,
            routes: &self.routes,
            route,
            base: public_base(self.auth.token_verifier(route), &route.path, called),
        }
    }

    pub(super) async fn handle_accounts(
        &self,
        (part, route): (PagePart, &Arc<Route>),
        mut request: Request,
        guard: &RequestGuard,
    ) -> (Response, &'static str) {
        request_context::set_route(route);
        let form = match read_input(&mut request, guard).await {
            Ok(input) => LoginForm::parse(&input),
            Err(rejection) => return (errors::rejection(rejection), "bad_request"),
        };
        let (called, headers) = (request_origin(&request, guard), &request.headers);
        let mut page = self.accounts_page(route, called);
        let result = match (part, &request.method) {
            (PagePart::Main, &Method::GET | &Method::HEAD) => match self.find_visitor(&page, headers).await {
                Ok(Some(visitor)) => Ok(page.show(&visitor, page.visitor(headers).is_some()).await),
                found => found.map(|_| page.show_sign_in(StatusCode::OK)),
            },
            (PagePart::Main, &Method::POST) => {
                Box::pin(self.submit_form(&page, called, &form, headers)).await
            }
            (PagePart::Callback, &Method::GET) => {
                Box::pin(async {
                    let pending = page.pending_login(&form, headers)?;
                    page = self.accounts_page(self.routes.by_id(pending.page).unwrap_or(route), called);
                    let visitor = self.find_visitor(&page, headers).await?;
                    page.finish_login(visitor.as_ref(), &route.path, pending, &form).await
                })
                .await
            }
            (PagePart::ClientMetadata, &Method::GET) => Ok(page.client_metadata()),
            _ => return (errors::rejection(Rejection::Method("GET")), "bad_request"),
        };
        (result.unwrap_or_else(|error| self.report_page_error(&page, &error)), "answered")
    }

    async fn submit_form(
        &self,
        page: &Page<'_>,
        called: RequestOrigin<'_>,
        form: &LoginForm,
        headers: &Headers,
    ) -> Result<Response, PageError> {
        if is_cross_origin(&called.to_origin(), headers) && is_cross_origin(&page.url(), headers) {
            return Err(PageError::Forbidden("the form was sent by another site"));
        }
        match form.get("action")? {
            Some("log-in") => self
                .begin_own_login(page.route, called)
                .await
                .ok_or(PageError::Forbidden("this route has no login")),
            Some("sign-in") => {
                let key = read_token(form.require("key")?)?;
                let caller = self.verify_key(page.route, key).await?;
                let key = caller.identity.issuer.is_none().then(|| key.to_owned());
                Ok(self.sign_in(page, &caller, key))
            }
            Some("sign-out") => Ok(page.remember(None)),
            _ => match self.find_visitor(page, headers).await? {
                Some(visitor) => page.submit(&visitor, form).await,
                None => Ok(page.show_sign_in(StatusCode::FORBIDDEN)),
            },
        }
    }

    /// A proxy's header or a script's `Authorization` counts before the page's own cookie.
    async fn find_visitor(&self, page: &Page<'_>, headers: &Headers) -> Result<Option<Visitor>, PageError> {
        let visitor = match (self.verify(page.route, headers).await, page.visitor(headers)) {
            (Ok(caller), _) => page.admit(&caller, None).map_err(PageError::Forbidden)?,
            (Err(_), Some(visitor)) => visitor,
            (Err(_), None) => return Ok(None),
        };
        if let Some(key) = &visitor.key
            && !self.verify_key(page.route, key).await.is_ok_and(|now| now.principal == visitor.caller)
        {
            return Ok(None);
        }
        request_context::set_caller(visitor.caller);
        Ok(Some(visitor))
    }

    async fn verify_key(&self, route: &Route, key: &str) -> Result<VerifiedCaller, PageError> {
        let value = HeaderValue::from_bytes(format!("Bearer {key}").as_bytes()).ok();
        self.verify(route, &value.map(|value| (AUTHORIZATION, value)).into_iter().collect()).await
    }

    async fn verify(&self, route: &Route, headers: &Headers) -> Result<VerifiedCaller, PageError> {
        let known =
            self.auth.check(route, headers).await.map_err(|denied| PageError::Forbidden(denied.reason()))?;
        let identity = known.identity.ok_or(PageError::Forbidden("The route has no users"))?;
        Ok(VerifiedCaller { principal: known.caller.principal(), identity })
    }

    pub(super) fn sign_in(&self, page: &Page<'_>, caller: &VerifiedCaller, key: Option<String>) -> Response {
        match page.admit(caller, key) {
            Ok(visitor) => page.remember(Some(&visitor)),
            Err(why) => self.report_page_error(page, &PageError::Forbidden(why)),
        }
    }

    fn report_page_error(&self, page: &Page<'_>, error: &PageError) -> Response {
        let reason = match error {
            PageError::Request(_) | PageError::Declined(_) => FailureReason::InvalidRequest,
            PageError::Forbidden(_) => FailureReason::Forbidden,
            PageError::Vendor(_) => FailureReason::ConnectFailed,
            PageError::State(_) => FailureReason::StateUnavailable,
        };
        let failure = Failure::new(reason, format!("On the page of accounts: {error}"));
        self.failures.record(&failure, Attempt::default());
        page.show_error(error)
    }
}
