//! An OAuth client that an operator has registered at an issuer, and that Ringway shares among MCP clients that can't
//! register themselves. Ringway then proxies their logins.

use super::client_documents::ClientDocuments;
use super::error::{IssuerFailure, LoginError};
use super::forms::{LoginForm, OAuthError, Pairs};
use super::token_request::{SecretMethod, TokenRequest};
use crate::client_secret::ClientSecret;
use crate::discovery::discover;
use crate::fetch::{Authorities, IssuerError, exchange};
use crate::timers::ENDPOINTS_TTL;
use bytes::Bytes;
use hyper::StatusCode;
use ringway_config::{Jwt, RegisteredClient};
use ringway_http::tls::client::CaFileError;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// An issuer's authorization and token endpoints. The optional fields take any type, so that none can stop logins.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Endpoints {
    #[serde(rename = "authorization_endpoint")]
    pub(super) authorization: String,
    #[serde(rename = "token_endpoint")]
    token: String,
    #[serde(default)]
    issuer: Value,
    #[serde(default, rename = "token_endpoint_auth_methods_supported")]
    secret_methods: Value,
    #[serde(default, rename = "authorization_response_iss_parameter_supported")]
    sends_iss: Value,
}

impl Endpoints {
    /// Returns the methods to try, in order. Metadata is only a hint: an issuer may hold each client to one of the
    /// listed methods, or accept a form without saying so.
    fn secret_methods(&self) -> Vec<SecretMethod> {
        let lists = |method: SecretMethod| {
            self.secret_methods.as_array().is_none_or(|all| all.contains(&json!(method)))
        };
        match (lists(SecretMethod::Post), lists(SecretMethod::Basic)) {
            (true, true) => vec![SecretMethod::Post, SecretMethod::Basic],
            (false, true) => vec![SecretMethod::Basic, SecretMethod::Post],
            (_, false) => vec![SecretMethod::Post],
        }
    }
}

#[derive(Debug)]
pub struct SharedOAuthClient {
    pub(super) settings: RegisteredClient,
    pub secret: Option<Arc<ClientSecret>>,
    pub(super) documents: ClientDocuments,
    /// The method that has worked, and is tried first.
    secret_method: OnceLock<SecretMethod>,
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
            documents: ClientDocuments::new(),
            secret_method: OnceLock::new(),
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

        let discovered = async { discover(&self.issuer, &self.authorities()?).await }.await;
        let known = last.take().and_then(|last| last.endpoints.ok());
        let endpoints = discovered.or_else(|error| known.ok_or(Arc::new(error)));
        last.insert(Discovery { finished_at: Instant::now(), endpoints }).endpoints.clone()
    }

    /// Checks that the query of a callback is from this issuer (RFC 9207, 2.4).
    pub(super) async fn check_iss(&self, query: &LoginForm) -> Result<(), LoginError> {
        let named = query.get("iss")?;
        if named == Some(&self.issuer) {
            return Ok(());
        }
        // An issuer's access tokens may spell its name differently from its metadata.
        let Endpoints { issuer, sends_iss, .. } = self.endpoints().await?;
        let why = match named {
            Some(named) if issuer != named => format!("the callback's iss is not the issuer {}", self.issuer),
            None if sends_iss == true => {
                "the callback lacks the iss that the issuer's metadata promises".to_owned()
            }
            Some(_) | None => return Ok(()),
        };
        Err(OAuthError::invalid_request(why).into())
    }

    /// Sends a token request to the issuer, and returns the fields of a successful response.
    pub(super) async fn request_token(&self, form: Pairs<'_>) -> Result<Map<String, Value>, LoginError> {
        let endpoints = self.endpoints().await?;
        let mut request = TokenRequest { endpoint: &endpoints.token, form, secret: None };
        let Some(secret) = &self.secret else {
            let (status, body) = self.send(&request).await?;
            return Ok(request.read_response(status, &body)?);
        };

        let secret = secret.current().await;
        let mut methods = endpoints.secret_methods();
        methods.sort_by_key(|method| self.secret_method.get() != Some(method));
        let mut refusals = Vec::new();
        for method in methods {
            request.secret = Some((method, secret.clone()));
            let (status, body) = self.send(&request).await?;
            match request.read_response(status, &body) {
                Ok(tokens) => {
                    self.secret_method.get_or_init(|| method);
                    return Ok(tokens);
                }
                Err(failure) if may_want_other_method(status, &failure) => refusals.push(failure),
                Err(failure) => return Err(failure.into()),
            }
        }
        Err(refusals.remove(0).into()) // of the likelier method
    }

    async fn send(&self, request: &TokenRequest<'_>) -> Result<(StatusCode, Bytes), IssuerFailure> {
        let exchanging = async { exchange(request.to_http()?, &self.authorities()?).await };
        exchanging.await.map_err(|error| request.unreachable(error))
    }

    fn authorities(&self) -> Result<Authorities, CaFileError> {
        self.ca.as_deref().map_or_else(|| Ok(Authorities::system_roots()), Authorities::read)
    }
}

/// Returns whether the issuer may have missed the secret. It has then not looked at the grant.
fn may_want_other_method(status: StatusCode, failure: &IssuerFailure) -> bool {
    if let IssuerFailure::GrantRejected { code, .. } = failure {
        return code == "invalid_request" || code == "unauthorized_client";
    }
    status == StatusCode::UNAUTHORIZED || matches!(failure, IssuerFailure::ClientRejected { .. })
}
