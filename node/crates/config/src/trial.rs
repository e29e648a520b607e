//! Runs a deployment's configuration in the temporary local cluster of `demo`, `chaos`, `tools` or `call`.

use super::paths::resolve_path;
use super::raw::ConfigTable;
use super::{Auth, ProjectDir, Route, StateFolders};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The settings that tie a node to its host, its cluster or its operators.
const IGNORED_KEYS: [&str; 22] = [
    "admin_token_file",
    "advertise",
    "allowed_hosts",
    "audit",
    "backup",
    "client_address",
    "clients_use_https",
    "dns_listen",
    "dns_name",
    "dns_servers",
    "dns_ttl",
    "isolated",
    "log_format",
    "otlp",
    "peers_behind_proxy",
    "proxy_protocol",
    "secret_file",
    "seeds",
    "state_dir",
    "tls",
    "trusted_proxies",
    "zone",
];

/// Marks a node of a temporary cluster. Flags set the node's name and addresses.
#[derive(Clone, Debug, Default)]
pub struct TrialOverrides {
    /// Replaces the API keys of every route that accepts keys or tokens.
    pub api_keys: Option<PathBuf>,
}

/// The lasting state directories in which a temporary cluster finds installed packages.
#[derive(Clone, Debug)]
pub struct TrialStores {
    /// The file's `state_dir`, which is only read. `None` if another user could have put code there.
    pub configured: Option<PathBuf>,
    /// The user's default `state_dir`, which gets new installations.
    pub own: PathBuf,
}

impl TrialStores {
    pub(super) fn read(table: &mut ConfigTable<'_>, config_file: Option<&Path>) -> Self {
        let written = table.discard("state_dir");
        let is_own =
            |dir: &PathBuf| dir.metadata().is_ok_and(|it| it.uid() == nix::unistd::geteuid().as_raw());
        let configured = written.map(|dir| resolve_path(config_file.and_then(Path::parent), &dir));
        let own = StateFolders::default().parent;
        let configured =
            configured.or_else(|| Some(ProjectDir::choose(config_file, None).path).filter(|dir| *dir != own));
        Self { configured: configured.and_then(|dir| dir.canonicalize().ok()).filter(is_own), own }
    }
}

impl TrialOverrides {
    pub(super) fn discard_host_settings(table: &mut ConfigTable<'_>) {
        for key in IGNORED_KEYS {
            table.discard(key);
        }
    }

    pub(super) fn replace_api_keys(&self, routes: &mut [Route]) {
        let Some(file) = &self.api_keys else { return };
        for route in routes {
            if route.has_credentials() {
                route.required_claims.clear(); // keys have no claims
                route.auth = Some(Arc::new(Auth::ApiKeys(file.clone(), None)));
            }
        }
    }
}
