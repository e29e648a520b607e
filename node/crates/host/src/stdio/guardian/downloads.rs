//! Lets servers with separate homes share the packages and browsers in the node's home.
//!
//! Variables name the directories instead of links, because installers record absolute paths, and a path through one
//! server's home would break with that home. If the node's home is read-only, a server shares only whole programs.

use ringway_config::{HOME_VARIABLES, Launch, OWN_DOWNLOADS, WorkingDir, check_dir, in_node_home};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Directories that a package manager fills on demand, by variable and default path.
const CACHES: [(&str, &str); 14] = [
    ("BUN_INSTALL_CACHE_DIR", ".bun/install/cache"),
    ("COREPACK_HOME", ".cache/node/corepack"),
    ("GOCACHE", ".cache/go-build"),
    ("GOPATH", "go"),
    ("NPM_CONFIG_CACHE", ".npm"),
    ("NUGET_PACKAGES", ".nuget/packages"),
    ("PIPX_HOME", ".local/share/pipx"),
    ("PIP_CACHE_DIR", ".cache/pip"),
    ("PLAYWRIGHT_BROWSERS_PATH", ".cache/ms-playwright"),
    ("PNPM_HOME", ".local/share/pnpm"),
    ("PUPPETEER_CACHE_DIR", ".cache/puppeteer"),
    ("SE_CACHE_PATH", ".cache/selenium"),
    ("UV_CACHE_DIR", ".cache/uv"),
    ("UV_PYTHON_INSTALL_DIR", ".local/share/uv/python"),
];

/// Caches that exist only if the node's environment names them.
const OPTIONAL_CACHES: [&str; 3] = ["NODE_COMPILE_CACHE", "PYTHONPYCACHEPREFIX", "npm_config_cache"];

/// The [`CACHES`] whose programs run without any write there.
const PROGRAMS: [&str; 4] =
    ["COREPACK_HOME", "PLAYWRIGHT_BROWSERS_PATH", "PUPPETEER_CACHE_DIR", "UV_PYTHON_INSTALL_DIR"];

/// Directories that count only if the operator has installed something there. They override [`CACHES`].
const INSTALLATIONS: [(&str, &str); 9] = [
    ("ASDF_DATA_DIR", ".asdf"),
    ("MISE_DATA_DIR", ".local/share/mise"),
    ("PIPX_HOME", ".local/pipx"),
    ("PLAYWRIGHT_BROWSERS_PATH", "Library/Caches/ms-playwright"),
    ("PYENV_ROOT", ".pyenv"),
    ("PYTHONUSERBASE", ".local"),
    ("RUSTUP_HOME", ".rustup"),
    ("UV_TOOL_DIR", ".local/share/uv/tools"),
    ("VOLTA_HOME", ".volta"),
];

/// Files and keys with which an operator can choose a cache, and the variables that would override that choice.
const SETTINGS: [(&str, &str, &str); 3] = [
    (".npmrc", "cache", "NPM_CONFIG_CACHE"),
    (".config/pip/pip.conf", "cache-dir", "PIP_CACHE_DIR"),
    (".config/uv/uv.toml", "cache-dir", "UV_CACHE_DIR"),
];

/// Returns the variables for a server with this `home`. A later entry overrides an earlier one of the same name.
pub(super) fn variables(launch: &Launch, home: &Path) -> Vec<(&'static str, PathBuf)> {
    let resolve = |(name, path): (&'static str, &str)| {
        let is_moved_by_route =
            HOME_VARIABLES.iter().any(|(xdg, dir)| path.starts_with(dir) && launch.env.contains_key(*xdg));
        Some((name, in_node_home(Path::new(path)).filter(|_| !is_moved_by_route)?))
    };
    // A sandbox may forbid new entries in the node's home. The server's own home takes such a cache.
    let is_reachable = |(_, path): &(&str, &str)| {
        let top = Path::new(path).iter().next().and_then(|top| in_node_home(top.as_ref()));
        launch.sandbox.is_none() || top.is_some_and(|top| top.exists())
    };
    let caches = CACHES.into_iter().filter(is_reachable).filter_map(resolve);
    let caches = caches.filter(|(_, dir)| dir.exists() || check_dir(dir).is_ok());
    let installations = INSTALLATIONS.into_iter().filter_map(resolve).filter(|(_, dir)| dir.exists());

    let chosen = chosen_by_operator(launch, home);
    let all = caches.chain(installations).chain(playwright_variables(launch, home));
    all.filter(|(name, _)| !chosen.contains(*name)).chain(own_caches(launch, home)).collect()
}

/// Replaces the caches that the sandbox makes read-only.
fn own_caches(launch: &Launch, home: &Path) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let optional = OPTIONAL_CACHES.into_iter().filter(|name| std::env::var_os(name).is_some());
    CACHES.into_iter().chain(optional.map(|name| (name, ""))).filter_map(|(name, path)| {
        let shared = std::env::var_os(name).map(PathBuf::from).or_else(|| in_node_home(path.as_ref()))?;
        let has_programs = PROGRAMS.contains(&name) && shared.exists();
        (launch.sandbox.as_ref()?.is_read_only(&shared) && !has_programs)
            .then(|| (name, home.join(OWN_DOWNLOADS).join(name.to_ascii_lowercase())))
    })
}

/// Moves what Playwright's server would write to shared directories into `home`.
fn playwright_variables(launch: &Launch, home: &Path) -> Vec<(&'static str, PathBuf)> {
    let own_dir = home.join(".cache/ms-playwright-mcp");
    // Older versions keep their profiles among the browsers, and have no other setting for that.
    let mut variables = vec![("PWMCP_PROFILES_DIR_FOR_TEST", own_dir.clone())];
    // Copies of visited pages go to the working directory, unless a configuration file names another one.
    if launch.cwd == WorkingDir::Inherited
        && !launch.arguments.iter().any(|argument| argument.starts_with("--config"))
    {
        variables.push(("PLAYWRIGHT_MCP_OUTPUT_DIR", own_dir.join("output")));
    }
    variables
}

/// Returns the variables that Ringway must not set, in upper case because npm accepts either case.
fn chosen_by_operator(launch: &Launch, home: &Path) -> BTreeSet<String> {
    let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names = inherited.filter(|name| !launch.withheld.contains(name)).chain(launch.env.keys().cloned());
    let mut chosen: BTreeSet<_> = names.map(|name| name.to_ascii_uppercase()).collect();
    for (file, key, variable) in SETTINGS {
        let offered = in_node_home(Path::new(file)).filter(|_| home.join(file).exists());
        let text = offered.and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
        if text.lines().filter_map(|line| line.split_once('=')).any(|(name, _)| name.trim() == key) {
            chosen.insert(variable.to_owned());
        }
    }
    chosen
}
