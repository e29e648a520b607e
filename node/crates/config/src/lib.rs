//! Loads a node's configuration.
//!
//! Settings come from flags, environment variables and a TOML file. [`raw`] reads the raw settings and
//! collects errors with their locations; [`Config`] is the validated result.

mod access;
mod account;
mod addresses;
mod affinity;
mod allow_list;
mod audit;
mod auth;
mod auth_settings;
mod backup;
mod build;
mod caller_values;
mod claims;
mod client_headers;
mod collector;
mod command;
mod confidential;
mod confinement;
mod credentials_digest;
mod default_file;
mod dns;
mod earlier_defaults;
mod edition;
mod env_file;
mod excluded_files;
mod exposure;
pub mod generated_token;
mod home;
mod host_paths;
mod import;
mod inherited;
mod isolated;
mod keys;
mod launch;
mod limits;
mod literal_references;
mod local_ports;
mod log_filter;
mod login;
mod merge;
mod named_files;
mod named_paths;
mod node_home;
mod outgoing_proxy;
mod outline;
mod package;
mod paths;
mod personal;
mod private;
mod private_folders;
mod program;
mod project_dir;
mod quorum;
mod raw;
mod recipe;
mod route;
mod route_choice;
mod route_upstreams;
mod routes;
mod rule_conflicts;
mod runtime_paths;
mod sandbox;
mod secrets;
mod separation;
mod served;
mod server_settings;
mod shared_settings;
mod size;
mod state;
mod state_name;
mod takeover;
mod template;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod time;
mod token;
mod tool_rules;
mod trial;
mod upstream;
mod url;
mod variables;
mod warnings;
mod weights;

pub use account::{ACCOUNT_KEY, AccountHolder, AccountScope, AccountTexts, OAuthSettings};
pub use addresses::{
    Arrival, LocalOnly, OwnAddress, PeerAddresses, closed_seed_remedy, foreign_peer_remedy, is_own_ip,
    on_all_interfaces,
};
pub use affinity::{AffinityKey, Protocol, is_mirrored};
pub use allow_list::AllowedPaths;
pub use audit::AuditTarget;
pub use auth::{KeyFileChecks, is_loopback_url, is_protected_url};
pub use auth_settings::{Auth, Jwks, Jwt, RegisteredClient, RequiredClaims, ToolRule};
pub use backup::{BackupSettings, BackupTarget};
pub use build::{load, load_file};
pub use caller_values::{CallerAttributes, CallerValues, decode_caller_values, encode_caller_values};
pub use client_headers::{API_KEY_PREFIX, has_api_key, is_common_header};
pub use collector::{Collector, otel_variable};
pub use command::SAVED_PLACEHOLDER;
pub use confinement::Confinement;
pub use default_file::{DEFAULT_FILE, LocalAdmin, LocalListener, find_file};
pub use dns::Dns;
pub use earlier_defaults::{ChoiceNeeded, preserve_earlier_traces};
pub use excluded_files::{ExcludedFiles, OWN_DOWNLOADS};
pub use home::{
    HOME_VARIABLES, HOMES, Home, HomeMode, HomePlan, SAVED_HOME, has_own_files, has_unsaved_homes,
    in_node_home, own_files, with_home,
};
pub use import::{ImportError, Imported, NodeSettings, import};
pub use keys::{FixedSetting, json_schema};
pub use launch::{Launch, LaunchError, WorkingDir};
pub use limits::{Limits, SessionLimits, StateFolders};
pub use log_filter::KEPT_STATES_TARGET;
pub use merge::written_members;
pub use outline::FileOutline;
pub use package::registry::without_login;
pub use package::{
    AsWritten, Manager, OwnCopy, Package, Pin, Spec, WrittenPackage, rewrite_versions, written_packages,
};
pub use paths::resolve_path;
pub use personal::Personal;
pub use private::HiddenResources;
pub use private_folders::{PrivateFolder, describe_private_folders};
pub use project_dir::{Claim, ProjectDir};
pub use quorum::NeedsQuorum;
pub use raw::{ConfigErrors, Location};
pub use recipe::with_kept_recipes;
pub use route::{Endpoint, LOGIN_PATHS, Route};
pub use route_choice::{find_route, stays_in_route};
pub use sandbox::{
    describe_interception, describe_sandbox, describe_shared_paths, describe_variables, sandbox_gaps,
};
pub use secrets::{OpenFile, SecretsError, parse as parse_secrets, permission_warning};
pub use served::ServedRoutes;
pub use server_settings::{HeaderError, HeaderTemplate, HttpVersion, ServerSettings, is_reserved_header};
pub use shared_settings::SharedSettings;
pub use state::{EVICTABLE_AFTER, StateDirError, StatePolicy, StateScope, check_dir, temporary_dir};
pub use template::{STATE_PLACEHOLDER, as_plain_text};
pub use time::{BadDuration, parse_duration};
pub use token::{AdminToken, AdminTokenError, parse_admin_token};
pub use trial::{TrialOverrides, TrialStores};
pub use upstream::{ChildCommand, HttpServer, MergedMember, StateTools, ToolCall, Upstream};
pub use url::{ServerAddress, UpstreamUrl, UrlError, redacted};
pub use variables::{Variables, is_confidential, is_setting};
pub use weights::WEIGHT_DEFAULT;

use earlier_defaults::EarlierDefaults;
use edition::EDITION;
use ipnet::IpNet;
use proto::id::{ClusterName, ClusterSecret, NodeName, RouteId, Zone};
use ringway_http::tls::server::TlsFiles;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

/// A node's complete, validated configuration.
#[derive(Debug)]
pub struct Config {
    /// Nodes with a different cluster name can't join, whatever their secret.
    pub cluster: ClusterName,
    pub name: NodeName,
    pub zone: Option<Zone>,
    pub listen: SocketAddr,
    /// Addresses at which clients reach the node, if not derived from `listen`. Port 0 stands for the port of `listen`.
    pub client_addresses: Vec<SocketAddr>,
    /// The name server's settings, if enabled.
    pub dns: Option<Dns>,
    pub for_peers: PeerAddresses,
    /// Set if the node can form a cluster only with nodes on its own machine.
    pub local_only: Option<LocalOnly>,
    pub admin: SocketAddr,
    /// Seeds as `HOST:PORT`. Each is resolved repeatedly until its node has joined.
    pub seeds: Vec<String>,
    /// The first secret seals ids and identifies the node; all are accepted. Empty if no other node can connect.
    pub secrets: Vec<ClusterSecret>,
    /// The file with the secrets, reloaded when it changes.
    pub secret_file: Option<PathBuf>,
    pub routes: Vec<Arc<Route>>,
    /// `Host` names that a node on loopback accepts from clients.
    pub allowed_hosts: Vec<String>,
    /// Origins (`https://app.example`) that browsers may call from, besides loopback ones.
    pub allowed_origins: Vec<String>,
    /// The token that the admin endpoint requires. Without one, the node [creates](generated_token) one.
    pub admin_token: Option<AdminToken>,
    /// Certificate and key of the client port, if it uses TLS.
    pub tls: Option<TlsFiles>,
    /// Whether the client port has TLS, and also serves clients without it.
    pub tls_allows_plain: bool,
    pub limits: Limits,
    /// Limit on the total size of buffered messages.
    pub buffered_len_max: usize,
    pub new_sessions: SessionLimits,
    /// The deadline of a drain that a signal starts.
    pub drain_timeout: Duration,
    pub state_folders: StateFolders,
    /// How `state_dir` was chosen.
    pub project: ProjectDir,
    /// Where `ringway install` puts packages, if not in `state_dir`. Nodes only read this directory.
    pub install_dir: Option<PathBuf>,
    pub backup: Option<BackupSettings>,
    pub private: HiddenResources,
    /// Proxies whose headers about the caller are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether the trusted proxies may name their clients in the PROXY protocol.
    pub accepts_proxy_protocol: bool,
    /// Whether a balancer ends all clients' TLS without telling the node.
    pub clients_use_https: bool,
    /// Whether nodes connect through a proxy, which may refuse connections while the node behind it is alive.
    pub peers_behind_proxy: bool,
    /// Whether this process asks an earlier one at its address on the proxy to leave.
    pub replace_in_turns: bool,
    /// The setting as written; see [`Config::takeover_delay`].
    takeover_after: Option<Duration>,
    /// Whether nodes can't reach each other at all.
    pub isolated: bool,
    /// The maximum number of runtime threads. Without it, there is one per core.
    pub threads: Option<usize>,
    /// Log filter, in `tracing`'s syntax.
    pub log: String,
    pub log_format: LogFormat,
    /// Where the audit trail is written, if anywhere.
    pub audit: Option<AuditTarget>,
    /// The proxies for upstreams, issuers and collectors.
    pub outgoing_proxy: Option<ringway_http::proxy::Proxies>,
    /// Where spans are sent, if anywhere.
    pub otlp: Option<Collector>,
    /// Fraction of untraced requests that start a trace.
    pub otlp_sample: f64,
    /// False without a file, and for a file of only white space and comments.
    pub file_has_settings: bool,
    pub outline: FileOutline,
    /// Likely mistakes that don't make the configuration invalid. `ringway check` prints them, and a node logs them.
    pub warnings: Vec<String>,
    /// Empty if the operator has named the edition. See [`Config::check_earlier_defaults`].
    earlier_defaults: HashMap<RouteId, EarlierDefaults>,
}

impl Config {
    /// Returns warnings about loose permissions on the admin token file, the TLS key and the backup's secrets.
    pub fn permission_warnings(&self) -> Vec<String> {
        self.credential_files().filter_map(|file| permission_warning(file)).collect()
    }

    /// Registers the files and variables that child processes must not see. `file` is the config file.
    fn register_hidden_resources(&self, file: Option<&Path>) {
        let mut files: Vec<_> = self.credential_files().chain(&self.secret_file).cloned().collect();
        files.extend(file.map(PathBuf::from));
        if let Some(AuditTarget::File { path, .. }) = &self.audit {
            files.push(path.clone());
        }
        let sources = self.backup.iter().flat_map(BackupSettings::hidden_sources).collect();
        confidential::register(&self.private, &self.routes, files, sources, &self.state_folders.parent);
        self.private.add_folder_parents(private_folders::parents(&self.routes));
        let commands = self.routes.iter().filter_map(|route| route.command());
        self.private.set_writable(commands.flat_map(|command| command.writable_paths()).collect());
        if self.listen.port() != 0 {
            self.private.set_unguarded_ports(self.unguarded_ports(self.listen));
        }
    }

    fn credential_files(&self) -> impl Iterator<Item = &PathBuf> {
        let token = match &self.admin_token {
            Some(AdminToken::InFile(file)) => Some(file),
            Some(AdminToken::Inline(_)) | None => None,
        };
        let key = self.tls.as_ref().map(|tls| &tls.key);
        token.into_iter().chain(key).chain(self.backup.iter().flat_map(BackupSettings::secret_files))
    }

    /// Returns where the node keeps the admin token that it creates if the operator has set none.
    pub fn generated_token_file(&self) -> PathBuf {
        self.private.state_dir().join(format!("admin-{}-{}.token", self.cluster, self.name))
    }

    /// Checks that `state_dir` is usable and lasts, if a route needs it. Returns a warning about an unusual name.
    pub fn check_state_dir(&self) -> Result<Option<String>, StateDirError> {
        if !self.routes.iter().any(|route| route.needs_state_dir()) {
            return Ok(None);
        }
        let dir = &self.state_folders.parent;
        check_dir(dir)?;
        if *dir == temporary_dir() {
            return Err(StateDirError::Temporary { dir: dir.clone() });
        }
        Ok(dir.iter().any(|part| part == "~").then(|| {
            format!("state is kept in {}, where ~ is a folder of that name and not the home", dir.display())
        }))
    }
}

/// Settings from the command line and the environment.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    pub edition: Option<String>,
    pub cluster: Option<String>,
    pub name: Option<String>,
    pub zone: Option<String>,
    pub listen: Option<String>,
    pub peer: Option<String>,
    pub advertise: Option<String>,
    pub admin: Option<String>,
    pub seeds: Vec<String>,
    pub secret_file: Option<PathBuf>,
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    pub upstreams: Vec<String>,
    pub command: Vec<String>,
    /// The variables that `command` gets.
    pub passed_env: Vec<String>,
    pub log: Option<String>,
    pub log_format: Option<LogFormat>,
    pub otlp: Option<String>,
    pub trial: Option<TrialOverrides>,
    /// Makes a reference without a value a warning, because the build of an image has no secrets.
    pub only_installs: bool,
    /// Accepts secrets in arguments, so that the import can write a file in which the operator then decides.
    pub is_draft: bool,
    /// Environment variables override the file, and flags override both.
    pub variables: Variables,
    /// Shared by all configurations that are loaded with these flags.
    pub private: HiddenResources,
}
