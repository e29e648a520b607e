//! An OAuth client that an operator has registered at an issuer, and that Ringway shares among MCP clients that can't
//! register themselves. Ringway then proxies their logins.

use super::error::LoginError;
use super::forms::Pairs;
use super::token_request::{SecretMethod, TokenRequest};
use crate::client_secret::ClientSecret;
use crate::fetch::{Authorities, IssuerError, exchange, fetch};
use crate::timers::ENDPOINTS_TTL;
use ringway_config::{Jwt, RegisteredClient};
use ringway_http::tls::client::CaFileError;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// An issuer's authorization and token endpoints.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Endpoints {
    #[serde(rename = "authorization_endpoint")]
    pub(super) authorization: String,
    #[serde(rename = "token_endpoint")]
    token: String,
}

#[derive(Debug)]
pub struct SharedOAuthClient {
    pub(super) settings: RegisteredClient,
    pub secret: Option<Arc<ClientSecret>>,
    issuer: String,
    ca: Option<PathBuf>,
    /// Locked during a discovery, so that concurrent logins share its result.
    discovery: Mutex<Option<Discovery>>,
}

#[derive(Debug)]
struct Discovery {
    finished_at: Instant,
    /// An error only if no discovery has succeeded yet.
    endpoints: Result<Endpoints, Arc<IssuerError>>,
}

impl SharedOAuthClient {
    pub(crate) fn new(jwt: &Jwt, client: &RegisteredClient) -> anyhow::Result<Self> {
        let secret = client.secret_file.as_deref().map(ClientSecret::read).transpose()?;
        Ok(Self {
            settings: client.clone(),
            secret: secret.map(Arc::new),
            issuer: jwt.issuer.clone(),
            ca: jwt.ca.clone(),
            discovery: Mutex::default(),
        })
    }

    /// Returns the issuer's endpoints. Known endpoints stay in use while the metadata is unavailable.
    pub(super) async fn endpoints(&self) -> Result<Endpoints, Arc<IssuerError>> {
        let arrived_at = Instant::now();
        let mut last = self.discovery.lock().await;
        if let Some(Discovery { finished_at, endpoints }) = &*last
            && (*finished_at > arrived_at || (endpoints.is_ok() && finished_at.elapsed() < ENDPOINTS_TTL))
        {
            return endpoints.clone();
        }

        let discovered = self.discover().await;
        let known = last.take().and_then(|last| last.endpoints.ok());
        let endpoints = discovered.or_else(|error| known.ok_or(Arc::new(error)));
        last.insert(Discovery { finished_at: Instant::now(), endpoints }).endpoints.clone()
    }

    /// Fetches the issuer's metadata (OpenID Connect Discovery; RFC 8414).
    async fn discover(&self) -> Result<Endpoints, IssuerError> {
        let authorities = self.authorities()?;
        let [openid_url, oauth_url] = metadata_urls(&self.issuer);
        match fetch_endpoints(&openid_url, &authorities).await {
            Ok(endpoints) => Ok(endpoints),
            Err(error) => fetch_endpoints(&oauth_url, &authorities)
                .await
                .map_err(|_| IssuerError::at_url(openid_url, error)),
        }
    }

    /// Sends a token request to the issuer, and returns the fields of a successful response.
    pub(super) async fn request_token(&self, form: Pairs<'_>) -> Result<Map<String, Value>, LoginError> {
        let endpoint = self.endpoints().await?.token;
        let secret = match &self.secret {
            Some(secret) => Some((SecretMethod::Post, secret.current().await)),
            None => None,
        };
        let request = TokenRequest { endpoint: &endpoint, form, secret };
        let exchanging = async { exchange(request.to_http()?, &self.authorities()?).await };
        let (status, body) = exchanging.await.map_err(|error| request.unreachable(error))?;
        Ok(request.read_response(status, &body)?)
    }

    fn authorities(&self) -> Result<Authorities, CaFileError> {
        self.ca.as_deref().map_or_else(|| Ok(Authorities::system_roots()), Authorities::read)
    }
}

async fn fetch_endpoints(url: &str, authorities: &Authorities) -> Result<Endpoints, IssuerError> {
    let metadata = fetch(&url.parse()?, authorities).await?;
    Ok(serde_json::from_slice(&metadata)?)
}

/// Returns the URLs of the issuer's OpenID metadata and of its OAuth metadata.
fn metadata_urls(issuer: &str) -> [String; 2] {
    let issuer = issuer.trim_end_matches('/');
    let after_scheme = issuer.find("://").map_or(0, |index| index + 3);
    let (origin, path) = match issuer[after_scheme..].find('/') {
        Some(index) => issuer.split_at(after_scheme + index),
        None => (issuer, ""),
    };
    [
        format!("{issuer}/.well-known/openid-configuration"),
        format!("{origin}/.well-known/oauth-authorization-server{path}"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_two_well_known_urls() {
        let with_path = metadata_urls("https://login.example/tenant/v2.0");
        assert_eq!(with_path[0], "https://login.example/tenant/v2.0/.well-known/openid-configuration");
        assert_eq!(with_path[1], "https://login.example/.well-known/oauth-authorization-server/tenant/v2.0");
        let expected = "https://id.example/.well-known/oauth-authorization-server";
        assert_eq!(metadata_urls("https://id.example/")[1], expected);
    }
}
