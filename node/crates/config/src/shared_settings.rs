//! The settings that all nodes of a cluster should share, in a canonical form for comparison.
//!
//! Settings that may differ by host are omitted: capacity, the locations of key and certificate files, the addresses of
//! sidecars, and the values of references. Nodes of different versions compare this form, so a new setting may appear
//! in it only if the setting does not have its default value.

use crate::affinity::AffinityKey;
use crate::auth_settings::{Auth, Jwks, Jwt, ToolRule};
use crate::home::HomeMode;
use crate::route::Route;
use crate::server_settings::{HeaderTemplate, HttpVersion};
use crate::state::HISTORY_DEFAULT;
use crate::template::Segment;
use crate::upstream::{ChildCommand, HttpServer, Upstream};
use crate::url::{ServerAddress, UpstreamUrl};
use proto::protocol::OnLoss;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

/// May contain secrets that are written in the configuration itself, so only a digest may leave the node.
pub struct SharedSettings {
    pub routes: String,
    pub rules: String,
}

impl SharedSettings {
    pub fn new(routes: &[Arc<Route>]) -> Self {
        let mut routes = routes.to_vec();
        routes.sort_by(|one, other| one.path.cmp(&other.path));
        let rules =
            routes.iter().filter_map(|route| Some(json!([route.path, rules_json(route.tools.as_ref()?)])));
        Self {
            routes: routes.iter().map(|route| route_json(route, &routes)).collect::<Value>().to_string(),
            rules: rules.collect::<Value>().to_string(),
        }
    }
}

fn rules_json(rules: &[ToolRule]) -> Value {
    let rule_json = |rule: &ToolRule| {
        json!({
            "action": if rule.denies { "deny" } else { "allow" },
            "callers": rule.callers.as_ref().map(sorted),
            "calls_per_minute": rule.calls_per_minute,
            "claims": rule.claims,
            "scopes": sorted(&rule.scopes),
            "tools": sorted(&rule.names),
        })
    };
    rules.iter().map(rule_json).collect()
}

fn sorted(items: impl IntoIterator<Item = impl ToString>) -> BTreeSet<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

fn route_json(route: &Route, all: &[Arc<Route>]) -> Value {
    let members = route
        .members
        .iter()
        .map(|member| json!([member.route, member.prefix, sorted(&member.passed_headers)]));
    // Key file paths may differ by host, so compare which routes share their `auth` instead.
    let first_with_same_auth = all.iter().position(|other| other.auth == route.auth);
    let positional = json!([
        route.path,
        route.speaks_mcp(),
        route.key.as_ref().map(key_json),
        sorted(route.upstreams.iter().map(upstream_json)),
        members.collect::<Value>(),
        route.listens_to_all,
        route.on_loss == OnLoss::Reinitialize,
        route.idle_timeout,
        route.body_len_max,
        route.trust_annotations,
        route.audits_arguments,
        route.auth.as_deref().map(auth_json),
        first_with_same_auth,
    ]);

    // Only with consent does an empty `redirects` differ from the default.
    let client = route.jwt().and_then(|jwt| jwt.client.as_ref());
    let lacks_redirects = route.asks_consent && client.is_some_and(|client| client.redirects.is_empty());
    with_settings(
        positional,
        [
            (
                "account",
                route.account().map(|scope| {
                    json!(scope.oauth.as_ref().map(|it| (&it.client_id, &it.scopes, &it.issuer)))
                }),
            ),
            (
                "account_login_params",
                route
                    .account()
                    .and_then(|scope| scope.oauth.as_ref())
                    .filter(|oauth| !oauth.login_params.is_empty())
                    .map(|oauth| json!(oauth.login_params)),
            ),
            ("covers_below", route.covers_below.then_some(json!(true))),
            ("replica_cookie", route.sets_replica_cookie.then_some(json!(true))),
            ("transparent", (!route.speaks_mcp()).then_some(json!(true))),
            ("max_body_bytes", route.upload_len_max.map(Value::from)),
            ("call_timeout", route.call_timeout.map(|time| json!(time))),
            ("sessionless", route.sessionless.map(Value::from)),
            ("stateless", route.is_stateless.then_some(json!(true))),
            ("list_timeout", route.list_timeout.map(|time| json!(time))),
            ("consent", route.asks_consent.then_some(json!(true))),
            ("redirects", lacks_redirects.then(|| json!([]))),
            (
                "recheck_streams",
                (route.rechecks_streams != route.speaks_mcp()).then(|| json!(route.rechecks_streams)),
            ),
            ("require", (!route.required_claims.is_empty()).then(|| json!(route.required_claims))),
        ],
    )
}

fn key_json(key: &AffinityKey) -> Value {
    match key {
        AffinityKey::Principal => json!(["principal"]),
        AffinityKey::Address => json!(["address"]),
        AffinityKey::Header(name) => json!(["header", name.as_str()]),
        AffinityKey::Cookie(name) => json!(["cookie", name]),
        AffinityKey::Query(name) => json!(["query", name]),
    }
}

fn auth_json(auth: &Auth) -> Value {
    match auth {
        Auth::Jwt(jwt) => json!(["jwt", jwt_json(jwt)]),
        Auth::Header(name) => json!(["header", name.as_str()]),
        Auth::ApiKeys(_, jwt) => json!(["api_keys", jwt.as_ref().map(jwt_json)]),
    }
}

fn jwt_json(jwt: &Jwt) -> Value {
    let Jwt {
        issuer,
        audiences,
        scopes,
        required_scopes,
        required_claims,
        caller_claim,
        client,
        jwks,
        ca: _,
    } = jwt;
    let params = client.as_ref().map(|client| &client.login_params).filter(|params| !params.is_empty());
    let hosts = client.as_ref().map(|client| sorted(&client.client_hosts)).filter(|hosts| !hosts.is_empty());
    let binds_tokens = client.as_ref().is_some_and(|client| client.binds_tokens);
    let client = client.as_ref().map(|client| json!([client.id, sorted(&client.redirects)]));
    let url = match jwks {
        Jwks::Url(url) | Jwks::Discovered(url) => Some(url.to_string()),
        Jwks::File(_) => None,
    };
    with_settings(
        json!([issuer, sorted(audiences), sorted(scopes), sorted(required_scopes), client, url]),
        [
            ("caller_claim", caller_claim.as_ref().map(|claim| json!(claim))),
            ("bind_tokens", binds_tokens.then_some(json!(true))),
            ("client_hosts", hosts.map(|hosts| json!(hosts))),
            ("login_params", params.map(|params| json!(params))),
            ("require", (!required_claims.is_empty()).then(|| json!(required_claims))),
            ("use_id_token", jwt.uses_id_token().then_some(json!(true))),
        ],
    )
}

fn upstream_json(upstream: &Upstream) -> Value {
    match upstream {
        Upstream::Http(server) => json!(["http", server_json(server)]),
        Upstream::HttpSse(server) => json!(["sse", server_json(server)]),
        Upstream::Stdio(command) => json!(["stdio", command_json(command)]),
        Upstream::Merged => json!(["merged"]),
    }
}

fn server_json(HttpServer { url, settings }: &HttpServer) -> Value {
    let headers = settings.headers.iter().map(|(name, value)| json!([name.as_str(), literal_parts(value)]));
    let positional = json!([
        (!url.sources.is_empty() || !is_sidecar(url)).then(|| url.to_string()),
        sorted(headers),
        [settings.passes_authorization, settings.requires_authorization],
        [settings.ca.is_some(), settings.identity.is_some()],
        [settings.http_version == HttpVersion::Http1, settings.http_version == HttpVersion::Http2],
        settings.tls_name,
        settings.health_check,
    ]);
    with_settings(
        positional,
        [
            ("headers_command", settings.headers_command.as_deref().map(command_json)),
            ("weight", (settings.weight != crate::WEIGHT_DEFAULT).then(|| json!(settings.weight))),
        ],
    )
}

/// Adds the named settings that are set.
fn with_settings<const N: usize>(positional: Value, later: [(&str, Option<Value>); N]) -> Value {
    later.into_iter().fold(positional, |others, (key, value)| match value {
        Some(value) => json!([others, key, value]),
        None => others,
    })
}

fn is_sidecar(url: &UpstreamUrl) -> bool {
    match url.server() {
        ServerAddress::Unix(_) => true,
        ServerAddress::Tcp { address, .. } => {
            address.starts_with("localhost:")
                || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
        }
    }
}

fn literal_parts(HeaderTemplate(template): &HeaderTemplate) -> Value {
    let parts = template.0.iter().map(|segment| match segment {
        Segment::Text(text) => json!(text),
        Segment::Reference(source, default) if source.is_per_request() => json!([source.key(), default]),
        Segment::Reference(..) => Value::Null,
    });
    parts.collect()
}

fn command_json(command: &ChildCommand) -> Value {
    let state = &command.state;
    let tools = command.state_tools.iter().flat_map(|tools| [&tools.save, &tools.load]);
    let scope = if state.is_shared() { json!("shared") } else { json!(state.is_per_caller()) };
    let mut limits = vec![json!(state.len_max), json!(state.lag), json!(state.retention)];
    // Defaults add nothing, so that an unchanged file has one fingerprint during an upgrade.
    limits.extend((state.history != Some(HISTORY_DEFAULT)).then(|| json!(state.history)));
    let positional = json!([
        command.program,
        command.arguments,
        command.env,
        command.cwd,
        command.env_file,
        command.is_sandboxed,
        command.sleep_after,
        [state.scope.is_some(), scope, state.is_serial],
        limits,
        tools.map(|call| json!([call.tool, call.arguments])).collect::<Value>(),
    ]);

    let list = |items: BTreeSet<String>| (!items.is_empty()).then(|| json!(items));
    let later = [
        ("affinity_per_caller", command.has_affinity_per_caller.then_some(json!(true))),
        ("ends_sessions", command.ends_sessions.then_some(json!(true))),
        ("home", (command.home.mode == HomeMode::Private).then(|| json!("private"))),
        ("pass_env", list(sorted(command.passed_env.iter()))),
        ("home_copies", list(sorted(command.home.copies.iter().map(|file| file.display())))),
        ("home_files", list(sorted(command.home.files.iter().map(|file| file.display())))),
        ("required_copies", list(sorted(command.home.required_copies.iter().map(|file| file.display())))),
        ("install", command.package.as_ref().map(|_| json!(true))),
        ("ports", list(sorted(&command.allowed_paths.ports))),
        ("private_folders", (!command.folder_parents().is_empty()).then_some(json!(true))),
        ("read_only_home", command.has_read_only_home.then_some(json!(true))),
        ("readable", command.is_sandboxed.then(|| json!(sorted(&command.allowed_paths.readable)))),
        ("rebalance", command.is_pinned.then_some(json!(false))),
        ("roots", command.withholds_roots.then(|| json!("none"))),
        ("state", state.is_off.then_some(json!(false))),
        ("state_exclude", list(sorted(command.excluded_files.patterns()))),
        ("state_name", command.state_name.as_ref().map(|name| json!(name))),
        ("unattributed_requests", command.refuses_unattributed.then(|| json!("refuse"))),
        ("writable", command.is_sandboxed.then(|| json!(sorted(&command.allowed_paths.writable)))),
    ];
    with_settings(positional, later)
}
