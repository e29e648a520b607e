//! The route settings that keep users apart, and their defaults.

use super::allow_list::{AllowedPaths, PathList};
use super::earlier_defaults::EarlierDefaults;
use super::exposure::Reach;
use super::home::{self, HOME_PLACEHOLDER, Home, HomeMode};
use super::raw::{ConfigErrors, ConfigTable, Located, Location};
use super::template::{STATE_PLACEHOLDER, ValueSource};
use super::{AffinityKey, Auth, ChildCommand, Route, ServerSettings, Upstream};
use hyper::header::AUTHORIZATION;
use proto::protocol::OnLoss;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

/// What the whole configuration contributes to each route's defaults.
#[derive(Clone, Copy)]
pub(super) struct NodeSeparation {
    /// Whether any route has `auth`.
    pub(super) has_auth: bool,
    pub(super) reach: Reach,
    /// The top-level `sandbox`.
    pub(super) sandbox: Option<bool>,
}

impl NodeSeparation {
    /// Returns whether others than the operator call the node. A server of any route could reach their data.
    fn has_users(self) -> bool {
        self.has_auth || matches!(self.reach, Reach::Network(_))
    }
}

#[derive(Default)]
pub(super) struct SeparationSettings {
    pub(super) sandbox: Option<Located<bool>>,
    install: Option<Located<bool>>,
    read_only_home: Option<Located<bool>>,
    affinity_per_caller: Option<Located<bool>>,
    home: Option<Located<HomeMode>>,
    home_files: Option<Located<Vec<PathBuf>>>,
    home_copies: Option<Located<Vec<PathBuf>>>,
    required_copies: Option<Located<Vec<PathBuf>>>,
    readable: Option<PathList>,
    writable: Option<PathList>,
    ports: Option<Located<BTreeSet<u16>>>,
    public_arguments: Option<Located<bool>>,
    trace_sandbox: Option<Located<bool>>,
    withholds_roots: Option<Located<bool>>,
    refuses_unattributed: Option<Located<bool>>,
}

impl SeparationSettings {
    pub(super) fn read(table: &mut ConfigTable<'_>, errors: &mut ConfigErrors) -> Self {
        let homes =
            [("private", HomeMode::Private), ("overlay", HomeMode::Overlay), ("shared", HomeMode::Shared)];
        let requests = [("refuse", true), ("guess", false)];
        Self {
            sandbox: table.take_boolean("sandbox", errors),
            install: table.take_boolean("install", errors),
            read_only_home: table.take_boolean("read_only_home", errors),
            affinity_per_caller: table.take_boolean("affinity_per_caller", errors),
            home: table.take_choice("home", &homes, errors),
            home_files: home::read_files(table, "home_files", errors),
            home_copies: home::read_files(table, "home_copies", errors),
            required_copies: home::read_files(table, "required_copies", errors),
            readable: table.take_strings("readable", errors),
            writable: table.take_strings("writable", errors),
            ports: table.take_ports("ports", errors),
            public_arguments: table.take_boolean("public_arguments", errors),
            trace_sandbox: table.take_boolean("trace_sandbox", errors),
            withholds_roots: table.take_choice("roots", &[("none", true), ("pass", false)], errors),
            refuses_unattributed: table.take_choice("unattributed_requests", &requests, errors),
        }
    }

    /// Applies the settings or their defaults to a route whose upstreams and `auth` are known.
    pub(super) fn apply(self, route: &mut Route, node: NodeSeparation, errors: &mut ConfigErrors) {
        self.check(route, errors);
        let mut servers = route.upstreams.iter().filter_map(Upstream::server);
        // A web application behind a login proxy is the company's own.
        let is_login_proxy = |auth: &Auth| matches!(auth, Auth::Header(_)) && route.speaks_mcp();
        let drops_token =
            route.auth.as_deref().is_some_and(|auth| auth.accepts_tokens() || is_login_proxy(auth))
                && servers.any(|server| passes_token_by_default(&server.settings));
        let has_affinity_per_caller =
            value(&self.affinity_per_caller).unwrap_or(callers_choose_process(route));
        // Whoever names a key or sends a value for the command is somebody else than the other callers.
        let serves_operator = !node.has_auth
            && node.reach == Reach::ThisMachine
            && !route.is_public
            && route.key.is_none()
            && route.command().is_some_and(|command| command.request_keys.is_empty());

        for upstream in &mut route.upstreams {
            match upstream {
                Upstream::Http(server) | Upstream::HttpSse(server) if drops_token => {
                    Arc::make_mut(&mut server.settings).passes_authorization = false;
                }
                Upstream::Stdio(command) => {
                    let command = Arc::make_mut(command);
                    command.has_affinity_per_caller = has_affinity_per_caller;
                    command.trusts_read_only = route.trust_annotations && !command.is_pinned;
                    command.ends_sessions = route.on_loss == OnLoss::Expire;
                    command.is_stateless = route.is_stateless;
                    self.apply_to_command(command, route.auth.is_some(), node);
                    command.home.is_common = serves_operator && !command.state.is_off;
                    self.check_copies(&command.home, errors);
                    self.apply_installing(command, errors);
                    self.apply_allow_list(command, errors);
                    // `readable` or `writable` may be the only setting that needs the name.
                    let key = ValueSource::CallerName.key();
                    if !command.request_keys.contains(&key) && !command.folder_parents().is_empty() {
                        command.request_keys.push(key);
                        route.caller_values.0.insert(ValueSource::CallerName);
                    }
                }
                Upstream::Http(_) | Upstream::HttpSse(_) | Upstream::Merged => {}
            }
        }
    }

    /// Returns the earlier defaults that would have put the route's data elsewhere. Must precede [`Self::apply`].
    pub(super) fn earlier_defaults(&self, route: &Route, node: NodeSeparation) -> EarlierDefaults {
        let Some(command) = route.command() else { return EarlierDefaults::default() };
        let sandbox = value(&self.sandbox).or(node.sandbox);
        let had_overlay = sandbox.unwrap_or(command.state.is_per_caller())
            && route.auth.is_some()
            && !command.state.is_shared();
        let has_home = self.home.is_some() || command.written_variable("HOME").is_some();
        let runs_launcher = self.install.is_none() && matches!(command.find_package(), Ok(Some(_)));
        EarlierDefaults {
            home: (!has_home).then_some(if had_overlay { "overlay" } else { "shared" }),
            uses_node_cwd: command.cwd.is_none() && (command.state.scope.is_some() || node.has_auth),
            shares_affinity_keys: self.affinity_per_caller.is_none()
                && callers_choose_process(route)
                && route.keeps_state(),
            runs_launcher,
            // The launcher's cache is in the node's home, which only `home = "shared"` and "overlay" leave writable.
            writes_node_home: runs_launcher
                && has_home
                && self.read_only_home.is_none()
                && sandbox.unwrap_or(node.has_auth),
        }
    }

    fn check_copies(&self, home: &Home, errors: &mut ConfigErrors) {
        for path in home.required_copies.iter().filter(|path| !home.copies.contains(path)) {
            let location = self.required_copies.as_ref().and_then(|setting| setting.location);
            errors.add(location, format!("required_copies: home_copies lacks {}", path.display()));
        }
        let Some(Located { value, location }) = &self.home_copies else { return };
        for copy in value.iter().filter(|copy| home.files.iter().any(|link| copy.starts_with(link))) {
            errors.add(
                *location,
                format!("home_copies: home_files shares {} with all callers", copy.display()),
            );
        }
    }

    fn apply_to_command(&self, command: &mut ChildCommand, has_auth: bool, node: NodeSeparation) {
        let (has_folder, is_shared) = (command.state.scope.is_some(), command.state.is_shared());
        command.is_server = true;
        command.has_public_arguments = value(&self.public_arguments).unwrap_or(!node.has_users());
        command.is_sandboxed = value(&self.sandbox)
            .or(node.sandbox)
            .unwrap_or(node.has_users() || command.state.is_per_caller());

        let mode = match &self.home {
            Some(setting) => setting.value,
            None if command.written_variable("HOME").is_some() => HomeMode::FromEnv,
            None => HomeMode::Private,
        };
        // Save tools make a caller's state their own.
        let has_no_state = !has_folder && command.state_tools.is_none() && !command.state.is_off;
        command.state.saves_homes = has_auth && has_no_state && mode == HomeMode::Private;
        // A spare process starts before its caller is known.
        let uses_spares = command.uses_spares();
        let files = self.home_files.iter().flat_map(|setting| setting.value.clone()).collect();
        let is_per_caller = mode.is_separate() && has_auth && !uses_spares;
        let copies = self.home_copies.iter().flat_map(|setting| setting.value.clone()).collect();
        let required_copies = self.required_copies.iter().flat_map(|setting| setting.value.clone()).collect();
        command.home = Home { mode, files, copies, required_copies, is_per_caller, is_common: false };

        if command.cwd.is_none() {
            if has_folder {
                command.cwd = Some(STATE_PLACEHOLDER.to_owned());
            } else if node.has_users() && mode != HomeMode::Shared {
                command.cwd = Some(HOME_PLACEHOLDER.to_owned());
            }
        }
        command.withholds_roots = value(&self.withholds_roots).unwrap_or(has_folder || node.has_users());
        command.refuses_unattributed = value(&self.refuses_unattributed).unwrap_or(is_shared);
    }

    /// The command must have its sandbox, home and working directory.
    fn apply_installing(&self, command: &mut ChildCommand, errors: &mut ConfigErrors) {
        command.installs = value(&self.install).unwrap_or(true);
        if command.installs {
            command.package = command.find_package().ok().flatten().map(Arc::new);
        }

        let has_own_home = matches!(command.home.mode, HomeMode::Private | HomeMode::FromEnv);
        command.has_read_only_home =
            value(&self.read_only_home).unwrap_or(command.is_sandboxed && has_own_home);
        if command.has_read_only_home && !command.is_sandboxed {
            errors.add(location(&self.read_only_home), "read_only_home needs sandbox = true");
        }
    }

    fn apply_allow_list(&self, command: &mut ChildCommand, errors: &mut ConfigErrors) {
        let readable = command.check_listed_paths("readable", self.readable.as_ref(), errors);
        let writable = command.check_listed_paths("writable", self.writable.as_ref(), errors);
        let is_traced = value(&self.trace_sandbox).unwrap_or(false);
        if command.is_sandboxed {
            let ports = self.ports.as_ref().map(|setting| setting.value.clone()).unwrap_or_default();
            command.allowed_paths = AllowedPaths { readable, writable, ports, is_traced };
        } else if is_traced {
            errors.add(location(&self.trace_sandbox), "trace_sandbox needs sandbox = true");
        }
    }

    fn check(&self, route: &Route, errors: &mut ConfigErrors) {
        if let Some(setting) = self.refuses_unattributed.as_ref().filter(|_| !route.has_shared_state()) {
            errors.add(setting.location, "unattributed_requests is for a command with state = \"shared\"");
        }
        if let Some(setting) = self.affinity_per_caller.as_ref().filter(|_| !callers_choose_process(route)) {
            let expected = "a command with auth, and with a header, cookie or query as its affinity";
            errors.add(setting.location, format!("affinity_per_caller is for {expected}"));
        }

        let Some(command) = route.command() else {
            for (key, location) in [
                ("home", location(&self.home)),
                ("home_copies", location(&self.home_copies)),
                ("home_files", location(&self.home_files)),
                ("install", location(&self.install)),
                ("ports", location(&self.ports)),
                ("public_arguments", location(&self.public_arguments)),
                ("read_only_home", location(&self.read_only_home)),
                ("readable", location(&self.readable)),
                ("required_copies", location(&self.required_copies)),
                ("roots", location(&self.withholds_roots)),
                ("sandbox", location(&self.sandbox)),
                ("trace_sandbox", location(&self.trace_sandbox)),
                ("writable", location(&self.writable)),
            ] {
                if location.is_some() {
                    errors.add(location, format!("{key} is for a command"));
                }
            }
            return;
        };
        if self.home.as_ref().is_some_and(|setting| setting.value.is_separate())
            && command.written_variable("HOME").is_some()
        {
            errors.add(location(&self.home), "home: env sets HOME too; remove one of the two");
        }
    }
}

/// Returns whether a key that any authenticated caller may send selects the route's process.
pub(super) fn callers_choose_process(route: &Route) -> bool {
    let is_keyed = route.key.as_ref().is_some_and(|key| *key != AffinityKey::Principal);
    is_keyed && route.auth.is_some() && route.command().is_some()
}

fn passes_token_by_default(settings: &ServerSettings) -> bool {
    let is_replaced = settings.headers.iter().any(|(name, _)| name == AUTHORIZATION);
    settings.passes_authorization && !settings.requires_authorization && !is_replaced
}

fn value<T: Copy>(setting: &Option<Located<T>>) -> Option<T> {
    setting.as_ref().map(|setting| setting.value)
}

fn location<T>(setting: &Option<Located<T>>) -> Option<Location> {
    setting.as_ref()?.location
}
