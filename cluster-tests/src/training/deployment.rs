//! A typical deployment for the training: three nodes, several upstreams, an audit trail, JWT and API key auth, and
//! both plain and TLS clients.

use std::net::SocketAddr;

use anyhow::Context as _;
use serde_json::json;

use super::web;
use crate::dice::SeededRng;
use crate::real::cluster::{Cluster, Plan};
use crate::real::https::{self, Authority};
use crate::real::issuer::{AUDIENCE, ISSUER, Issuer, api_key};
use crate::real::route::Route;
use crate::real::server;
use crate::real::upstream::{self, Upstream};
use crate::real::{places, system};

/// An unauthenticated route to two replicas that respond with event streams.
pub(super) const TOOLS: &str = "/mcp";
/// A route with a login, tool rules and a timeout, to a server that responds with JSON and one that streams.
pub(super) const TEAM: &str = "/team";
/// A route to a stdio server, with one process per session.
pub(super) const LOCAL: &str = "/local";
/// A route that merges `LOCAL` and `TOOLS`.
pub(super) const MERGED: &str = "/all";
/// A route to an HTTP+SSE server.
pub(super) const SSE: &str = "/old";
/// Plain HTTP routes: `SITE` has no affinity, and `JOBS` has header affinity.
pub(super) const SITE: &str = "/site";
pub(super) const JOBS: &str = "/jobs";

const TOOL_RULES: &str = r#"[
    { name = "admin_*", deny = true },
    { name = "*", claim = { roles = "member" } },
    { name = "*", caller = "a-script" },
]"#;

/// The training's nodes and servers, all killed on drop.
pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) endpoints: Vec<Endpoint>,
    issuer: Issuer,
    api_key: String,
    _servers: Vec<Upstream>,
}

/// A node's client address and the protocol used to reach it.
pub(super) struct Endpoint {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) tls: Option<https::Client>,
    /// This endpoint's relative share of the requests.
    weight: usize,
}

impl Deployment {
    pub(super) async fn start() -> anyhow::Result<Deployment> {
        let servers = vec![
            Upstream::fixture().await?,
            Upstream::fixture().await?,
            Upstream::fixture_with_json().await?,
        ];
        let site = format!("http://{}", server::start(web::handle_request).await);
        let issuer = Issuer::new()?;
        let authority = Authority::new();
        let (api_key, line) = api_key("a-script").await?;
        let dir = places::scratch("training")?;
        let keys = dir.join("api-keys");
        std::fs::write(&keys, line).context("writing the API keys")?;

        let [first, second, team] = &servers[..] else { unreachable!("three were started") };
        let old = first.url.replace("/mcp", "/sse");
        let auth = format!(
            "{{ api_keys = {keys:?}, jwt = {{ issuer = {ISSUER:?}, audience = {AUDIENCE:?}, jwks = {:?} }} }}",
            issuer.file
        );
        let routes = [
            Route::upstreams(&[first.url.clone(), second.url.clone()]),
            Route::upstreams(&[team.url.clone(), second.url.clone()])
                .at(TEAM)
                .toml("auth", &auth)
                .toml("tools", TOOL_RULES)
                .text("call_timeout", "10m"),
            Route::merge(&[(LOCAL, ""), (TOOLS, "web_")]).at(MERGED),
            // The machine that builds a package may lack Landlock.
            Route::command(&upstream::fixture_stdio().await?).at(LOCAL).toml("sandbox", "false"),
            Route::upstreams(&[old]).at(SSE).text("transport", "sse"),
            Route::plain(SITE, &site),
            Route::upstream(&site).at(JOBS).toml("affinity", r#"{ header = "X-Job-Id" }"#),
        ];
        let routes: String = routes.iter().map(Route::to_string).collect();
        let config = format!("audit = {:?}\n{routes}", dir.join("audit.jsonl"));

        // Pin one node to a single core, as in many containers, since it then uses a different runtime.
        let mut cluster = Plan::nodes(2).config(config).wrapper("b", on_one_core()?).start().await?;
        authority.renew();
        let file = |name: &str| authority.dir.join(name).display().to_string();
        let (certificate, key) = (file("cert.pem"), file("key.pem"));
        cluster.add("c", &["--tls-cert", &certificate, "--tls-key", &key, "--log-format", "json"]).await?;
        cluster.settled().await?;

        let endpoint = |name: &str, tls, weight| Endpoint {
            name: name.to_owned(),
            address: cluster.listen(name),
            tls,
            weight,
        };
        let endpoints = vec![
            endpoint("a", None, 8),
            endpoint("b", None, 8),
            endpoint("c", Some(authority.client(&["http/1.1"])), 6),
            endpoint("c", Some(authority.client(&["h2"])), 1),
        ];
        Ok(Deployment { cluster, endpoints, issuer, api_key, _servers: servers })
    }

    /// Picks a weighted random index into `endpoints`, like a load balancer.
    pub(super) fn pick_endpoint(&self, rng: &mut SeededRng) -> usize {
        let mut ticket = rng.below(self.endpoints.iter().map(|endpoint| endpoint.weight).sum());
        let is_chosen = |endpoint: &Endpoint| {
            let is_it = ticket < endpoint.weight;
            ticket = ticket.saturating_sub(endpoint.weight);
            is_it
        };
        self.endpoints.iter().position(is_chosen).unwrap_or(0)
    }

    /// Returns a random `Authorization` value, or none, for a client of `route`.
    pub(super) fn authorization(&self, route: &str, rng: &mut SeededRng) -> Option<String> {
        match (route, rng.below(3)) {
            (TEAM, 0) => Some(format!("Bearer {}", self.api_key)),
            (TEAM, _) => {
                let subject = format!("user-{}", rng.below(50));
                let claims = json!({ "sub": subject, "roles": ["reader", "member"], "ext": "e".repeat(rng.below(1_500)) });
                Some(format!("Bearer {}", self.issuer.sign(&claims)))
            }
            // A token for the upstream, which the node does not check.
            (_, 0) => Some(format!("Bearer {:016x}{:016x}", rng.next_u64(), rng.next_u64())),
            _ => None,
        }
    }
}

/// Returns a command prefix that pins a process to one core, if the system can.
fn on_one_core() -> anyhow::Result<Vec<String>> {
    if !cfg!(target_os = "linux") {
        return Ok(Vec::new());
    }
    let first = system::usable_cores()?.first().context("no core is allowed")?.to_string();
    Ok(["taskset", "-c", &first].map(str::to_owned).to_vec())
}
