//! The nodes' configuration, with all features on.

use std::fmt::{self, Display};
use std::path::PathBuf;

use proto::id::ClusterSecret;

use crate::fixture::journal;
use crate::real::{Route, binaries, places};

pub(super) const MERGED_PATH: &str = "/merged";
/// Each node has its own loopback.
pub(super) const SIDECAR_ADDRESS: &str = "127.0.0.1:3001";

/// Whom a server serves. Each scope has a route of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// One session, without saved state.
    Unsaved,
    /// One session, in the saved home of all its caller's sessions.
    Home,
    Session,
    Caller,
    Shared,
    /// One session, at the HTTP server on its node's loopback.
    Sidecar,
    /// One session, at the HTTP server that all nodes reach.
    Remote,
}

impl Scope {
    /// The members of the merged route.
    pub(super) const STDIO: [Scope; 5] =
        [Scope::Unsaved, Scope::Home, Scope::Session, Scope::Caller, Scope::Shared];

    pub(super) fn is_saved(self) -> bool {
        matches!(self, Scope::Home | Scope::Session | Scope::Caller | Scope::Shared)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Three nodes with a route of each scope.
    Everything,
    /// The same, but nobody calls the route of [`Scope::Home`].
    WithoutHomes,
    /// Only the route of [`Scope::Remote`].
    Proxies { nodes: usize },
}

impl Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

#[derive(Debug)]
pub(super) struct Config {
    pub(super) journal: PathBuf,
    pub(super) layout: Layout,
    remote_url: String,
    fixture: PathBuf,
    api_keys: PathBuf,
    backup: PathBuf,
}

impl Config {
    pub(super) async fn create(
        layout: Layout,
        api_keys: &str,
        journal: PathBuf,
        remote_url: String,
    ) -> anyhow::Result<Config> {
        Ok(Config {
            journal,
            layout,
            remote_url,
            fixture: binaries::fixture_mcp().await?,
            api_keys: places::scratch_file("api-keys", api_keys)?,
            backup: places::scratch("backup")?,
        })
    }

    /// Returns the file's text. Each `version` has other limits, and another environment for the shared server.
    pub(super) fn text(&self, version: usize) -> String {
        let Config { api_keys, backup, .. } = self;
        let common = format!("auth.api_keys = {api_keys:?}\ndrain_timeout = '60s'\n");
        let remote = Route::upstream(&self.remote_url).at("/remote");
        if let Layout::Proxies { .. } = self.layout {
            return format!("{common}{remote}");
        }

        let sidecar = Route::upstream(&format!("http://{SIDECAR_ADDRESS}/mcp")).at("/sidecar");
        let routes = String::from_iter(Scope::STDIO.map(|scope| self.route(scope, version).to_string()));
        let members = Scope::STDIO.map(|scope| (format!("/{scope}"), format!("{scope}_")));
        let members = members.each_ref().map(|(path, prefix)| (path.as_str(), prefix.as_str()));
        let merged = Route::merge(&members).at(MERGED_PATH);
        let key = ClusterSecret::from_entropy([1; 32]).to_text();
        format!(
            "{common}max_memory = '8GiB'\n{routes}{merged}{sidecar}{remote}\
             [backup]\nurl = {backup:?}\nkey = {key:?}\ninterval = '2s'\n"
        )
    }

    /// The workload stays below all limits, so a refusal is a violation.
    fn route(&self, scope: Scope, version: usize) -> Route {
        let [fixture, journal] = [&self.fixture, &self.journal].map(|path| path.display().to_string());
        let settings = if scope == Scope::Shared { version } else { 0 };
        let home_file = if scope == Scope::Home { "{home}/writes" } else { "" };
        let route = Route::command(&[fixture, "--journal".to_owned(), journal.clone()])
            .toml("writable", &format!("[{journal:?}]"))
            .at(&format!("/{scope}"))
            .pass_env(journal::NODE)
            .env(&[(journal::SETTINGS, &settings.to_string()), (journal::FILE, home_file)])
            .number("max_sessions", 50 + version)
            .text("max_memory", "512MiB")
            .text("max_disk", "64MiB")
            .text("call_timeout", "5m")
            .toml("tools", "[{ name = '*', calls_per_minute = 6000 }]");
        // A move for balance would look like a stop without a cause.
        match scope {
            Scope::Unsaved => route.toml("state", "false"),
            Scope::Home => route,
            Scope::Session | Scope::Caller | Scope::Shared | Scope::Sidecar | Scope::Remote => {
                route.text("state", &scope.to_string()).toml("rebalance", "false")
            }
        }
    }
}
