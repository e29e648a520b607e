//! Decides whether a route's server is personal: whether its lists, its start or its failures may differ by caller.
//!
//! Each pattern here names all fields, so that a new setting does not compile until it is classified. Write `name: _`
//! only for a setting that treats all callers alike.

use crate::template::{Segment, Template};
use crate::{
    AffinityKey, ChildCommand, Home, HomeMode, HttpServer, Route, ServerSettings, StatePolicy, StateScope,
    ToolRule, Upstream,
};
use hyper::header::AUTHORIZATION;
use ringway_http::headers::Headers;
use std::collections::BTreeMap;

/// What makes a server differ between callers. Each variant includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Personal {
    /// The server starts in the same way, and under the same rules, for all callers.
    No,
    /// The files that the caller's earlier servers have left in a home. The server also runs without a caller.
    ByHome,
    /// The caller's identity, and the [values](ChildCommand::caller_env) that `env` takes from the request.
    ByCaller,
    /// Any part of the request, such as its token or its address.
    ByRequest,
}

impl Personal {
    fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::No }
    }
}

impl Route {
    pub fn personal(&self) -> Personal {
        let Self {
            is_public: _,
            has_written_state_name: _,
            covers_below: _,
            account_texts: _,
            id: _,
            path: _,
            protocol: _,
            key,
            sets_replica_cookie: _,
            upstreams,
            members: _,
            listens_to_all: _,
            on_loss: _,
            needs_quorum: _,
            idle_timeout: _,
            call_timeout: _,
            list_timeout: _,
            sessionless: _,
            sessions_max: _,
            sessions_per_client_max: _,
            body_len_max: _,
            upload_len_max: _,
            trust_annotations: _,
            is_stateless: _,
            auth,
            required_claims,
            asks_consent: _,
            rechecks_streams: _,
            caller_values,
            tools,
            audits_arguments: _,
        } = self;

        let by_key = match key {
            None => Personal::No,
            Some(AffinityKey::Principal) if auth.is_some() => Personal::ByCaller,
            Some(
                AffinityKey::Principal
                | AffinityKey::Header(_)
                | AffinityKey::Cookie(_)
                | AffinityKey::Query(_)
                | AffinityKey::Address,
            ) => Personal::ByRequest,
        };
        let by_identity = Personal::ByCaller.when(!required_claims.is_empty() || !caller_values.is_empty());
        let by_rules = Personal::ByRequest.when(tools.iter().flatten().any(ToolRule::is_conditional));
        upstreams.iter().map(classify_upstream).fold(by_key.max(by_identity).max(by_rules), Personal::max)
    }

    pub fn is_personal(&self) -> bool {
        self.personal() != Personal::No
    }

    /// Returns whether a request lacks a value that the route passes to its server, such as the caller's key.
    pub fn lacks_caller_value(&self, headers: &Headers) -> bool {
        self.upstreams.iter().any(|upstream| match upstream {
            Upstream::Stdio(command) => command.lacks_caller_value(&command.caller_env(headers)),
            Upstream::Http(server) | Upstream::HttpSse(server) => lacks_header_value(server, headers),
            Upstream::Merged => false,
        })
    }
}

impl ChildCommand {
    /// Returns whether the command refers to a request's value that has no default and is not among `values`.
    pub fn lacks_caller_value(&self, values: &BTreeMap<String, String>) -> bool {
        let mut texts = self.env.values().chain(&self.arguments).chain(&self.cwd);
        texts.any(|text| lacks_value(&self.template(text), values))
    }
}

impl ToolRule {
    /// Returns whether the rule depends on the caller.
    pub fn is_conditional(&self) -> bool {
        let Self { callers, scopes, claims, names: _, denies: _, calls_per_minute: _ } = self;
        callers.is_some() || !scopes.is_empty() || !claims.is_empty()
    }
}

fn classify_upstream(upstream: &Upstream) -> Personal {
    match upstream {
        Upstream::Stdio(command) => classify_command(command),
        // Whatever its settings, an HTTP server sees the client's address and some of its headers.
        Upstream::Http(_) | Upstream::HttpSse(_) | Upstream::Merged => Personal::ByRequest,
    }
}

fn classify_command(command: &ChildCommand) -> Personal {
    // `request_keys` covers the references in all texts.
    let ChildCommand {
        program: _,
        arguments: _,
        installs: _,
        package: _,
        env: _,
        passed_env: _,
        request_keys,
        account: _,
        env_file: _,
        cwd: _,
        base: _,
        is_server: _,
        has_public_arguments: _,
        is_sandboxed: _,
        has_read_only_home: _,
        allowed_paths: _,
        home,
        withholds_roots: _,
        refuses_unattributed: _,
        has_affinity_per_caller: _, // any affinity makes the route personal
        private: _,
        start_timeout: _,
        state,
        state_name: _,
        excluded_files: _,
        is_sessionless: _,
        state_tools: _,
        sleep_after: _,
        spare: _,
        memory_max: _,
        disk_max: _,
        is_pinned: _,
        trusts_read_only: _,
        ends_sessions: _,
        is_stateless: _,
    } = command;
    let Home { mode, is_per_caller, is_common: _, files: _, copies: _, required_copies: _ } = home;
    let StatePolicy {
        scope,
        saves_homes: _,
        is_off: _,
        has_default_len_max: _,
        has_default_retention: _,
        is_fallback: _,
        has_several_users: _,
        len_max: _,
        lag: _,
        retention: _,
        history: _,
        is_serial: _,
    } = state;

    let by_home = match mode {
        HomeMode::Shared | HomeMode::FromEnv => Personal::No,
        HomeMode::Overlay | HomeMode::Private => Personal::ByHome.when(*is_per_caller),
    };
    let by_state = match scope {
        // A session's folder starts empty.
        None | Some(StateScope::Session | StateScope::Shared) => Personal::No,
        Some(StateScope::Caller) => Personal::ByCaller,
    };
    by_home.max(by_state).max(Personal::ByCaller.when(!request_keys.is_empty()))
}

fn lacks_header_value(HttpServer { url: _, settings }: &HttpServer, request: &Headers) -> bool {
    let ServerSettings {
        headers,
        headers_command: _,
        account: _,
        passes_authorization: _,
        requires_authorization,
        ca: _,
        identity: _,
        tls_name: _,
        health_check: _,
        http_version: _,
        idle_time_max: _,
        weight: _,
    } = &**settings;

    let lacks_token = *requires_authorization && !request.contains_key(AUTHORIZATION);
    lacks_token || headers.iter().any(|(_, header)| lacks_value(&header.0, &header.request_values(request)))
}

fn lacks_value(Template(segments): &Template, values: &BTreeMap<String, String>) -> bool {
    segments.iter().any(|segment| match segment {
        Segment::Reference(source, None) => source.is_per_request() && !values.contains_key(&source.key()),
        Segment::Reference(_, Some(_)) | Segment::Text(_) => false,
    })
}
