//! An OAuth client that an operator has registered at an issuer, and that Ringway shares among MCP clients that can't
//! register themselves. Ringway then proxies their logins (`front::login`).

use super::client_secret::ClientSecret;
use super::fetch::{Authorities, IssuerError, exchange, fetch};
use super::login_forms::Pairs;
use super::redirects;
use super::scopes::Scopes;
use bytes::Bytes;
use hyper::{StatusCode, Uri};
use ringway_config::{Jwt, RegisteredClient};
use ringway_http::tls::client::CaFileError;
use serde::Deserialize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// How long the endpoints are cached. Issuers rarely move them.
const ENDPOINTS_TTL: Duration = Duration::from_secs(10 * 60);

/// An issuer's authorization and token endpoints.
#[derive(Clone, Debug, Deserialize)]
pub struct Endpoints {
    #[serde(rename = "authorization_endpoint")]
    pub authorization: String,
    #[serde(rename = "token_endpoint")]
    token: String,
}

#[derive(Debug)]
pub struct SharedOAuthClient {
    pub id: String,
    pub audiences: Vec<String>,
    pub scopes: Scopes,
    pub secret: Option<Arc<ClientSecret>>,
    /// Allowed redirect URIs, in addition to loopback.
    redirects: Vec<String>,
    issuer: String,
    ca: Option<PathBuf>,
    cached_endpoints: Mutex<Option<(Instant, Endpoints)>>,
}

impl SharedOAuthClient {
    pub fn new(jwt: &Jwt, client: &RegisteredClient, scopes: Scopes) -> anyhow::Result<Self> {
        let secret = client.secret_file.as_deref().map(ClientSecret::read).transpose();
        Ok(Self {
            id: client.id.clone(),
            audiences: jwt.audiences.clone(),
            scopes,
            secret: secret?.map(Arc::new),
            redirects: client.redirects.clone(),
            issuer: jwt.issuer.clone(),
            ca: jwt.ca.clone(),
            cached_endpoints: Mutex::default(),
        })
    }

    /// Returns whether a login may redirect to `redirect`. The receiver of the code can get a token in the user's name.
    pub fn allows_redirect(&self, redirect: &str) -> bool {
        redirects::is_allowed(&self.redirects, redirect)
    }

    /// Returns the issuer's endpoints, from its metadata (RFC 8414; OpenID Connect Discovery).
    pub async fn endpoints(&self) -> Result<Endpoints, IssuerError> {
        let mut cached = self.cached_endpoints.lock().await;
        if let Some((fetched_at, endpoints)) = &*cached
            && fetched_at.elapsed() < ENDPOINTS_TTL
        {
            return Ok(endpoints.clone());
        }

        let authorities = self.authorities()?;
        let [openid_url, oauth_url] = metadata_urls(&self.issuer);
        let mut fetched = fetch_endpoints(&openid_url, &authorities).await;
        if fetched.is_err() {
            fetched = fetch_endpoints(&oauth_url, &authorities).await;
        }

        let endpoints = fetched.map_err(|error| IssuerError::at_url(oauth_url, error))?;
        *cached = Some((Instant::now(), endpoints.clone()));
        Ok(endpoints)
    }

    /// Sends a token request to the issuer, and returns its response, whatever the status.
    pub async fn request_token(&self, mut form: Pairs) -> Result<(StatusCode, Bytes), IssuerError> {
        let endpoint = self.endpoints().await?.token;
        let uri = endpoint.parse::<Uri>().map_err(|error| IssuerError::at_url(endpoint, error))?;
        if let Some(secret) = &self.secret {
            form.push(("client_secret", secret.current().await));
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        exchange(&uri, &self.authorities()?, Some(body.into())).await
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
