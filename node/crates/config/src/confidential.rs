//! Collects the variables and files of a configuration that child processes must not see.

use super::template::ValueSource;
use super::{Auth, HiddenResources, Jwks, Route, Upstream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Variables that programs need, which stay inherited even if a route refers to them.
const ORDINARY: [&str; 13] = [
    "HOME",
    "HOSTNAME",
    "LANG",
    "LOGNAME",
    "PATH",
    "PWD",
    "SHELL",
    "TERM",
    "TMPDIR",
    "TZ",
    "USER",
    "LD_LIBRARY_PATH",
    "PYTHONPATH",
];
const ORDINARY_PREFIXES: [&str; 3] = ["LC_", "XDG_", "SSL_CERT_"];

/// Adds the confidential variables and files of `routes` to `private`, together with the node's own `files`
/// and `sources`.
pub(super) fn register(
    private: &HiddenResources,
    routes: &[Arc<Route>],
    mut files: Vec<PathBuf>,
    sources: Vec<ValueSource>,
    state_dir: &Path,
) {
    let mut variables = Vec::new();
    files.extend(routes.iter().filter_map(|route| route.auth.as_deref()).flat_map(auth_files));
    files.extend(routes.iter().filter_map(|route| route.account()?.oauth.as_ref()?.secret_file.clone()));
    for source in routes.iter().flat_map(|route| &route.upstreams).flat_map(value_sources).chain(sources) {
        match source {
            ValueSource::Env(name) if !is_ordinary_variable(&name) => variables.push(name),
            ValueSource::File(path) => files.push(path),
            ValueSource::Env(_)
            | ValueSource::Header(_)
            | ValueSource::CallerName
            | ValueSource::Account
            | ValueSource::Claim(_) => {}
        }
    }
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.into());
    let files =
        files.iter().map(|path| absolute(path)).filter(|path| !is_process_specific_path(path)).collect();
    private.add(variables, files, absolute(state_dir));
}

fn value_sources(upstream: &Upstream) -> Vec<ValueSource> {
    match upstream {
        Upstream::Stdio(command) => command.sources(),
        Upstream::Merged => Vec::new(),
        Upstream::Http(server) | Upstream::HttpSse(server) => {
            let headers = server.settings.headers.iter().flat_map(|(_, text)| text.0.sources());
            let key = server.settings.identity.as_ref().map(|files| ValueSource::File(files.key.clone()));
            let from_command = server.settings.headers_command.iter().flat_map(|command| command.sources());
            headers.chain(&*server.url.sources).cloned().chain(key).chain(from_command).collect()
        }
    }
}

fn auth_files(auth: &Auth) -> Vec<PathBuf> {
    let (mut files, jwt) = match auth {
        Auth::Header(_) => (Vec::new(), None),
        Auth::Jwt(jwt) => (Vec::new(), Some(jwt)),
        Auth::ApiKeys(file, jwt) => (vec![file.clone()], jwt.as_ref()),
    };
    files.extend(jwt.and_then(|jwt| jwt.client.as_ref()?.secret_file.clone()));
    // The keys are public, but a child that could add one could sign in as any caller.
    if let Some(Jwks::File(path)) = jwt.map(|jwt| &jwt.jwks) {
        files.push(path.clone());
    }
    files
}

pub(super) fn is_ordinary_variable(name: &str) -> bool {
    ORDINARY.contains(&name) || ORDINARY_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns whether the path is like `/dev/stdout` or `/dev/fd/63`, which mean something else in a child process.
fn is_process_specific_path(path: &Path) -> bool {
    path.starts_with("/proc") || (path.starts_with("/dev") && !path.starts_with("/dev/shm"))
}
