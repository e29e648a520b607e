//! What a node is told: flags, environment variables and a TOML file, in two steps. [`written`] reads what stands there
//! and collects every mistake with its place; this file holds what is meant by it.

mod addresses;
mod affinity;
mod audit;
mod auth;
mod cluster_name;
mod collector;
mod command;
mod confidential;
mod dns;
mod fixed;
mod isolated;
mod keys;
mod launch;
mod limits;
mod meaning;
mod private;
mod route;
mod routes;
mod rule_conflicts;
mod secrets;
mod served;
mod server_settings;
mod state;
mod template;
mod time;
mod token;
mod tool_rules;
mod upstream;
mod url;
mod variables;
mod written;

#[cfg(test)]
pub(crate) use self::route::BODY_LEN_MAX_DEFAULT;
pub(crate) use addresses::OwnAddress;
pub(crate) use affinity::{Key, Protocol, is_mirrored};
pub(crate) use audit::AuditTo;
pub(crate) use auth::{Auth, Jwks, Jwt, RegisteredClient};
pub(crate) use cluster_name::ClusterName;
pub(crate) use collector::Collector;
pub(crate) use command::SAVED_PLACE;
pub(crate) use dns::Dns;
pub(crate) use fixed::Fixed;
pub(crate) use launch::Launch;
pub(crate) use limits::{Limits, NewSessions, StateFolders};
pub(crate) use meaning::{load, load_file};
pub(crate) use private::Private;
pub(crate) use route::{Endpoint, Route, route_at};
pub(crate) use secrets::{exposure, parse as parse_secrets};
pub(crate) use served::ServedRoutes;
pub(crate) use server_settings::{HeaderText, HttpVersion, ServerSettings};
#[cfg(test)]
pub(crate) use state::StateScope;
pub(crate) use state::{MAKES_ROOM_AFTER, StatePolicy, check_dir, temporary_dir};
pub(crate) use template::FOLDER_PLACE;
pub(crate) use token::{AdminToken, admin_token};
pub(crate) use tool_rules::ToolRule;
pub(crate) use upstream::{ChildCommand, HttpServer, SavedBy, ToolCall, Upstream};
pub(crate) use url::{Server, UpstreamUrl, shown};
pub(crate) use variables::{Variables, is_confidential, is_setting};
pub(crate) use written::{Mistakes, Place};

use crate::tls::server::TlsFiles;
use ipnet::IpNet;
use proto::id::{ClusterSecret, NodeName};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The form of the log's lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// A node's configuration, as meant: complete and consistent.
#[derive(Debug)]
pub(crate) struct Config {
    /// Nodes with another one are strangers, whatever secret they have.
    pub(crate) cluster: ClusterName,
    pub(crate) name: NodeName,
    pub(crate) listen: SocketAddr,
    /// Where clients reach the node, if that does not follow from `listen`. Port 0 stands for the port of `listen`.
    pub(crate) client_addresses: Vec<SocketAddr>,
    /// The name server, if it is on.
    pub(crate) dns: Option<Dns>,
    pub(crate) peer: OwnAddress,
    /// What peers dial, where that is not `peer`.
    pub(crate) advertise: Option<OwnAddress>,
    pub(crate) admin: SocketAddr,
    /// `HOST:PORT`, resolved again and again while the seed is not a member.
    pub(crate) seeds: Vec<String>,
    /// The first seals and identifies; all open and are accepted. None where no other node can come.
    pub(crate) secrets: Vec<ClusterSecret>,
    /// Where they stand; read again when it changes.
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) routes: Vec<Arc<Route>>,
    /// Names by which clients call a node that listens on loopback.
    pub(crate) allowed_hosts: Vec<String>,
    /// Origins (`https://app.example`) that browsers may call from, besides loopback ones.
    pub(crate) allowed_origins: Vec<String>,
    /// What operators have to show, if anything.
    pub(crate) admin_token: Option<AdminToken>,
    /// Clients speak TLS where there is a certificate.
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) limits: Limits,
    /// The limit for all buffered messages together.
    pub(crate) buffered_len_max: usize,
    pub(crate) new_sessions: NewSessions,
    pub(crate) state_folders: StateFolders,
    pub(crate) private: Private,
    /// Proxies whose headers about the caller are trusted.
    pub(crate) trusted_proxies: Vec<IpNet>,
    /// Nodes reach each other through something that refuses connections also while the node behind it lives.
    pub(crate) peers_behind_proxy: bool,
    /// Nodes can't reach each other at all.
    pub(crate) isolated: bool,
    /// In the syntax of `tracing`'s filters.
    pub(crate) log: String,
    pub(crate) log_format: LogFormat,
    /// Where the audit trail is written, if anywhere.
    pub(crate) audit: Option<AuditTo>,
    /// Where spans are sent, if anywhere.
    pub(crate) otlp: Option<Collector>,
    /// The share of requests without a trace for which one is begun.
    pub(crate) otlp_sample: f64,
    /// False without a file, and for a file of only white space and comments.
    pub(crate) file_has_settings: bool,
}

impl Config {
    /// Warnings about tool rules that have no effect.
    pub(crate) fn rule_warnings(&self) -> impl Iterator<Item = String> {
        self.routes.iter().flat_map(|route| {
            let conflicts = rule_conflicts::conflicts(route.tools.as_deref().unwrap_or_default());
            conflicts.into_iter().map(|conflict| format!("tools of {}: {conflict}", route.path))
        })
    }

    /// The same warnings as of the cluster's secret, about the operators' token and the key for TLS.
    pub(crate) fn exposures(&self) -> Vec<String> {
        self.credential_files().filter_map(|file| exposure(file)).collect()
    }

    /// Records what children must not see. `file` is the configuration's own.
    fn register_private(&self, file: Option<&Path>) {
        let mut files: Vec<_> = self.credential_files().chain(&self.secret_file).cloned().collect();
        files.extend(file.map(PathBuf::from));
        if let Some(AuditTo::File { path, .. }) = &self.audit {
            files.push(path.clone());
        }
        confidential::register(&self.private, &self.routes, files, &self.state_folders.parent);
    }

    fn credential_files(&self) -> impl Iterator<Item = &PathBuf> {
        let token = match &self.admin_token {
            Some(AdminToken::InFile(file)) => Some(file),
            Some(AdminToken::Given(_)) | None => None,
        };
        let key = self.tls.as_ref().map(|tls| &tls.key);
        token.into_iter().chain(key)
    }
}

/// What the command line and the environment say.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flags {
    pub(crate) cluster: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) listen: Option<String>,
    pub(crate) peer: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) admin: Option<String>,
    pub(crate) seeds: Vec<String>,
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) tls_cert: Option<PathBuf>,
    pub(crate) tls_key: Option<PathBuf>,
    pub(crate) upstreams: Vec<String>,
    pub(crate) command: Vec<String>,
    pub(crate) log: Option<String>,
    pub(crate) log_format: Option<LogFormat>,
    pub(crate) otlp: Option<String>,
    /// They win over the file, and flags over them.
    pub(crate) variables: Variables,
    /// Shared by all configurations that are loaded with these flags.
    pub(crate) private: Private,
}

impl Config {
    /// Checks that `state_dir` is usable if a route needs it. Returns a warning if state will not last.
    pub(crate) fn check_state_dir(&self) -> Result<Option<String>, String> {
        let dir = &self.state_folders.parent;
        let has_folders = self
            .routes
            .iter()
            .filter_map(|route| route.command())
            .any(|command| command.state.scope.is_some());
        match check_dir(dir) {
            _ if !self.routes.iter().any(|route| route.keeps_state()) => Ok(None),
            Err(problem) if has_folders => Err(problem),
            Err(problem) => Ok(Some(format!("{problem}; saved state is kept in memory only"))),
            Ok(()) => Ok((*dir == temporary_dir()).then(|| {
                format!("state is kept in {}, which may not survive a reboot: set state_dir", dir.display())
            })),
        }
    }
}
