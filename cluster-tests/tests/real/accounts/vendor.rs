//! Imitates a hosted MCP server with its own issuer, which rotates refresh tokens and revokes a grant on reuse.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster_tests::real::{mcp, server};
use http_body_util::{BodyExt, Full};
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Request, Response, body::Incoming};
use serde_json::{Value, json};
use tokio::sync::{Notify, RwLock};

/// Begins every token.
pub(super) const MARK: &str = "vendorsecret";

#[derive(Clone)]
pub(crate) struct Vendor {
    pub(super) url: String,
    pub(super) refreshing: Arc<Notify>,
    /// Responses wait while a test holds this lock for writing.
    pub(crate) pause: Arc<RwLock<()>>,
    books: Arc<Mutex<Books>>,
}

#[derive(Default)]
pub(crate) struct Books {
    pub(super) lifetime: Duration,
    pub(crate) grants: Vec<Grant>,
    pub(super) refreshes: usize,
    pub(super) reuses: usize,
    /// The status with which the token and revocation endpoints fail.
    pub(crate) outage: Option<u16>,
    pub(super) needed_scope: &'static str,
    /// Whether the issuer is a tenant with moved metadata, offers `offline_access`, and lets client secrets expire.
    pub(super) has_habits: bool,
    /// The form and the `Authorization` of the last request to the token or revocation endpoint.
    pub(super) last_request: (HashMap<String, String>, Option<HeaderValue>),
}

pub(crate) struct Grant {
    pub(super) user: String,
    pub(crate) is_revoked: bool,
    /// When each access token was issued.
    pub(super) issued: Vec<Instant>,
    /// The number of the newest access token that has reached the server.
    pub(super) used: usize,
    scopes: String,
}

impl Vendor {
    /// `/mcp` has sessions, `/stateless` has none.
    pub(crate) async fn start(lifetime: Duration) -> Self {
        let (books, refreshing) =
            (Arc::new(Mutex::new(Books { lifetime, ..Books::default() })), Arc::new(Notify::new()));
        let pause = Arc::new(RwLock::new(()));
        let shared = (books.clone(), refreshing.clone(), pause.clone());
        let handler = move |request: Request<Incoming>| {
            let (books, refreshing, pause) = shared.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.map(|it| it.to_bytes()).unwrap_or_default();
                let response = books.lock().unwrap().respond(&head, &body);
                if head.uri.path() == "/token" {
                    refreshing.notify_waiters();
                    tokio::time::sleep(Duration::from_millis(100)).await; // the old token is spent, and the new one on its way
                }
                drop(pause.read().await);
                response
            }
        };
        Self { url: format!("http://{}", server::start(handler).await), refreshing, pause, books }
    }

    pub(crate) fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }

    /// Logs `user` in at the vendor's page `url`, and returns the callback's URL.
    pub(super) fn approve(&self, url: &str, user: &str) -> String {
        let (query, mut books) = (parse(url.split_once('?').unwrap().1.as_bytes()), self.books());
        let (user, scopes) = (user.to_owned(), query["scope"].clone());
        books.grants.push(Grant { user, is_revoked: false, issued: Vec::new(), used: 0, scopes });
        format!(
            "{}?state={}&code={MARK}-code-{}-0",
            query["redirect_uri"],
            query["state"],
            books.grants.len() - 1
        )
    }
}

impl Books {
    fn respond(&mut self, head: &Parts, body: &[u8]) -> Response<Full<Bytes>> {
        let (url, form) = (format!("http://{}", head.headers["host"].to_str().unwrap()), parse(body));
        let issuer = if self.has_habits { format!("{url}/tenant") } else { url.clone() };
        if ["/token", "/revocation"].contains(&head.uri.path()) {
            self.last_request = (form.clone(), head.headers.get("authorization").cloned());
            if let Some(status) = self.outage {
                return reply(status, None, &Value::Null);
            }
        }
        let (status, json) = match head.uri.path() {
            "/.well-known/oauth-protected-resource" => (
                200,
                json!({ "resource": url, "authorization_servers": [issuer], "scopes_supported": ["read"] }),
            ),
            "/.well-known/oauth-authorization-server/tenant" => {
                return reply(
                    301,
                    Some(("location", "/.well-known/oauth-authorization-server")),
                    &Value::Null,
                );
            }
            "/.well-known/oauth-authorization-server" => {
                let mut metadata = json!({ "issuer": url, "code_challenge_methods_supported": ["S256"] });
                for name in ["authorization", "token", "registration", "revocation"] {
                    metadata[format!("{name}_endpoint")] = json!(format!("{url}/{name}"));
                }
                if self.has_habits {
                    metadata["scopes_supported"] = json!(["offline_access"]);
                    metadata["token_endpoint_auth_methods_supported"] = json!(["client_secret_post", "none"]);
                }
                (200, metadata)
            }
            "/registration" if String::from_utf8_lossy(body).contains("client_secret_post") => {
                (201, json!({ "client_id": "expiring", "client_secret": "s", "client_secret_expires_at": 1 }))
            }
            "/registration" => (201, json!({ "client_id": format!("client-{}", self.grants.len()) })),
            "/token" => match form.get("code").or(form.get("refresh_token")).and_then(|it| numbers(it)) {
                Some(token) => self.issue(token),
                None => (400, Value::Null),
            },
            "/revocation" => {
                self.grants[numbers(&form["token"]).unwrap().0].is_revoked = true;
                (200, Value::Null)
            }
            "/mcp" | "/stateless" => {
                return self.serve(head, &serde_json::from_slice(body).unwrap_or_default());
            }
            _ => (404, Value::Null),
        };
        reply(status, None, &json)
    }

    fn issue(&mut self, (index, number): (usize, usize)) -> (u16, Value) {
        let grant = &mut self.grants[index];
        if number != grant.issued.len() {
            (self.reuses, grant.is_revoked) = (self.reuses + 1, true);
        }
        if grant.is_revoked {
            return (400, json!({ "error": "invalid_grant" }));
        }
        grant.issued.push(Instant::now());
        self.refreshes += usize::from(number > 0);
        let [access, refresh] =
            ["access", "refresh"].map(|kind| format!("{MARK}-{kind}-{index}-{}", number + 1));
        (
            200,
            json!({ "access_token": access, "refresh_token": refresh, "token_type": "Bearer", "expires_in": self.lifetime.as_secs() }),
        )
    }

    fn serve(&mut self, head: &Parts, request: &Value) -> Response<Full<Bytes>> {
        let header = |name| head.headers.get(name).and_then(|it| it.to_str().ok());
        let found = header("authorization")
            .and_then(numbers)
            .map(|(index, number)| (&mut self.grants[index], number));
        let Some((grant, number)) =
            found.filter(|(it, number)| !it.is_revoked && it.issued[number - 1].elapsed() < self.lifetime)
        else {
            return reply(401, Some(("www-authenticate", "Bearer")), &Value::Null);
        };
        grant.used = grant.used.max(number);
        let session = (head.uri.path() == "/mcp").then_some(&*grant.user);
        let result = match request["method"].as_str() {
            None => return reply(405, None, &Value::Null),
            Some("initialize") => {
                json!({ "protocolVersion": "2025-06-18", "capabilities": { "tools": {} }, "serverInfo": { "name": "v", "version": "1" } })
            }
            _ if header("mcp-session-id") != session
                || header("mcp-protocol-version") != Some("2025-06-18") =>
            {
                return reply(400, None, &Value::Null);
            }
            _ if request["id"].is_null() => return reply(202, None, &Value::Null),
            Some("tools/list") => {
                json!({ "tools": [{ "name": "whoami", "inputSchema": { "type": "object" } }] })
            }
            _ if request["params"]["name"] == "forbidden" => {
                return reply(403, None, &json!(header("authorization")));
            }
            _ if !grant.scopes.contains(self.needed_scope) => {
                let challenge =
                    format!("Bearer error=\"insufficient_scope\", scope=\"{}\"", self.needed_scope);
                return reply(403, Some(("www-authenticate", &challenge)), &Value::Null);
            }
            Some(_) => json!({ "content": [{ "type": "text", "text": grant.user }] }),
        };
        reply(200, session.map(|id| ("mcp-session-id", id)), &mcp::result(&request["id"], result))
    }
}

/// Returns a token's grant, and its number within the grant.
fn numbers(token: &str) -> Option<(usize, usize)> {
    let mut parts = token.split_once(MARK)?.1.split('-').filter_map(|part| part.parse().ok());
    parts.next().zip(parts.next())
}

pub(super) fn parse(form: &[u8]) -> HashMap<String, String> {
    form_urlencoded::parse(form).into_owned().collect()
}

fn reply(status: u16, header: Option<(&str, &str)>, json: &Value) -> Response<Full<Bytes>> {
    let head = Response::builder().status(status).header("content-type", "application/json");
    let body = if json.is_null() { String::new() } else { json.to_string() };
    header.into_iter().fold(head, |head, (name, value)| head.header(name, value)).body(body.into()).unwrap()
}
