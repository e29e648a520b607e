//! Lets servers with separate homes share the packages and browsers in the node's home.
//!
//! Variables name the directories instead of links, because installers record absolute paths, and a path through one
//! server's home would break with that home.

use ringway_config::{check_dir, in_node_home};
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

/// Returns the variables for a server with this `home`. A later entry overrides an earlier one of the same name.
pub(super) fn variables(home: &Path) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let resolve = |(name, path): (&'static str, &str)| Some((name, in_node_home(Path::new(path))?));
    let caches =
        CACHES.into_iter().filter_map(resolve).filter(|(_, dir)| dir.exists() || check_dir(dir).is_ok());
    let installations = INSTALLATIONS.into_iter().filter_map(resolve).filter(|(_, dir)| dir.exists());
    // Older versions of Playwright's server keep their profiles among the browsers, and have no other way to move them.
    let profiles = ("PWMCP_PROFILES_DIR_FOR_TEST", home.join(".cache/ms-playwright-mcp"));
    caches.chain(installations).chain([profiles])
}
