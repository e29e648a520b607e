//! A route's login proxy, with a scripted issuer on loopback.

use crate::caller::{CallerIdentity, Denied};
use crate::jwt::tests::{TestKey, bearer};
use crate::jwt::{TokenVerifier, now_s};
use crate::login::tokens::sha256;
use crate::login::{IssuerFailure, LoginProxy, LoginSeal, LoginStep};
use arc_swap::ArcSwap;
use hyper::header::{HeaderName, HeaderValue};
use proto::id::{DEVELOPMENT_SECRET, RouteId, SealKeys};
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

pub(super) const URL: &str = "https://gw.test/mcp";
pub(super) const REDIRECT: &str = "http://127.0.0.1:1/cb";
pub(super) const SECRET: &str = "the/secret";

pub(super) type Params = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Issuer {
    pub(super) lacks_metadata: bool,
    /// Fields that are added to the metadata.
    pub(super) metadata: Value,
    /// Whether the client must use HTTP Basic, or must not.
    pub(super) wants_basic: bool,
    /// The response at `/document`.
    pub(super) document: (u16, Value),
    pub(super) token_response: (u16, Value),
    pub(super) requests: Vec<Params>,
}

pub(super) struct Site {
    pub(super) issuer: Arc<Mutex<Issuer>>,
    pub(super) route: Arc<Route>,
    pub(super) path: &'static str,
    pub(super) now_s: u64,
    pub(super) reports: Mutex<Vec<String>>,
    pub(super) seal_keys: ArcSwap<SealKeys>,
    key: TestKey,
    pub(super) verifier: TokenVerifier,
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) text: String,
    headers: Headers,
}

impl Reply {
    pub(super) fn new(response: Response) -> Self {
        let (head, body) = response.into_parts();
        let text = String::from_utf8_lossy(body.as_full().expect("complete")).into_owned();
        Self { status: head.status.as_u16(), headers: head.headers, text }
    }

    pub(super) fn header(&self, name: &'static str) -> &str {
        self.headers.get(HeaderName::from_static(name)).map_or("", |value| value.to_str().expect("text"))
    }

    pub(super) fn cookie(&self) -> (&'static str, &str) {
        ("cookie", self.header("set-cookie").split(';').next().expect("one part"))
    }

    pub(super) fn query(&self) -> Params {
        parse(self.header("location").split_once('?').expect(&self.text).1)
    }

    pub(super) fn field(&self, name: &str) -> String {
        serde_json::from_str::<Value>(&self.text).expect(&self.text)[name]
            .as_str()
            .expect(&self.text)
            .to_owned()
    }

    pub(super) fn form_request(&self) -> &str {
        self.text.split('"').find(|part| part.starts_with("rws1.")).expect(&self.text)
    }

    #[track_caller]
    pub(super) fn assert_refused(&self, cause: &str) {
        assert!(
            self.status == 400 && self.text.contains(cause) && self.header("location").is_empty(),
            "{self:?}"
        );
    }
}

pub(super) fn to_headers(pairs: &[(&'static str, &str)]) -> Headers {
    pairs
        .iter()
        .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_str(value).expect(value)))
        .collect()
}

fn parse(form: &str) -> Params {
    form_urlencoded::parse(form.as_bytes()).into_owned().collect()
}

async fn serve_issuer(listener: TcpListener, url: String, issuer: Arc<Mutex<Issuer>>) -> anyhow::Result<()> {
    loop {
        let mut connection = listener.accept().await?.0;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(connection.read_u8().await?.into());
        }
        let len = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
        let mut form = vec![0; len.parse()?];
        connection.read_exact(&mut form).await?;
        issuer.locked().requests.push(parse(str::from_utf8(&form)?));
        let basic = data_encoding::BASE64.encode(b"gateway:the%2Fsecret");
        let (status, body) = match &*issuer.locked() {
            issuer if head.starts_with("GET /document") => issuer.document.clone(),
            issuer if head.starts_with("POST") && head.contains(&basic) != issuer.wants_basic => {
                (401, json!({ "error": "invalid_client" }))
            }
            issuer if head.starts_with("POST") => issuer.token_response.clone(),
            Issuer { lacks_metadata: true, .. } => (503, Value::Null),
            issuer => {
                let mut metadata = issuer.metadata.clone();
                (metadata["authorization_endpoint"], metadata["token_endpoint"]) = (json!(url), json!(url));
                (200, metadata)
            }
        };
        connection.write_all(format!("HTTP/1.0 {status} \r\n\r\n{body}").as_bytes()).await?;
    }
}

impl Site {
    /// `settings` are added to `auth.jwt`, with the issuer's address in place of `HOST`.
    pub(super) async fn new(settings: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let host = listener.local_addr().expect("bound").to_string();
        let (url, settings) = (format!("http://{host}/"), &settings.replace("HOST", &host));
        let (dir, key) = (tempfile::tempdir().expect("a folder"), TestKey::ed());
        for (name, text) in
            [("jwks", json!({ "keys": [key.jwk("1")] }).to_string()), ("secret", SECRET.into())]
        {
            std::fs::write(dir.path().join(name), text).expect("written");
        }
        let text = format!(
            "upstream = 'http://127.0.0.1:1'\n[auth.jwt]\nissuer = '{url}'\naudience = '{URL}'\n\
             jwks = 'jwks'\nclient_id = 'gateway'\nclient_secret_file = 'secret'\n{settings}"
        );
        let config = ringway_config::load(Some((&dir.path().join("node.toml"), &text)), Default::default());
        let route = config.expect(settings).routes.remove(0);
        crate::signatures::install_provider();
        let verifier = TokenVerifier::new(route.jwt().expect("tokens")).expect("readable files");
        let site = Self {
            issuer: Arc::default(),
            route,
            path: "/mcp",
            now_s: now_s(),
            reports: Mutex::default(),
            seal_keys: ArcSwap::from_pointee(SealKeys::new(&[DEVELOPMENT_SECRET], "ringway")),
            key,
            verifier,
        };
        site.issuer.locked().token_response =
            (200, json!({ "access_token": site.sign(json!({ "aud": URL })) }));
        ringway_runtime::spawn(serve_issuer(listener, url, site.issuer.clone()));
        site
    }

    pub(super) fn sign(&self, mut claims: Value) -> String {
        claims["iss"] = json!(*self.verifier.issuer);
        claims["sub"] = json!("id-1");
        claims["exp"] = json!(self.now_s + 600);
        self.key.token("1", &claims)
    }

    pub(super) async fn authenticate(&self, token: &str) -> Result<Arc<CallerIdentity>, Denied> {
        Ok(self.verifier.check(&bearer(token), self.seal()).await?.identity)
    }

    fn seal(&self) -> LoginSeal<'_> {
        LoginSeal { keys: &self.seal_keys, route: RouteId::from_path(self.path) }
    }

    pub(super) fn proxy<'a>(&'a self, report: &'a (dyn Fn(&IssuerFailure) + Sync)) -> LoginProxy<'a> {
        LoginProxy {
            verifier: &self.verifier,
            client: self.verifier.shared_client.as_ref().expect("a client"),
            seal: self.seal(),
            url: URL,
            asks_consent: self.route.asks_consent,
            rule_scopes: &[],
            now_s: self.now_s,
            report,
        }
    }

    pub(super) async fn send(&self, step: LoginStep, input: &str, headers: &[(&'static str, &str)]) -> Reply {
        let report = |failure: &IssuerFailure| self.reports.locked().push(failure.to_string());
        let response = self.proxy(&report).serve(step, &to_headers(headers), input.as_bytes()).await;
        Reply::new(response.unwrap_or_else(|error| error.to_response(false)))
    }

    pub(super) async fn register(&self, name: &str, uris: &[&str]) -> Reply {
        self.send(
            LoginStep::Register,
            &json!({ "client_name": name, "redirect_uris": uris }).to_string(),
            &[],
        )
        .await
    }

    pub(super) async fn authorize(&self, client: &str, redirect: &str) -> Reply {
        let query = format!(
            "client_id={client}&redirect_uri={redirect}&state=own&prompt=consent&code_challenge={}",
            sha256("v")
        );
        self.send(LoginStep::Authorize, &query, &[]).await
    }

    pub(super) async fn decide(
        &self,
        page: &Reply,
        decision: &str,
        headers: &[(&'static str, &str)],
    ) -> Reply {
        self.send(
            LoginStep::Consent,
            &format!("request={}&decision={decision}", page.form_request()),
            headers,
        )
        .await
    }

    /// Returns the redirect to the issuer.
    pub(super) async fn approve(&self) -> Reply {
        let page = self.authorize("gateway", REDIRECT).await;
        self.decide(&page, "allow", &[page.cookie()]).await
    }

    pub(super) async fn call_back(&self, state: &str, headers: &[(&'static str, &str)]) -> Reply {
        self.send(LoginStep::Callback, &format!("code=issued&state={state}"), headers).await
    }

    pub(super) async fn get_code(&self) -> String {
        let approval = self.approve().await;
        self.call_back(&approval.query()["state"], &[approval.cookie()]).await.query()["code"].clone()
    }

    pub(super) async fn redeem(&self, code: &str, rest: &str) -> Reply {
        self.send(LoginStep::Token, &format!("grant_type=authorization_code&code={code}&{rest}"), &[]).await
    }

    pub(super) async fn refresh(&self, token: &str) -> Reply {
        self.refresh_as("gateway", token).await
    }

    pub(super) async fn refresh_as(&self, client: &str, token: &str) -> Reply {
        let form = format!("grant_type=refresh_token&refresh_token={token}&client_id={client}");
        self.send(LoginStep::Token, &form, &[]).await
    }

    pub(super) fn last_request(&self) -> Params {
        self.issuer.locked().requests.pop().expect("a request")
    }
}
