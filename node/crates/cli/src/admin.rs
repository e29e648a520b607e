//! A client for a node's admin endpoint, shared by the commands.

use super::admin_access::{AdminAccess, TOKEN_VARIABLE};
use super::args::AdminArgs;
use super::runtime::{CliError, build_runtime};
use super::table::format_cell;
use crate::timers::{ADMIN_TIMEOUT, TRANSFER_TIMEOUT};
use anyhow::{Context, bail};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Uri};
use ringway_admin_api::{self as api, NodeList, Status};
use ringway_config::{generated_token, is_own_ip, redacted};
use ringway_http::body::{BodyStream, full};
use ringway_http::client;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

/// A client of a node's admin endpoint.
#[derive(Clone, Debug)]
pub(super) struct AdminClient {
    access: AdminAccess,
}

impl AdminClient {
    pub(super) fn new(args: &AdminArgs) -> Result<Self, CliError> {
        Ok(Self { access: AdminAccess::find(args)? })
    }

    /// Returns a client of another node. `None` if this one uses TLS, since the token must not then travel without it.
    pub(super) fn at_peer(&self, address: SocketAddr) -> Option<Self> {
        let url = format!("http://{address}");
        let access = AdminAccess { url, url_note: String::new(), ..self.access.clone() };
        self.access.url.starts_with("http://").then_some(Self { access })
    }

    pub(super) fn without_token(url: String) -> Self {
        Self { access: AdminAccess { url, ..AdminAccess::default() } }
    }

    /// Returns a client of the same node that has no token.
    pub(super) fn anonymous(&self) -> Self {
        Self::without_token(self.access.url.clone())
    }

    /// Sends a blocking GET, for commands without a runtime.
    pub(super) fn get(&self, path: &str) -> Result<Value, CliError> {
        Ok(build_runtime()?.block_on(self.fetch(Method::GET, path, String::new()))?)
    }

    /// Sends one request and returns the JSON of its response.
    pub(super) async fn fetch(&self, method: Method, path: &str, body: String) -> anyhow::Result<Value> {
        self.fetch_as(method, path, body).await
    }

    /// Like [`Self::fetch`], without building a tree of a large response.
    pub(super) async fn fetch_as<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> anyhow::Result<T> {
        let (status, body) = self.request(method, path, body).await?;
        let is_no_node = || format!("{} is not the admin address of a Ringway node", self.redacted_url());
        if !status.is_success() {
            self.check_status(status, &serde_json::from_slice(&body).with_context(is_no_node)?)?;
        }
        serde_json::from_slice(&body).with_context(is_no_node)
    }

    pub(super) async fn node_list(&self) -> anyhow::Result<NodeList> {
        api::decode(self.fetch(Method::GET, "/v1/members", String::new()).await?)
    }

    pub(super) async fn status(&self) -> anyhow::Result<Status> {
        api::decode(self.fetch(Method::GET, "/v1/status", String::new()).await?)
    }

    /// Like [`Self::fetch`], for a request that the node answers only when its work is done.
    pub(super) async fn fetch_without_timeout(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> anyhow::Result<Value> {
        let body = self.body_of(self.send(method, path, full(body)).await?).await?;
        Ok(serde_json::from_slice(&body.collect().await?.to_bytes())?)
    }

    /// Sends one request and returns its status and body, whatever the status.
    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let exchange = async {
            let response = self.send(method, path, full(body)).await?;
            Ok((response.status(), response.into_body().collect().await?.to_bytes()))
        };
        self.within(ADMIN_TIMEOUT, exchange).await?
    }

    /// Sends a GET whose response is a stream.
    pub(super) async fn stream(&self, path: &str) -> anyhow::Result<Incoming> {
        self.body_of(self.within(ADMIN_TIMEOUT, self.send(Method::GET, path, full(""))).await??).await
    }

    /// Sends a request whose body or response may be large.
    pub(super) async fn transfer(
        &self,
        method: Method,
        path: &str,
        body: BodyStream,
    ) -> anyhow::Result<Incoming> {
        self.body_of(self.within(TRANSFER_TIMEOUT, self.send(method, path, body)).await??).await
    }

    async fn within<T>(&self, limit: Duration, request: impl Future<Output = T>) -> anyhow::Result<T> {
        let result = tokio::time::timeout(limit, request).await;
        result.with_context(|| format!("{} did not answer within {limit:?}", self.redacted_url()))
    }

    async fn body_of(&self, response: Response<Incoming>) -> anyhow::Result<Incoming> {
        let status = response.status();
        if !status.is_success() {
            let body = response.into_body().collect().await?.to_bytes();
            self.check_status(status, &serde_json::from_slice(&body).unwrap_or_default())?;
            bail!("{} answered {status}", self.redacted_url());
        }
        Ok(response.into_body())
    }

    /// Returns the URL for messages, without any password.
    pub(super) fn redacted_url(&self) -> String {
        redacted(&self.access.url)
    }

    fn check_status(&self, status: StatusCode, value: &Value) -> anyhow::Result<()> {
        if status == StatusCode::UNAUTHORIZED {
            if let Some(file) = value.get("token_file") {
                let error = std::fs::metadata(file.as_str().unwrap_or_default()).err();
                let cause =
                    error.map(|error| format!(", which can't be read here ({error})")).unwrap_or_default();
                bail!(
                    "{} requires the admin token in {} on its host{cause}: run this command there as the file's owner, or name \
                     a copy of that file with --token-file",
                    self.redacted_url(),
                    format_cell(file)
                );
            }
            let problem = if self.access.bearer.is_some() {
                "rejects this admin token"
            } else {
                "requires an admin token"
            };
            bail!(
                "{} {problem}{}: name the token's file with --token-file, or set {TOKEN_VARIABLE}",
                self.redacted_url(),
                self.access.token_note
            );
        }
        if !status.is_success() {
            bail!("{} answered {status}: {}", self.redacted_url(), format_cell(&value["error"]));
        }
        Ok(())
    }

    async fn send(&self, method: Method, path: &str, body: BodyStream) -> anyhow::Result<Response<Incoming>> {
        let admin = self.redacted_url();
        let uri: Uri = self.access.url.parse().with_context(|| format!("--admin {admin} is not a URL"))?;
        let authority = uri.authority().with_context(|| format!("--admin {admin} has no host"))?;
        let scheme = uri.scheme_str().unwrap_or("http");
        let mut request =
            Request::builder().method(method).uri(format!("{scheme}://{authority}{path}")).body(body)?;
        if let Some(bearer) = find_generated_token(&uri).await.or_else(|| self.access.bearer.clone()) {
            request.headers_mut().insert(header::AUTHORIZATION, bearer);
        }
        match client::send(request, None).await {
            Err(error) if error.kind() == ErrorKind::NotConnected => Err(error).context(format!(
                "can't connect to {admin}{}: is the node running? --admin sets the address",
                self.access.url_note
            )),
            sent => Ok(sent?),
        }
    }
}

/// Returns the [`generated_token`] of a node on this host. Such a node accepts no other token.
async fn find_generated_token(admin: &Uri) -> Option<HeaderValue> {
    let (host, port) = (admin.host()?, admin.port_u16()?);
    let is_local =
        host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse().is_ok_and(is_own_ip);
    if !is_local || admin.scheme_str() != Some("http") {
        return None;
    }
    let file = ask_for_token_file(&format!("http://{host}:{port}")).await?;
    let token = generated_token::read(file.as_ref(), port).ok()?;
    HeaderValue::from_bytes(format!("Bearer {token}").as_bytes()).ok()
}

/// Returns the file that the node at `origin` names as that of its [`generated_token`].
pub(super) async fn ask_for_token_file(origin: &str) -> Option<String> {
    // A node checks the token before it looks for the resource.
    let request = Request::get(format!("{origin}/v1")).body(full("")).ok()?;
    let response =
        client::send(request, None).await.ok().filter(|it| it.status() == StatusCode::UNAUTHORIZED)?;
    let refusal: Value = serde_json::from_slice(&response.collect().await.ok()?.to_bytes()).ok()?;
    refusal["token_file"].as_str().map(str::to_owned)
}
