//! The configuration and the temporary directory of a local cluster.

use crate::files::create_private;
use crate::runtime::CliError;
use anyhow::Context;
use clap::Args;
use proto::id::ClusterSecret;
use ringway_auth::KEY_FILE_CHECKS;
use ringway_auth::api_keys::new_key;
use ringway_config::{Config, Flags, Route, TrialOverrides, Variables, find_file, load_file};
use ringway_text::join_list;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;

#[derive(Clone, Debug, Default, Args)]
#[group(id = "server", multiple = false)]
pub(crate) struct ServerArgs {
    /// Start the routes of this configuration file. Its seeds, TLS, audit trail and state_dir are not used, and only the
    /// demo takes its listen and admin addresses
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// URL of your own MCP server; repeat it for replicas
    #[arg(long, value_name = "URL")]
    pub(crate) upstream: Vec<String>,
    /// Command that starts your own stdio MCP server
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

impl ServerArgs {
    pub(crate) fn is_empty(&self) -> bool {
        self.node_flags().is_empty()
    }

    /// Uses the default file if no argument names a server.
    pub(crate) fn default_to_file(&mut self) {
        if self.is_empty()
            && let Some(file) = find_file(&Variables::from_env())
        {
            eprintln!("ringway: using the routes of {}", file.display());
            self.config = Some(file);
        }
    }

    /// Loads the configuration that a node would have with these arguments and `flags`.
    pub(crate) fn load(&self, flags: Flags) -> Result<Config, CliError> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|error| CliError::usage(format!("{}: {error}", path.display())))
        };
        let bytes = self.config.as_ref().map(read).transpose()?;
        let flags = Flags { upstreams: self.upstream.clone(), command: self.command.clone(), ..flags };
        load_file(self.config.as_deref().zip(bytes.as_deref()), flags, KEY_FILE_CHECKS)
            .map_err(|errors| CliError::Usage(format!("ringway: invalid configuration\n{errors}")))
    }

    fn node_flags(&self) -> Vec<String> {
        match (&self.config, &self.command[..]) {
            (Some(file), _) => vec![format!("--config={}", file.display())],
            (None, []) => self.upstream.iter().map(|url| format!("--upstream={url}")).collect(),
            (None, _) => [vec!["--".to_owned()], self.command.clone()].concat(),
        }
    }
}

pub(crate) struct Setup {
    pub(crate) config: Config,
    /// Readable only by this user, and removed on drop.
    pub(super) dir: TempDir,
    /// The last arguments of every node.
    pub(super) flags: Vec<String>,
}

impl Setup {
    pub(crate) fn new(server: &ServerArgs) -> Result<Self, CliError> {
        if server.config.iter().any(|path| fs::metadata(path).is_ok_and(|file| !file.is_file())) {
            return Err(CliError::usage("--config must name a regular file, because every node reads it"));
        }
        let dir = tempfile::Builder::new()
            .prefix("ringway-demo-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir();
        let dir = dir.context("can't create a temporary directory; set TMPDIR to a writable directory")?;
        let secret_file = dir.path().join("cluster.key");
        let secret = ClusterSecret::from_entropy(ringway_os::random().context("can't make a secret")?);
        create_private(&secret_file, secret.to_text().as_bytes())
            .context("can't write the cluster's secret")?;

        let any_port = || Some("127.0.0.1:0".to_owned());
        let config = server.load(Flags {
            name: Some("a".to_owned()),
            listen: any_port(),
            peer: any_port(),
            admin: any_port(),
            secret_file: Some(secret_file.clone()),
            trial: Some(TrialOverrides::default()),
            ..Flags::default()
        })?;
        if config.routes.is_empty() && !server.is_empty() {
            return Err(CliError::usage(
                "the configuration has no route: add a [[route]], or run `ringway import`",
            ));
        }

        let mut flags = server.node_flags();
        // Without accounts, the public development secret lets users add nodes of their own.
        if config.routes.iter().any(|route| route.has_accounts()) {
            flags.insert(0, format!("--secret-file={}", secret_file.display()));
        }
        Ok(Self { config, dir, flags })
    }

    /// Makes the nodes accept a new API key for each caller, instead of the configured credentials. Returns the keys.
    pub(crate) fn issue_keys(&mut self, callers: &[String]) -> anyhow::Result<Vec<String>> {
        let (keys, lines): (Vec<_>, Vec<_>) =
            callers.iter().map(|name| new_key(name)).collect::<anyhow::Result<_>>()?;
        let file = self.dir.path().join("api-keys");
        fs::write(&file, lines.join("\n")).with_context(|| format!("can't write {}", file.display()))?;
        self.flags.insert(0, format!("--trial-keys={}", file.display()));
        Ok(keys)
    }

    /// Returns the MCP routes with these paths, or all MCP routes if `paths` is empty.
    pub(crate) fn select_routes(&self, paths: &[String]) -> Result<Vec<Arc<Route>>, CliError> {
        let all = || self.config.routes.iter().filter(|route| route.speaks_mcp());
        let selected = select_paths(all().map(|route| route.path.clone()).collect(), paths)?;
        Ok(selected.iter().filter_map(|path| all().find(|route| route.path == *path)).cloned().collect())
    }
}

/// Returns the `wanted` paths as the routes spell them, or `all` if none is named.
fn select_paths(all: Vec<String>, wanted: &[String]) -> Result<Vec<String>, CliError> {
    if all.is_empty() {
        return Err(CliError::usage("the configuration has no MCP route"));
    }
    if wanted.is_empty() {
        return Ok(all);
    }
    let known = join_list(&all);
    let find = |path: &String| {
        let found = all.iter().find(|route| route.trim_matches('/') == path.trim_matches('/'));
        found
            .cloned()
            .ok_or_else(|| CliError::usage(format!("{path} is not an MCP route; the routes are {known}")))
    };
    wanted.iter().map(find).collect()
}
