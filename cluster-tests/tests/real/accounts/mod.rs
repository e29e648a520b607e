//! Tests users' own accounts at servers.

mod browser;
mod conformance;
mod habits;
pub(crate) mod oauth;
mod refreshes;
mod revocations;
mod tokens;
pub(crate) mod vendor;
pub(crate) mod versions;
mod withdrawals;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::real::http::{self, Client};
use cluster_tests::real::{Cluster, HttpResponse, Plan, Route, Session, Stream, issuer, places};
use serde_json::json;
use vendor::Vendor;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Team {
    pub(crate) cluster: Cluster,
    config: String,
    key_file: PathBuf,
    audit: PathBuf,
}

/// A user with an API key and a browser.
#[derive(Clone)]
pub(crate) struct User {
    name: String,
    key: String,
    cookies: BTreeMap<String, String>,
}

impl Team {
    /// The users are `user0`, `user1` and so on, signed in at the page of `/mcp`.
    pub(crate) async fn start<const N: usize>(
        nodes: usize,
        settings: &str,
        routes: &[Route],
    ) -> (Self, [User; N]) {
        Self::start_with(Plan::nodes(nodes), settings, routes).await
    }

    async fn start_with<const N: usize>(plan: Plan, settings: &str, routes: &[Route]) -> (Self, [User; N]) {
        let mut users = std::array::from_fn(|index| User {
            name: format!("user{index}"),
            key: String::new(),
            cookies: BTreeMap::new(),
        });
        let mut lines = String::new();
        for user in &mut users {
            let (key, line) = issuer::api_key(&user.name).await.unwrap();
            (user.key, lines) = (key, lines + &line);
        }
        let (key_file, audit) = (
            places::scratch_file("api-keys", lines).unwrap(),
            places::scratch("audit").unwrap().join("trail"),
        );
        let routes: String = routes.iter().map(Route::to_string).collect();
        let config = format!(
            "sandbox = false\naudit = {audit:?}\nauth = {{ api_keys = {key_file:?} }}\n{settings}\n{routes}"
        );
        let cluster = plan.config(&config).start().await.unwrap();
        for user in &mut users {
            let key = format!(" {}\r\n", user.key);
            assert_eq!(
                user.submit(&cluster.url("a"), &[("action", "sign-in"), ("key", &key)]).await.unwrap().status,
                303
            );
        }
        (Self { cluster, config, key_file, audit }, users)
    }

    /// Searches the logs, the audit trail, the state directories and the admin endpoint.
    async fn assert_no_token_shows(&self) {
        for path in
            ["accounts", "users/user0", "sessions?scope=cluster", "state", "failures", "status", "upstreams"]
        {
            let text = self.cluster.admin("a", &format!("/v1/{path}")).await.unwrap().text();
            assert!(!text.contains(vendor::MARK), "{path}: {text}");
        }
        let homes = self.cluster.names().into_iter().map(|name| self.cluster.state_home(&name));
        let mut grep = tokio::process::Command::new("grep");
        let found = grep.args(["-rla", vendor::MARK]).args(homes).arg(&self.audit).output().await.unwrap();
        assert_eq!(String::from_utf8_lossy(&found.stdout), "");
        assert!(
            self.cluster.names().iter().all(|name| !self
                .cluster
                .node(name)
                .process
                .log()
                .contains(vendor::MARK))
        );
    }
}

impl User {
    async fn browse(&mut self, method: &str, url: &str, body: String) -> anyhow::Result<HttpResponse> {
        let cookies: String = self.cookies.iter().map(|(name, value)| format!("{name}={value}; ")).collect();
        let response = http::request(method, url, &[("cookie", &cookies)], body).await?;
        for line in response.headers.get_all("set-cookie") {
            let (name, value) =
                line.to_str()?.split(';').next().and_then(|it| it.split_once('=')).context("a cookie")?;
            self.cookies.insert(name.to_owned(), value.to_owned());
        }
        Ok(response)
    }

    async fn visit(&mut self, url: &str) -> HttpResponse {
        self.browse("GET", url, String::new()).await.unwrap()
    }

    /// Posts a form to the page of the route at `url`.
    async fn submit(&mut self, url: &str, fields: &[(&str, &str)]) -> anyhow::Result<HttpResponse> {
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        self.browse("POST", &format!("{url}/accounts"), form).await
    }

    async fn change(&mut self, url: &str, server: &str, field: (&str, &str)) {
        let response = self.submit(url, &[("server", server), field]).await.unwrap();
        assert_eq!(response.status, 303, "{}", response.text());
    }

    /// Returns the vendor's page.
    async fn begin_login(&mut self, url: &str, server: &str) -> anyhow::Result<String> {
        let response = self.submit(url, &[("server", server)]).await?;
        Ok(response.header("location").with_context(|| response.text())?.to_owned())
    }

    pub(crate) async fn log_in(&mut self, url: &str, server: &str, vendor: &Vendor) -> anyhow::Result<()> {
        let callback = vendor.approve(&self.begin_login(url, server).await?, &self.name);
        let response = self.browse("GET", &callback, String::new()).await?;
        ensure!(response.status == 303, "{}", response.text());
        Ok(())
    }

    pub(crate) async fn open(&self, url: &str) -> Session {
        Session::open_as(Client::with_token(&self.key), url).await.unwrap()
    }
}

/// Returns the text of the result or of the error.
async fn call(session: &Session, url: &str, tool: &str) -> String {
    session.call(url, 2, tool, json!({})).await.unwrap_or_else(|error| format!("{error:#}"))
}

async fn tools(session: &Session, url: &str) -> String {
    let reply = session
        .post(url, &json!({ "jsonrpc": "2.0", "id": 3, "method": "tools/list" }))
        .await
        .unwrap()
        .reply()
        .unwrap();
    let listed = reply["result"]["tools"].as_array().unwrap_or_else(|| panic!("{reply}"));
    Vec::from_iter(listed.iter().filter_map(|tool| tool["name"].as_str())).join(" ")
}

/// Lists the tools after each announcement, as clients do.
async fn await_tools(session: &Session, url: &str, stream: &mut Stream, expected: &str) {
    loop {
        let message =
            stream.message(TIMEOUT).await.with_context(|| format!("{url}: {expected}")).unwrap().unwrap();
        assert_ne!(message["method"], "notifications/message", "nothing was lost: {message}");
        if message["method"] == "notifications/tools/list_changed" && tools(session, url).await == expected {
            return;
        }
    }
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text}");
}
