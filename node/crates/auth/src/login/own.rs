//! A login in which Ringway itself is the client, to learn who is using one of its pages. It shares the route's
//! callback, so the operator registers nothing more at the issuer.

use super::authorization::STEP_TIME_MAX_S;
use super::browser::{LoginCookie, random_text};
use super::error::{IssuerFailure, LoginError};
use super::forms::{LoginForm, OAuthError};
use super::seal::Sealable;
use super::{LoginProxy, sha256};
use crate::caller::VerifiedCaller;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_runtime::{BoxFuture, boxed};
use serde::{Deserialize, Serialize};

/// The login's `state` at the issuer.
#[derive(Deserialize, Serialize)]
pub struct OwnLogin {
    began_s: u64,
    verifier: String,
    cookie: LoginCookie,
}

impl Sealable for OwnLogin {
    const PURPOSE: &[u8; 16] = b"login: own page ";
}

impl LoginProxy<'_> {
    /// Sends the browser to the issuer.
    pub fn begin_own_login(&self) -> BoxFuture<'_, Result<Response, LoginError>> {
        boxed(async move {
            let login = OwnLogin {
                began_s: self.now_s,
                verifier: random_text()?,
                cookie: LoginCookie::new(self.url)?,
            };
            let scope = if self.verifier.scopes.advertised.is_empty() { "openid" } else { "" };
            let request =
                LoginForm::from_pairs(&[("code_challenge", &sha256(&login.verifier)), ("scope", scope)]);
            let params = request.authorization_params(&self.registration())?;
            let response = self.redirect_to_issuer(params, self.seal.seal(&login)).await?;
            Ok(login.cookie.set(response, STEP_TIME_MAX_S))
        })
    }

    /// Returns the login that a callback continues, unless the login is a client's.
    pub fn find_own_login(&self, query: &LoginForm) -> Option<OwnLogin> {
        self.seal.open(query.get("state").ok()??)
    }

    /// Redeems the callback's code, and returns the user. The issuer's tokens are dropped.
    pub fn finish_own_login<'f>(
        &'f self,
        login: &'f OwnLogin,
        query: &'f LoginForm,
        headers: &'f Headers,
    ) -> BoxFuture<'f, Result<VerifiedCaller, LoginError>> {
        boxed(async move {
            if !login.cookie.is_in(headers) || self.now_s.saturating_sub(login.began_s) > STEP_TIME_MAX_S {
                let why = "this login has expired, or began in another browser, or cookies are blocked: start it again";
                return Err(OAuthError::invalid_request(why).into());
            }
            if let Some(refusal) = self.read_refusal(query).await? {
                return Err(refusal.into());
            }

            let code = query.require("code")?;
            let form = LoginForm::from_pairs(&[
                ("grant_type", "authorization_code"),
                ("code", code),
                ("code_verifier", &login.verifier),
            ]);
            let tokens = self.client.request_token(form.token_params(&self.registration())?).await?;
            let field = if self.client.settings.uses_id_token { "id_token" } else { "access_token" };
            let token = tokens.get(field).and_then(|token| token.as_str()).ok_or(IssuerFailure::NoIdToken)?;
            Ok(self
                .verifier
                .identify(token)
                .await
                .map_err(|denied| IssuerFailure::InvalidToken(denied.reason()))?)
        })
    }
}
