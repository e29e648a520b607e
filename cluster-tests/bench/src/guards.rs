//! What a company puts in front of its servers: TLS, a login, tool rules, a timeout and the audit trail.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use serde_json::json;

use super::users::User;
use super::{load, owned};
use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::{Authority, https, places};

const TOKEN_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
const TOOL_RULES: &str =
    r#"[{ name = "drop_*", deny = true }, { name = "*", claim = { groups = "staff" } }]"#;

/// A company's certificate authority, identity provider and users.
#[derive(Debug)]
pub(super) struct Company {
    pub(super) authority: Authority,
    /// The `tls` setting of a node.
    tls_config: String,
    pub(super) issuer: Issuer,
    tokens: Vec<String>,
}

impl Company {
    /// Issues an RS256 token of about 1.2 kB to each user.
    pub(super) fn new(users: usize) -> anyhow::Result<Company> {
        let issuer = Issuer::with_rsa()?;
        let expiry = (SystemTime::UNIX_EPOCH.elapsed()? + TOKEN_LIFETIME).as_secs();
        let token = |user: usize| {
            let groups = (0..10).map(|group| format!("{:036}", user + group)).chain(["staff".to_owned()]);
            issuer.sign(
                &json!({ "sub": format!("{user:036}"), "exp": expiry, "groups": Vec::from_iter(groups) }),
            )
        };
        let authority = Authority::new();
        Ok(Company {
            tokens: (0..users).map(token).collect(),
            tls_config: authority.renew(),
            authority,
            issuer,
        })
    }
}

/// The guards of a gateway.
#[derive(Debug, Clone, Copy)]
pub(super) enum Guards<'a> {
    None,
    /// Gets the same requests as `All`, and drops their tokens unread.
    TlsOnly(&'a Company),
    All(&'a Company),
    /// As `All`, and the backend gets the token of each user's account.
    WithAccount(&'a Company),
}

impl<'a> Guards<'a> {
    /// Returns a node's configuration.
    pub(super) fn config(self, upstream: &str) -> anyhow::Result<String> {
        let route = owned::route(upstream);
        Ok(owned::config(&match self {
            Guards::None => route.to_string(),
            Guards::TlsOnly(company) => {
                format!("{}{}", company.tls_config, route.text("authorization", "drop"))
            }
            Guards::All(company) | Guards::WithAccount(company) => {
                let Company { tls_config, issuer, .. } = company;
                let mut route =
                    route.text("call_timeout", "5m").text("authorization", "drop").toml("tools", TOOL_RULES);
                if matches!(self, Guards::WithAccount(_)) {
                    route = route.text("account", "token");
                }
                let audit = places::scratch("audit")?.join("audit.jsonl");
                format!(
                    "audit = {audit:?}\n{tls_config}{route}{}",
                    issuer::auth_config_for_file(&issuer.file)
                )
            }
        }))
    }

    pub(super) fn tls_client(self) -> Option<https::Client> {
        Some(self.company()?.authority.client(&["http/1.1"]))
    }

    pub(super) fn token(self, user: usize) -> Option<&'a str> {
        Some(&self.company()?.tokens[user])
    }

    fn company(self) -> Option<&'a Company> {
        match self {
            Guards::None => None,
            Guards::TlsOnly(company) | Guards::All(company) | Guards::WithAccount(company) => Some(company),
        }
    }

    /// Pastes a token of 100 bytes for each user, if the route has accounts.
    pub(super) async fn connect_accounts(self, at: SocketAddr) -> anyhow::Result<()> {
        let Guards::WithAccount(company) = self else { return Ok(()) };
        let mut client = load::connect(at, self.tls_client().as_ref()).await?;
        for (user, token) in company.tokens.iter().enumerate() {
            let form = format!("server=/mcp&token={user:0100}");
            let head = format!("POST /mcp/accounts HTTP/1.1\r\nhost: {at}\r\nauthorization: Bearer {token}");
            let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{form}", form.len());
            let response = client.exchange(request.as_bytes()).await?;
            ensure!(response.status()? == 303, "no account: {}", String::from_utf8_lossy(response.body));
        }
        Ok(())
    }

    /// Fails unless the gateway refuses invalid tokens, so that no product gains from a check that it skips.
    pub(super) async fn check_refusals(self, at: SocketAddr, user: &User) -> anyhow::Result<()> {
        let (Guards::All(company) | Guards::WithAccount(company)) = self else { return Ok(()) };
        let Company { issuer, tokens, .. } = company;
        let with =
            |claim: &str, value| issuer.sign(&json!({ "sub": "s", "groups": ["staff"], claim: value }));
        let parts = [0, 1].map(|user| tokens[user].rsplit_once('.').unwrap_or_default());
        for (fault, token) in [
            ("signature", format!("{}.{}", parts[0].0, parts[1].1)),
            ("issuer", with("iss", json!("other"))),
            ("audience", with("aud", json!("other"))),
            ("expiry", with("exp", json!(1))),
        ] {
            let request =
                User { token: Some(token), ..user.clone() }.authorize(&load::call(at, &user.session));
            // The second request would find a cached verdict.
            for _ in 0..2 {
                let status = load::connect(at, self.tls_client().as_ref())
                    .await?
                    .exchange(&request)
                    .await?
                    .status()?;
                ensure!(status == 401, "a token with a wrong {fault} got status {status}");
            }
        }
        Ok(())
    }
}
