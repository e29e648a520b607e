//! An OAuth proxy for issuers that lack dynamic registration or don't understand MCP clients. Ringway acts as the
//! clients' authorization server, and as one client of the issuer.
//!
//! | step | checks | hands out |
//! |---|---|---|
//! | `register` | the redirect URIs | a client id that contains the name and the URIs |
//! | `authorize` | the client and its redirect URI | the consent page, and a cookie against forged forms |
//! | `consent` | that cookie, and the form's origin | the issuer's URL with a `state`, and a new cookie |
//! | `callback` | the `state` and the new cookie | a code that is bound to the client and its PKCE challenge |
//! | `token` | that binding | the issuer's tokens, sealed to the route; the refresh token also to the client |
//!
//! Each step [seals](LoginSeal) what the next step needs, so any node can serve any step. Approvals are not
//! remembered: a hosted client has one name and redirect URI for all of its users, so every login asks.
//!
//! On a route without consent, `authorize` redirects to the issuer at once, and ids and codes are the issuer's own.

mod authorization;
pub mod browser;
mod client_documents;
mod error;
pub mod forms;
mod issuer;
mod own;
pub mod pages;
pub mod redirects;
mod registration;
pub mod responses;
mod seal;
#[cfg(test)]
mod tests;
pub mod token_request;
mod tokens;

pub use error::{IssuerFailure, LoginError};
pub use issuer::SharedOAuthClient;
pub use seal::{LoginSeal, Sealable};
pub(crate) use seal::{SealStamp, is_sealed};
pub use tokens::sha256;
pub(crate) use tokens::{AccessToken, IdToken};

use crate::jwt::TokenVerifier;
use forms::{GRANTS, LoginForm, Registration};
use hyper::{Method, StatusCode};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_runtime::{BoxFuture, boxed};
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginStep {
    Metadata,
    /// The only metadata that clients look for below the route's own path.
    OpenIdMetadata,
    Register,
    Authorize,
    Consent,
    Callback,
    Token,
}

impl LoginStep {
    /// Returns the step at `path`, and the path of its route.
    pub fn from_path(path: &str) -> Option<(Self, &str)> {
        if let Some(route) = path.strip_prefix("/.well-known/oauth-authorization-server") {
            return Some((Self::Metadata, route));
        }
        if let Some(route) = path.strip_suffix("/.well-known/openid-configuration") {
            return Some((Self::OpenIdMetadata, route));
        }
        let (route, name) = path.rsplit_once('/')?;
        let step = match name {
            "register" => Self::Register,
            "authorize" => Self::Authorize,
            "consent" => Self::Consent,
            "callback" => Self::Callback,
            "token" => Self::Token,
            _ => return None,
        };
        Some((step, route))
    }

    pub fn method(self) -> Method {
        match self {
            Self::Metadata | Self::OpenIdMetadata | Self::Authorize | Self::Callback => Method::GET,
            Self::Register | Self::Consent | Self::Token => Method::POST,
        }
    }
}

/// The login proxy of one route, for one request.
pub struct LoginProxy<'a> {
    pub verifier: &'a TokenVerifier,
    pub client: &'a SharedOAuthClient,
    pub seal: LoginSeal<'a>,
    /// The route's URL as clients see it.
    pub url: &'a str,
    pub asks_consent: bool,
    /// The scopes that the tool rules of the route and of its members name.
    pub rule_scopes: &'a [String],
    /// The Unix time.
    pub now_s: u64,
    /// Receives each failure at the issuer, whether or not the step fails too.
    pub report: &'a (dyn Fn(&IssuerFailure) + Sync),
}

impl LoginProxy<'_> {
    /// Serves one step. `input` is the body of a POST, or the query of a GET.
    pub fn serve<'f>(
        &'f self,
        step: LoginStep,
        headers: &'f Headers,
        input: &'f [u8],
    ) -> BoxFuture<'f, Result<Response, LoginError>> {
        boxed(async move {
            let form = || LoginForm::parse(input);
            let result = match step {
                LoginStep::Metadata => Ok(responses::json(StatusCode::OK, &self.metadata())),
                LoginStep::OpenIdMetadata => Ok(responses::json(StatusCode::OK, &self.open_id_metadata())),
                LoginStep::Register => Ok(self.register(input)?),
                LoginStep::Authorize => self.authorize(&form()).await,
                LoginStep::Consent => self.decide(&form(), headers).await,
                LoginStep::Callback => self.callback(&form(), headers).await,
                LoginStep::Token => self.issue_tokens(&form()).await,
            };
            if let Err(LoginError::Issuer(failure)) = &result {
                (self.report)(failure);
            }
            result
        })
    }

    /// Returns the authorization server metadata (RFC 8414).
    fn metadata(&self) -> Value {
        json!({
            "issuer": self.url,
            "authorization_endpoint": self.endpoint("authorize"),
            "token_endpoint": self.endpoint("token"),
            "registration_endpoint": self.endpoint("register"),
            "client_id_metadata_document_supported": !self.client.settings.client_hosts.is_empty(),
            "scopes_supported": self.verifier.scopes.advertised,
            "response_types_supported": ["code"],
            "grant_types_supported": GRANTS.map(|(grant, _)| grant),
            "token_endpoint_auth_methods_supported": ["none"],
            "code_challenge_methods_supported": ["S256"],
            "authorization_response_iss_parameter_supported": true,
        })
    }

    /// Adds the fields that OpenID Connect Discovery requires. The proxy signs nothing, so the document is its own empty key set.
    fn open_id_metadata(&self) -> Value {
        let mut metadata = self.metadata();
        metadata["jwks_uri"] = self.endpoint(".well-known/openid-configuration").into();
        metadata["keys"] = json!([]);
        metadata["subject_types_supported"] = json!(["public"]);
        metadata["id_token_signing_alg_values_supported"] = json!(["RS256"]);
        metadata
    }

    fn endpoint(&self, name: &str) -> String {
        format!("{}/{name}", self.url.trim_end_matches('/'))
    }

    fn registration(&self) -> Registration<'_> {
        Registration {
            client_id: &self.client.settings.id,
            callback: self.endpoint("callback"),
            audiences: &self.verifier.audiences,
            scopes: &self.verifier.scopes,
            rule_scopes: self.rule_scopes,
            login_params: &self.client.settings.login_params,
        }
    }
}
