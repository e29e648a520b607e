//! The token endpoint: redeems codes and refresh tokens at the issuer.

use super::error::{IssuerFailure, LoginError};
use super::forms::{LoginForm, OAuthError};
use super::seal::{Sealable, is_sealed};
use super::{LoginProxy, responses};
use crate::caller::Denied;
use crate::jwt::LEEWAY_S;
use data_encoding::BASE64URL_NOPAD;
use hyper::StatusCode;
use ring::digest::{SHA256, digest};
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A digest of the client's id and PKCE challenge. The issuer can't check the former, and may ignore the latter.
#[derive(Deserialize, Serialize, PartialEq)]
pub(super) struct CodeBinding(String);

/// The issuer's code, after the callback has reached the approving browser.
#[derive(Deserialize, Serialize)]
pub(super) struct BoundCode {
    code: String,
    binding: CodeBinding,
    redirect_digest: String,
}

/// The access token of a route with `use_id_token`. Unsealed, the ID token would be valid at every route.
#[derive(Deserialize, Serialize)]
pub(crate) struct IdToken(pub(crate) String);

/// The refresh token of such a route without `bind_tokens`.
#[derive(Deserialize, Serialize)]
struct RefreshToken(String);

/// The access token of any other route with `bind_tokens`. It names no client, since a call does not name one either.
#[derive(Deserialize, Serialize)]
pub(crate) struct AccessToken(pub(crate) String);

/// The refresh token of a route with `bind_tokens`. To the issuer, all routes and clients look the same.
#[derive(Deserialize, Serialize)]
struct BoundRefreshToken {
    token: String,
    client_digest: String,
}

impl Sealable for AccessToken {
    const PURPOSE: &[u8; 16] = b"login: access   ";
}

impl Sealable for BoundRefreshToken {
    const PURPOSE: &[u8; 16] = b"login: refresh 2";
}

impl Sealable for BoundCode {
    const PURPOSE: &[u8; 16] = b"login: code     ";
}

impl Sealable for IdToken {
    const PURPOSE: &[u8; 16] = b"login: id token ";
}

impl Sealable for RefreshToken {
    const PURPOSE: &[u8; 16] = b"login: refresh  ";
}

impl CodeBinding {
    pub(super) fn new(client_id: &str, challenge: &str) -> Self {
        Self(sha256(&json!([client_id, challenge]).to_string()))
    }
}

impl BoundCode {
    pub(super) fn new(code: &str, binding: CodeBinding, redirect: &str) -> Self {
        Self { code: code.to_owned(), binding, redirect_digest: sha256(redirect) }
    }

    /// Returns the issuer's code, if the form is from the client that the user has approved.
    fn redeem(self, form: &LoginForm) -> Result<String, OAuthError> {
        let binding = CodeBinding::new(form.require("client_id")?, &sha256(form.require("code_verifier")?));
        // OAuth 2.1 no longer has this parameter.
        let has_same_redirect =
            form.get("redirect_uri")?.is_none_or(|uri| sha256(uri) == self.redirect_digest);
        if binding == self.binding && has_same_redirect {
            return Ok(self.code);
        }
        Err(OAuthError(
            "invalid_grant",
            "the code is for another client_id, code_verifier or redirect_uri".to_owned(),
        ))
    }
}

impl LoginProxy<'_> {
    pub(super) async fn issue_tokens(&self, form: &LoginForm) -> Result<Response, LoginError> {
        let settings = &self.client.settings;
        let client_digest = sha256(form.get("client_id")?.unwrap_or_default());
        let mut params = form.token_params(&self.registration())?;
        let mut used_refresh_token = None;
        for (name, value) in &mut params {
            match *name {
                "code" => match self.seal.open::<BoundCode>(value) {
                    Some(code) => *value = code.redeem(form)?,
                    None if self.asks_consent => return Err(foreign_grant(name).into()),
                    None => {}
                },
                "refresh_token" => {
                    *value = self.open_refresh_token(value, &client_digest)?;
                    used_refresh_token = Some(value.clone());
                }
                _ => {}
            }
        }

        let issued = Value::Object(self.client.request_token(params).await?);
        let mut tokens = if settings.uses_id_token {
            self.seal_id_token(&issued).await?
        } else {
            let token = issued["access_token"].as_str().unwrap_or_default();
            self.diagnose(token).await;
            if settings.binds_tokens { self.seal_access_token(token, &issued) } else { issued.clone() }
        };
        // An unchanged token is sent too, so that it moves to the current settings and the newest cluster secret.
        if let Some(token) = issued["refresh_token"].as_str().map(str::to_owned).or(used_refresh_token) {
            tokens["refresh_token"] = self.seal_refresh_token(token, client_digest).into();
        }
        Ok(responses::json(StatusCode::OK, &tokens))
    }

    /// Returns the issuer's refresh token. Accepts tokens from both sides of a change to `bind_tokens`.
    fn open_refresh_token(&self, text: &str, client_digest: &str) -> Result<String, OAuthError> {
        match self.seal.open::<BoundRefreshToken>(text) {
            Some(bound) if bound.client_digest == client_digest => Ok(bound.token),
            Some(_) => {
                Err(OAuthError("invalid_grant", "the refresh_token is for another client_id".to_owned()))
            }
            None if is_sealed(text) || self.client.settings.uses_id_token => self
                .seal
                .open(text)
                .map(|RefreshToken(token)| token)
                .ok_or_else(|| foreign_grant("refresh_token")),
            None => Ok(text.to_owned()),
        }
    }

    fn seal_refresh_token(&self, token: String, client_digest: String) -> String {
        if self.client.settings.binds_tokens {
            self.seal.seal(&BoundRefreshToken { token, client_digest })
        } else if self.client.settings.uses_id_token {
            self.seal.seal(&RefreshToken(token))
        } else {
            token
        }
    }

    /// Returns the response of a route with `bind_tokens`. The ID token is dropped, since some look like access tokens.
    fn seal_access_token(&self, token: &str, issued: &Value) -> Value {
        let access_token = self.seal.seal(&AccessToken(token.to_owned()));
        let mut tokens = json!({ "access_token": access_token, "token_type": "Bearer" });
        for name in ["expires_in", "scope"] {
            if let Some(value) = issued.get(name) {
                tokens[name] = value.clone();
            }
        }
        tokens
    }

    /// Reports an access token that the route will refuse. The client still gets the response, since the issuer may
    /// have replaced the refresh token.
    async fn diagnose(&self, token: &str) {
        if jsonwebtoken::decode_header(token).is_err() {
            (self.report)(&IssuerFailure::OpaqueToken);
        } else if let Err(Denied::BadCredentials(why)) = self.verifier.identify(token).await {
            (self.report)(&IssuerFailure::InvalidToken(why));
        }
    }

    /// Returns the response of a route with `use_id_token`. The issuer's access token is for other APIs, and is dropped.
    async fn seal_id_token(&self, issued: &Value) -> Result<Value, IssuerFailure> {
        let id_token = issued["id_token"].as_str().ok_or(IssuerFailure::NoIdToken)?;
        let valid_until_s = match self.verifier.identify(id_token).await {
            Ok(caller) => caller.identity.valid_until_s,
            Err(Denied::BadCredentials(why)) => return Err(IssuerFailure::InvalidToken(why)),
            // The grant is spent, and each request verifies the token anyway.
            Err(Denied::KeysUnavailable | Denied::InsufficientScope | Denied::Blocked(_)) => None,
        };

        let access_token = self.seal.seal(&IdToken(id_token.to_owned()));
        let mut tokens = json!({ "access_token": access_token, "token_type": "Bearer" });
        if let Some(until_s) = valid_until_s {
            tokens["expires_in"] = until_s.saturating_sub(self.now_s + LEEWAY_S).max(1).into();
        }
        Ok(tokens)
    }
}

fn foreign_grant(name: &str) -> OAuthError {
    OAuthError("invalid_grant", format!("the {name} is not from a login at this route"))
}

/// The transformation `S256` (RFC 7636, 4.2).
pub fn sha256(text: &str) -> String {
    BASE64URL_NOPAD.encode(digest(&SHA256, text.as_bytes()).as_ref())
}
