//! Reads and validates the routes of a configuration.

use super::access::AccessSettings;
use super::auth::{AuthSetting, KeyFileChecks};
use super::earlier_defaults::EarlierDefaults;
use super::exposure::Reach;
use super::literal_references::LiteralReferences;
use super::quorum::NeedsQuorum;
use super::raw::{ConfigErrors, ConfigTable, Located, Location, MOVE_ABOVE_ROUTES};
use super::route::{BODY_LEN_MAX_DEFAULT, Endpoint, Route};
use super::route_upstreams::{child_command, parse_upstreams, read_upstreams, stdio_upstream};
use super::separation::{NodeSeparation, SeparationSettings};
use super::{
    AffinityKey, CallerValues, ChildCommand, HiddenResources, Protocol, Upstream, affinity, auth, check_dir,
    merge, state_name, tool_rules,
};
use crate::time::{read_duration, read_timeout};
use hyper::Uri;
use proto::id::RouteId;
use proto::protocol::OnLoss;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Same as the Python SDK's default.
const IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30 * 60);
const CALL_TIMEOUT_MAX_HOURS: u64 = 24;
/// Default session limit, the same as in the Python SDK's server. At 2 KiB each, the sessions take 20 MiB.
const SESSIONS_MAX_DEFAULT: usize = 10_000;

/// A child process costs tens of megabytes: 200 Node.js servers at 60 MiB take 12 GiB.
const CHILDREN_MAX_DEFAULT: usize = 200;

/// Shorthand for a route at /mcp: the upstreams of `--upstream`, or the command after `--`.
pub(super) enum RouteShorthand {
    Upstreams(Vec<Located<String>>),
    Command { words: Vec<String>, passed_env: Vec<String> },
}

/// What the routes of one configuration have in common.
pub(super) struct RouteContext<'a> {
    /// The top-level `auth`.
    pub(super) auth: Option<AuthSetting>,
    pub(super) reach: Reach,
    /// The top-level `sandbox`.
    pub(super) sandbox: Option<Located<bool>>,
    /// Where relative paths start.
    pub(super) base_dir: Option<&'a Path>,
    pub(super) checks: KeyFileChecks,
    pub(super) literals: &'a mut LiteralReferences,
}

pub(super) struct Routes {
    pub(super) routes: Vec<Route>,
    /// The location of the first `sandbox = true`.
    pub(super) sandbox_required_at: Option<Location>,
    pub(super) earlier_defaults: HashMap<RouteId, EarlierDefaults>,
}

pub(super) fn read(
    tables: Vec<Located<ConfigTable<'_>>>,
    shorthand: Option<RouteShorthand>,
    mut context: RouteContext<'_>,
    errors: &mut ConfigErrors,
) -> Routes {
    let mut routes: Vec<Route> = Vec::new();
    let mut separations = HashMap::new();
    for table in tables {
        let Some((route, separation)) = read_route(table.value, table.location, &mut context, errors) else {
            continue;
        };
        // Compare ids, because nodes identify routes by id.
        if let Some(duplicate) = routes.iter().find(|earlier| earlier.id == route.id) {
            errors.add(
                table.location,
                format!("the routes {:?} and {:?} can't be told apart", duplicate.path, route.path),
            );
        }
        check_collisions(&routes, &route, table.location, errors);
        separations.insert(route.id, separation);
        routes.push(route);
    }

    let RouteContext { auth, reach, sandbox, base_dir, literals, .. } = context;
    if let Some(shorthand) = shorthand {
        let (location, upstreams) = match shorthand {
            RouteShorthand::Upstreams(listed) => (
                listed.first().and_then(|first| first.location),
                parse_upstreams(listed, Upstream::Http, &Arc::default(), base_dir, literals, errors),
            ),
            RouteShorthand::Command { words, passed_env } => (
                None,
                child_command(words)
                    .map(|child| ChildCommand { passed_env, ..child })
                    .map(|child| stdio_upstream(child, None, literals, errors))
                    .into_iter()
                    .collect(),
            ),
        };
        let mut shorthand = mcp_route("/mcp".into(), upstreams);
        set_auth(&mut shorthand, auth);
        AccessSettings::default().apply(&mut shorthand, location, errors);
        separations.remove(&shorthand.id);
        let before = routes.len();
        routes.retain(|route| route.id != shorthand.id);
        if routes.len() < before && location.and_then(Location::line).is_some() {
            errors
                .add(location, "upstream stands for a route at /mcp, and the file has such a route already");
        }
        check_collisions(&routes, &shorthand, location, errors);
        routes.push(shorthand);
    }

    let sandboxes = separations.values().flat_map(|separation| &separation.sandbox).chain(&sandbox);
    let sandbox_required_at =
        sandboxes.filter(|setting| setting.value).filter_map(|setting| setting.location).min();
    let node = NodeSeparation {
        has_auth: routes.iter().any(|route| route.auth.is_some()),
        reach,
        sandbox: sandbox.map(|setting| setting.value),
    };
    let mut earlier_defaults = HashMap::new();
    for route in &mut routes {
        let separation = separations.remove(&route.id).unwrap_or_default();
        earlier_defaults.insert(route.id, separation.earlier_defaults(route, node));
        separation.apply(route, node, errors);
        route.needs_quorum = NeedsQuorum::of(route);
        if let Err(error) = route.caller_values.check_auth(route.auth.as_deref()) {
            errors.add(None, format!("{}: {error}", route.path));
        }
    }
    crate::state::check_fallbacks(&routes, errors);
    state_name::check_unique(&routes, errors);
    merge::resolve_members(&mut routes, errors);
    crate::account::allow_connect_tools(&mut routes);
    Routes { routes, sandbox_required_at, earlier_defaults }
}

/// Gives each command the node's list of resources to hide from child processes.
pub(super) fn attach_hidden_resources(
    routes: &mut [Route],
    private: &HiddenResources,
    state_dir: &Path,
    errors: &mut ConfigErrors,
) {
    for upstream in routes.iter_mut().flat_map(|route| &mut route.upstreams) {
        let Some(command) = upstream.program_mut() else { continue };
        Arc::make_mut(command).private = private.clone();
        if (command.is_sandboxed || command.home.mode.is_separate())
            && command.state.scope.is_none()
            && !command.state.saves_homes
            && let Err(error) = check_dir(state_dir)
        {
            let user = if command.is_sandboxed { "a sandbox" } else { "a server without home = \"shared\"" };
            errors.add(None, format!("{user} keeps its temporary files in {error}"));
        }
    }
}

/// Reports routes that collide with the two extra paths that an MCP route has for HTTP+SSE clients.
fn check_collisions(routes: &[Route], route: &Route, location: Option<Location>, errors: &mut ConfigErrors) {
    let collides = |route: &Route, other: &Route| {
        let is_sse_endpoint = matches!(route.endpoint(&other.path), Some(Endpoint::Sse | Endpoint::Messages))
            && !route.differs_in_slash(&other.path);
        // "/mcp" and "/mcp/" are distinct paths with the same HTTP+SSE endpoints.
        let shares_endpoints =
            route.path != other.path && route.path_without_slash() == other.path_without_slash();
        is_sse_endpoint || (shares_endpoints && route.speaks_mcp() && other.speaks_mcp())
    };
    for earlier in routes {
        let (mcp, other) = match (collides(earlier, route), collides(route, earlier)) {
            (true, _) => (earlier, route),
            (_, true) => (route, earlier),
            (false, false) => continue,
        };
        let path = &mcp.path;
        let messages_path = mcp.messages_path(&other.path);
        let prefix = messages_path.trim_end_matches("messages");
        let message = format!(
            "the MCP route {path:?} has {prefix}sse and {messages_path} too, for clients of HTTP+SSE"
        );
        errors.add(location, format!("{message}: the route {:?} can't be told apart from these", other.path));
    }
}

/// Reads a route, and its settings whose defaults depend on the other routes.
fn read_route(
    mut table: ConfigTable<'_>,
    location: Option<Location>,
    context: &mut RouteContext<'_>,
    errors: &mut ConfigErrors,
) -> Option<(Route, SeparationSettings)> {
    let path = read_path(&mut table, location, errors);
    let members = merge::read(&mut table, location, errors);
    let top_level = context.auth.as_ref().and_then(|setting| setting.auth.as_ref());
    let own_auth = auth::read(&mut table, top_level, context.base_dir, context.checks, errors);
    let auth = own_auth.or_else(|| context.auth.clone());
    let has_auth = auth.as_ref().is_some_and(|setting| setting.auth.is_some());
    let upstreams = match members {
        Some(_) => vec![Upstream::Merged],
        None => read_upstreams(&mut table, location, has_auth, context.base_dir, context.literals, errors),
    };
    let mut route = mcp_route(path.clone().unwrap_or_default(), upstreams);
    route.members = members.unwrap_or_default();
    affinity::read(&mut table, &mut route, errors);
    if !route.speaks_mcp() && route.upstreams.iter().any(Upstream::is_bridged) {
        errors.add(location, "the route's upstream is an MCP server, and its protocol is plain HTTP");
    }
    apply_wildcard(&mut route);

    set_auth(&mut route, auth);
    crate::account::read(&mut table, &mut route, context.base_dir, context.checks, errors);
    apply_state_scope(&mut route, location, errors);
    state_name::read(&mut table, &mut route, errors);

    route.tools = match tool_rules::read(&mut table, route.auth.as_deref(), errors) {
        Some(Located { location, .. }) if !route.speaks_mcp() => {
            errors.add(location, "tools is for MCP routes");
            None
        }
        rules => rules.map(|setting| setting.value),
    };

    read_options(&mut table, &mut route, errors);
    AccessSettings::read(&mut table, errors).apply(&mut route, location, errors);
    let separation = SeparationSettings::read(&mut table, errors);
    table.reject_node_keys(crate::keys::is_node_key, errors);
    table.finish(errors);
    path.map(|_| (route, separation))
}

fn set_auth(route: &mut Route, setting: Option<AuthSetting>) {
    route.is_public = setting.as_ref().is_some_and(|setting| setting.auth.is_none());
    route.auth = setting.and_then(|setting| setting.auth);
}

/// Lets `PATH/*` cover the paths below `PATH`. Only Streamable HTTP servers have such paths.
fn apply_wildcard(route: &mut Route) {
    let Some(parent) = route.path.strip_suffix("/*") else { return };
    if !route.speaks_mcp() || route.upstreams.iter().any(Upstream::is_bridged) {
        return;
    }
    route.path = if parent.is_empty() { "/" } else { parent }.to_owned();
    route.id = RouteId::from_path(&route.path);
    route.covers_below = true;
}

/// Routes by caller if sessions share a server, and reports the settings that conflict with that.
fn apply_state_scope(route: &mut Route, location: Option<Location>, errors: &mut ConfigErrors) {
    let Some(command) = route.command().filter(|command| command.state.outlives_sessions()) else { return };
    let is_shared = command.state.is_shared();
    if !is_shared && route.auth.is_none() {
        errors.add(location, "state = \"caller\" needs auth, which tells callers apart");
    }

    if route.key.replace(AffinityKey::Principal).is_some_and(|key| !matches!(key, AffinityKey::Principal)) {
        let scope = if is_shared { "shared" } else { "caller" };
        errors.add(location, format!("state = {scope:?} routes by the caller: remove affinity"));
    }
}

/// Reads a route's timeouts, limits and switches.
fn read_options(table: &mut ConfigTable<'_>, route: &mut Route, errors: &mut ConfigErrors) {
    route.listens_to_all = table
        .take_string("listen", errors)
        .is_some_and(|setting| listens_to_all_replicas(setting, route, errors));
    if let Some(setting) = table.take_boolean("audit_arguments", errors) {
        route.audits_arguments = setting.value;
    }
    if let Some(setting) = table.take_string("on_loss", errors) {
        route.on_loss = match setting.value.as_str() {
            "reinitialize" => OnLoss::Reinitialize,
            "expire" => OnLoss::Expire,
            other => {
                errors.add(
                    setting.location,
                    format!("on_loss {other:?} is neither \"reinitialize\" nor \"expire\""),
                );
                OnLoss::Expire
            }
        };
    }
    if let Some(idle) = read_duration("idle_timeout", table.take_string("idle_timeout", errors), errors) {
        route.idle_timeout = idle.value;
    }
    if let Some(setting) = read_timeout(table, "call_timeout", CALL_TIMEOUT_MAX_HOURS, errors) {
        route.call_timeout = Some(setting.value);
    }
    if let Some(setting) = read_duration("list_timeout", table.take_string("list_timeout", errors), errors) {
        if !route.is_merged() {
            errors.add(setting.location, "list_timeout is for merged routes");
        } else if !(100..=60_000).contains(&setting.value.as_millis()) {
            errors.add(setting.location, "list_timeout must be between \"100ms\" and \"60s\"");
        }
        route.list_timeout = Some(setting.value);
    }
    if let Some(setting) = table.take_boolean("sessionless", errors) {
        if route.has_shared_state() {
            for command in route.upstreams.iter_mut().filter_map(Upstream::program_mut) {
                Arc::make_mut(command).is_sessionless = setting.value;
            }
        } else if !route.is_merged() && route.account().is_none() {
            errors.add(
                setting.location,
                "sessionless is for merged routes and for state = \"shared\" or account",
            );
        }
        route.sessionless = Some(setting.value);
    }
    if let Some(setting) = table.take_boolean("trust_annotations", errors) {
        route.trust_annotations = setting.value;
    }
    if let Some(setting) = table.take_boolean("stateless", errors) {
        if route.is_merged() {
            errors.add(setting.location, "stateless belongs to the members of a merged route");
        } else if !route.speaks_mcp() {
            errors.add(setting.location, "stateless is for MCP routes; use affinity = \"none\"");
        }
        route.is_stateless = setting.value;
    }
    if let Some(setting) = table.take_integer("max_sessions", errors) {
        route.sessions_max = setting.value;
    }

    let per_client = table.take_integer("max_sessions_per_client", errors);
    route.sessions_per_client_max = per_client.map_or(route.sessions_max, |setting| setting.value);
    if let Some(setting) = table.take_size("max_body_bytes", errors) {
        match route.protocol {
            Protocol::Mcp => route.body_len_max = setting.value,
            Protocol::Http => route.upload_len_max = Some(setting.value),
        }
    }
}

fn listens_to_all_replicas(listen: Located<String>, route: &Route, errors: &mut ConfigErrors) -> bool {
    match listen.value.as_str() {
        "all" if !route.speaks_mcp() || route.upstreams.iter().any(Upstream::is_bridged) => {
            errors.add(listen.location, "listen = \"all\" is for MCP servers that speak Streamable HTTP");
        }
        "all" | "one" => {}
        address if address.contains(|c: char| c == ':' || c.is_ascii_digit()) => {
            errors.add(
                listen.location,
                format!("listen {address:?} is the node's address: {MOVE_ABOVE_ROUTES}"),
            );
        }
        other => errors.add(listen.location, format!("listen {other:?} is neither \"one\" nor \"all\"")),
    }
    listen.value == "all"
}

fn read_path(
    table: &mut ConfigTable<'_>,
    location: Option<Location>,
    errors: &mut ConfigErrors,
) -> Option<String> {
    let Some(path) = table.take_string("path", errors) else {
        errors.add(location, "the route has no path");
        return None;
    };
    check_path("path", &path, errors);
    Some(path.value)
}

pub(super) fn check_path(key: &str, path: &Located<String>, errors: &mut ConfigErrors) {
    // The path must match the request line verbatim.
    let is_verbatim = path.value.parse::<Uri>().is_ok_and(|uri| uri.path() == path.value);
    if !path.value.starts_with('/') || !path.value.is_ascii() || !is_verbatim {
        let form = "of the form /name, as clients send it: ASCII without spaces, other letters as %C3%A4";
        errors.add(path.location, format!("{key} {:?} is not {form}", path.value));
    }
}

fn mcp_route(path: String, upstreams: Vec<Upstream>) -> Route {
    let has_children = upstreams.iter().any(|upstream| matches!(upstream, Upstream::Stdio(_)));
    let sessions_max = if has_children { CHILDREN_MAX_DEFAULT } else { SESSIONS_MAX_DEFAULT };
    Route {
        id: RouteId::from_path(&path),
        path,
        covers_below: false,
        account_texts: crate::AccountTexts::default(),
        protocol: Protocol::Mcp,
        key: None,
        sets_replica_cookie: false,
        caller_values: CallerValues(upstreams.iter().flat_map(Upstream::attached_sources).collect()),
        upstreams,
        members: Vec::new(),
        listens_to_all: false,
        on_loss: OnLoss::Reinitialize,
        idle_timeout: IDLE_TIMEOUT_DEFAULT,
        call_timeout: None,
        list_timeout: None,
        sessionless: None,
        sessions_max,
        sessions_per_client_max: sessions_max,
        body_len_max: BODY_LEN_MAX_DEFAULT,
        upload_len_max: None,
        trust_annotations: true,
        is_stateless: false,
        needs_quorum: NeedsQuorum::Always,
        auth: None,
        is_public: false,
        required_claims: Default::default(),
        asks_consent: false,
        rechecks_streams: false,
        tools: None,
        has_written_state_name: false,
        audits_arguments: false,
    }
}
