//! The failures of a login, as clients, users and operators learn of them.

use super::forms::OAuthError;
use super::{pages, responses};
use crate::fetch::IssuerError;
use hyper::StatusCode;
use ringway_http::response::Response;
use ringway_text::escape_unprintable;
use serde_json::json;
use std::sync::Arc;

#[derive(Debug)]
pub enum LoginError {
    Client(OAuthError),
    Issuer(IssuerFailure),
}

/// A login has failed at the issuer. The texts hold no secrets.
#[derive(Debug, thiserror::Error)]
pub enum IssuerFailure {
    #[error("the issuer is unavailable: {0}")]
    Unreachable(Arc<IssuerError>),
    #[error("the issuer is unavailable: {code}: {description}")]
    Overloaded { code: String, description: String },
    #[error(
        "the issuer rejects the gateway's client; check client_id and client_secret_file: {code}: {description}"
    )]
    ClientRejected { code: String, description: String },
    #[error("the issuer rejects the code or refresh token: {code}: {description}")]
    GrantRejected { code: String, description: String },
    #[error("the issuer has refused the login: {code}: {description}")]
    LoginRefused { code: String, description: String },
    #[error(
        "the issuer's access token is opaque; name the API with audience or resource in login_params, or set use_id_token"
    )]
    OpaqueToken,
    #[error("the issuer has sent no ID token, which use_id_token needs")]
    NoIdToken,
    #[error("the route does not accept the issuer's token: {0}")]
    InvalidToken(&'static str),
}

impl IssuerFailure {
    /// Classifies an error of the token endpoint (RFC 6749, 5.2).
    pub(super) fn from_token_error(status: StatusCode, code: String, description: Option<String>) -> Self {
        let description = description.unwrap_or_default();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            Self::Overloaded { code, description }
        } else if code == "invalid_client" || (status == StatusCode::UNAUTHORIZED && code != "invalid_grant")
        {
            Self::ClientRejected { code, description }
        } else {
            Self::GrantRejected { code, description }
        }
    }

    /// Returns the label for the metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Unreachable(_) | Self::Overloaded { .. } => "issuer_unavailable",
            Self::ClientRejected { .. } => "client_rejected",
            Self::GrantRejected { .. } => "grant_rejected",
            Self::LoginRefused { .. } => "login_refused",
            Self::OpaqueToken | Self::NoIdToken | Self::InvalidToken(_) => "token_unusable",
        }
    }

    pub fn may_be_users_fault(&self) -> bool {
        matches!(self, Self::GrantRejected { .. } | Self::LoginRefused { .. })
    }

    pub fn log(&self, route: &str) {
        let why = format!("{:.600}", escape_unprintable(&self.to_string()));
        if self.may_be_users_fault() {
            tracing::info!(route, why, "login failed");
        } else {
            tracing::warn!(route, why, "login failed");
        }
    }

    /// Returns the status, code and description for the client. Clients discard their tokens on `invalid_client`, so
    /// the gateway's own failures are reported as temporary.
    fn for_client(&self) -> (StatusCode, &str, String) {
        let temporary =
            |description: String| (StatusCode::BAD_GATEWAY, "temporarily_unavailable", description);
        match self {
            Self::Unreachable(_) | Self::Overloaded { .. } => {
                temporary("the issuer can't be reached".to_owned())
            }
            Self::ClientRejected { code, .. } => temporary(format!(
                "the issuer rejects the gateway's client ({code}); tell the gateway's operator"
            )),
            Self::GrantRejected { code, description } | Self::LoginRefused { code, description } => {
                (StatusCode::BAD_REQUEST, code, description.clone())
            }
            // Some issuers send an ID token only at a new login.
            Self::NoIdToken => (StatusCode::BAD_REQUEST, "invalid_grant", self.to_string()),
            Self::OpaqueToken | Self::InvalidToken(_) => temporary(self.to_string()),
        }
    }
}

impl LoginError {
    /// Returns a page for a browser, and otherwise an OAuth error (RFC 6749, 5.2).
    pub fn to_response(&self, is_for_browser: bool) -> Response {
        let (status, code, description) = match self {
            Self::Client(OAuthError(code, description)) => {
                (StatusCode::BAD_REQUEST, *code, description.clone())
            }
            Self::Issuer(failure) => failure.for_client(),
        };
        if is_for_browser {
            return pages::error(status, &description);
        }
        responses::json(status, &json!({ "error": code, "error_description": description }))
    }
}

impl From<OAuthError> for LoginError {
    fn from(error: OAuthError) -> Self {
        Self::Client(error)
    }
}

impl From<IssuerFailure> for LoginError {
    fn from(failure: IssuerFailure) -> Self {
        Self::Issuer(failure)
    }
}

impl From<Arc<IssuerError>> for LoginError {
    fn from(error: Arc<IssuerError>) -> Self {
        Self::Issuer(IssuerFailure::Unreachable(error))
    }
}
