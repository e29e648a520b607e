//! The steps of a login that the user's browser takes.

use super::browser::{LoginCookie, is_cross_origin};
use super::error::{IssuerFailure, LoginError};
use super::forms::{LoginForm, OAuthError, Pairs};
use super::pages::ConsentPage;
use super::seal::Sealable;
use super::tokens::{BoundCode, CodeBinding};
use super::{LoginProxy, responses};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};

/// The time for the consent page, and again for the issuer's pages: enough for a user to find a second factor.
pub(super) const STEP_TIME_MAX_S: u64 = 15 * 60;

/// When a step began, and the client's redirect URI and `state`. This is the whole `state` of a login without consent.
#[derive(Deserialize, Serialize)]
struct ReturnPath(u64, String, Option<String>);

/// A login that one browser may continue. Once the user has approved it, this is its `state` at the issuer.
#[derive(Deserialize, Serialize)]
struct BoundLogin {
    path: ReturnPath,
    binding: CodeBinding,
    cookie: LoginCookie,
}

/// What a consent page has shown.
#[derive(Deserialize, Serialize)]
struct ConsentRequest {
    login: BoundLogin,
    issuer_params: Vec<(String, String)>,
}

impl Sealable for ReturnPath {
    const PURPOSE: &[u8; 16] = b"ringway: a login";
}

impl Sealable for BoundLogin {
    const PURPOSE: &[u8; 16] = b"login: approved ";
}

impl Sealable for ConsentRequest {
    const PURPOSE: &[u8; 16] = b"login: undecided";
}

impl LoginProxy<'_> {
    /// Begins a login. An invalid request is never redirected, since its URI may be anybody's.
    pub(super) async fn authorize(&self, query: &LoginForm) -> Result<Response, LoginError> {
        let redirect = query.require("redirect_uri")?;
        let path = ReturnPath(self.now_s, redirect.to_owned(), query.get("state")?.map(str::to_owned));
        self.check_redirect(redirect)?;
        let params = query.authorization_params(&self.registration())?;
        if !self.asks_consent {
            return self.redirect_to_issuer(params, self.seal.seal(&path)).await;
        }

        let client_id = query.require("client_id")?;
        let client = self.identify_client(client_id, redirect).await?;
        let binding = CodeBinding::new(client_id, query.require("code_challenge")?);
        let request = ConsentRequest {
            login: BoundLogin { path, binding, cookie: LoginCookie::new(self.url)? },
            issuer_params: params.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect(),
        };
        let page = ConsentPage {
            client: &client,
            resource: self.url,
            scopes: params.iter().find(|(name, _)| *name == "scope").map(|(_, scopes)| scopes.as_str()),
            redirect,
            request: &self.seal.seal(&request),
        };
        Ok(request.login.cookie.set(page.render(), STEP_TIME_MAX_S))
    }

    /// Acts on the form of the consent page.
    pub(super) async fn decide(&self, form: &LoginForm, headers: &Headers) -> Result<Response, LoginError> {
        if is_cross_origin(self.url, headers) {
            return Err(OAuthError::invalid_request("the consent form was sent by another site").into());
        }
        let ConsentRequest { mut login, issuer_params } =
            self.seal.open(form.require("request")?).ok_or_else(foreign_login)?;
        self.check_login(&login, headers)?;
        if form.require("decision")? != "allow" {
            let denial = vec![
                ("error", "access_denied".into()),
                ("error_description", "the user has denied access".into()),
            ];
            return Ok(login.cookie.clear(self.redirect_to_client(login.path, denial)?));
        }

        // The callback needs a cookie that only an approval sets. The page's cookie stays, for a double click.
        login.cookie = LoginCookie::new(self.url)?;
        login.path.0 = self.now_s;
        let params = issuer_params.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
        let response = self.redirect_to_issuer(params, self.seal.seal(&login)).await?;
        Ok(login.cookie.set(response, STEP_TIME_MAX_S))
    }

    /// Passes the issuer's result on to the client.
    pub(super) async fn callback(
        &self,
        query: &LoginForm,
        headers: &Headers,
    ) -> Result<Response, LoginError> {
        let state = query.get("state")?.unwrap_or_default();
        let Some(login) = self.seal.open::<BoundLogin>(state) else {
            let path = self.seal.open(state).filter(|_| !self.asks_consent).ok_or_else(foreign_login)?;
            self.check_path(&path)?;
            return Ok(self.redirect_to_client(path, self.read_result(query).await?)?);
        };

        self.check_login(&login, headers)?;
        let mut result = self.read_result(query).await?;
        if let Some((_, code)) = result.iter_mut().find(|(name, _)| *name == "code") {
            *code = self.seal.seal(&BoundCode::new(code, login.binding, &login.path.1));
        }
        Ok(login.cookie.clear(self.redirect_to_client(login.path, result)?))
    }

    async fn read_result(&self, query: &LoginForm) -> Result<Pairs<'static>, LoginError> {
        if let Some(refusal) = self.read_refusal(query).await? {
            (self.report)(&refusal);
        }
        Ok(query.result_params()?)
    }

    /// Checks that a callback is from the issuer, and returns the issuer's error if there is one.
    pub(super) async fn read_refusal(&self, query: &LoginForm) -> Result<Option<IssuerFailure>, LoginError> {
        self.client.check_iss(query).await?;
        let Some(code) = query.get("error")? else { return Ok(None) };
        let mut description = query.get("error_description")?.unwrap_or("no reason given").to_owned();

        let settings = &self.client.settings;
        let names_api = ["resource", "audience"].iter().any(|name| settings.login_params.contains_key(*name))
            || self.verifier.scopes.select_api();
        if !names_api
            && !settings.uses_id_token
            && matches!(code, "access_denied" | "invalid_scope" | "invalid_target")
        {
            description += "; if every login fails, the issuer may need resource or audience in login_params";
        }
        Ok(Some(IssuerFailure::LoginRefused { code: code.to_owned(), description }))
    }

    fn check_login(&self, login: &BoundLogin, headers: &Headers) -> Result<(), OAuthError> {
        self.check_path(&login.path)?;
        if login.cookie.is_in(headers) {
            return Ok(());
        }
        Err(OAuthError::invalid_request(
            "this login is already over, or began in another browser, or cookies are blocked: start it again",
        ))
    }

    fn check_path(&self, ReturnPath(began_s, redirect, _): &ReturnPath) -> Result<(), OAuthError> {
        if self.now_s.saturating_sub(*began_s) > STEP_TIME_MAX_S {
            return Err(OAuthError::invalid_request("this login has expired: start it again"));
        }
        // The login may have begun under another configuration or version.
        self.check_redirect(redirect)
    }

    pub(super) async fn redirect_to_issuer(
        &self,
        mut params: Pairs<'_>,
        state: String,
    ) -> Result<Response, LoginError> {
        params.push(("state", state));
        Ok(responses::redirect(&self.client.endpoints().await?.authorization, params)?)
    }

    fn redirect_to_client(
        &self,
        ReturnPath(_, redirect, state): ReturnPath,
        mut result: Pairs<'_>,
    ) -> Result<Response, OAuthError> {
        result.extend(state.map(|state| ("state", state)));
        result.push(("iss", self.url.to_owned())); // the client sees this route as the issuer
        responses::redirect(&redirect, result)
    }
}

fn foreign_login() -> OAuthError {
    OAuthError::invalid_request("this login was not started here")
}
