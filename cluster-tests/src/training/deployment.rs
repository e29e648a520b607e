//! What people run: three nodes in front of several servers, with an audit trail, callers that show tokens or API keys, and
//! clients that come in clear and over TLS. Called by `training`, which has `visits` use it.

use std::net::SocketAddr;

use anyhow::Context as _;

use super::web::WebServer;
use crate::dice::Dice;
use crate::real::cluster::{Cluster, Plan};
use crate::real::https::{self, Authority};
use crate::real::issuer::{AUDIENCE, ISSUER, Issuer, api_key};
use crate::real::places;
use crate::real::route::Route;
use crate::real::system;
use crate::real::upstream::{self, Upstream};

/// Two replicas, which answer with events. For everybody.
pub(super) const TOOLS: &str = "/mcp";
/// A server that answers with JSON. For callers with a token or an API key.
pub(super) const TEAM: &str = "/team";
/// A server over stdio, with a process for each session.
pub(super) const LOCAL: &str = "/local";
/// A server over HTTP+SSE.
pub(super) const OLD: &str = "/old";
/// No MCP: any node answers, or each job has one.
pub(super) const SITE: &str = "/site";
pub(super) const JOBS: &str = "/jobs";

/// Ends with all its processes when it is dropped.
pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) doors: Vec<Door>,
    issuer: Issuer,
    api_key: String,
    _servers: Vec<Upstream>,
    _web: WebServer,
}

/// Where clients reach a node.
pub(super) struct Door {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) tls: Option<https::Client>,
    /// Of all requests, beside those of the other doors.
    weight: usize,
}

impl Deployment {
    pub(super) async fn start() -> anyhow::Result<Deployment> {
        let servers = vec![
            Upstream::fixture().await?,
            Upstream::fixture().await?,
            Upstream::fixture_with_json().await?,
        ];
        let (web, issuer, authority) = (WebServer::start().await?, Issuer::new()?, Authority::new());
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
            Route::upstreams(std::slice::from_ref(&team.url)).at(TEAM).toml("auth", &auth),
            Route::command(&upstream::fixture_stdio().await?).at(LOCAL),
            Route::upstreams(&[old]).at(OLD).text("transport", "sse"),
            Route::upstreams(&[web.url()]).at(SITE).text("affinity", "none"),
            Route::upstreams(&[web.url()]).at(JOBS).toml("affinity", r#"{ header = "X-Job-Id" }"#),
        ];
        let routes: String = routes.iter().map(Route::to_string).collect();
        let config = format!("audit = {:?}\n{routes}", dir.join("audit.jsonl"));

        // In many containers there is one core, for which a node has another runtime.
        let mut cluster = Plan::nodes(2).config(config).under("b", on_one_core()?).start().await?;
        authority.renew();
        let file = |name: &str| authority.dir.join(name).display().to_string();
        let (certificate, key) = (file("cert.pem"), file("key.pem"));
        cluster.add("c", &["--tls-cert", &certificate, "--tls-key", &key, "--log-format", "json"]).await?;
        cluster.settled().await?;

        let door = |name: &str, tls, weight| Door {
            name: name.to_owned(),
            address: cluster.listen(name),
            tls,
            weight,
        };
        let doors = vec![
            door("a", None, 8),
            door("b", None, 8),
            door("c", Some(authority.client(&["http/1.1"])), 3),
            door("c", Some(authority.client(&["h2"])), 1),
        ];
        Ok(Deployment { cluster, doors, issuer, api_key, _servers: servers, _web: web })
    }

    /// The node that a request comes to, as if a balancer chose: a number in `doors`.
    pub(super) fn any_door(&self, dice: &mut Dice) -> usize {
        let mut ticket = dice.below(self.doors.iter().map(|door| door.weight).sum());
        let is_chosen = |door: &Door| {
            let is_it = ticket < door.weight;
            ticket = ticket.saturating_sub(door.weight);
            is_it
        };
        self.doors.iter().position(is_chosen).unwrap_or(0)
    }

    /// What a client of that route shows, if it shows anything.
    pub(super) fn authorization(&self, route: &str, dice: &mut Dice) -> Option<String> {
        match (route, dice.below(3)) {
            (TEAM, 0) => Some(format!("Bearer {}", self.api_key)),
            (TEAM, _) => Some(format!("Bearer {}", self.issuer.token(&format!("user-{}", dice.below(50))))),
            // For the server: nobody checks it before.
            (_, 0) => Some(format!("Bearer {:016x}{:016x}", dice.roll(), dice.roll())),
            _ => None,
        }
    }
}

/// What stands before a command so that it sees one core only.
fn on_one_core() -> anyhow::Result<Vec<String>> {
    let first = system::usable_cores()?.first().context("no core is allowed")?.to_string();
    Ok(["taskset", "-c", &first].map(str::to_owned).to_vec())
}
