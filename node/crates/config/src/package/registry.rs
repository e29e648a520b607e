//! Recognizes the operator's settings and credentials for package registries.

use super::Manager;
use crate::in_node_home;
use std::collections::BTreeMap;
use std::path::PathBuf;

const CREDENTIAL_FILES: [&str; 9] = [
    ".npmrc",
    ".netrc",
    ".pypirc",
    ".git-credentials",
    ".config/git/credentials",
    ".pip/pip.conf",
    ".config/pip/pip.conf",
    ".config/uv/uv.toml",
    ".local/share/uv/credentials",
];
const PROJECT_FILES: [&str; 2] = [".npmrc", "uv.toml"];
const FILE_VARIABLES: [&str; 5] =
    ["NPM_CONFIG_USERCONFIG", "npm_config_userconfig", "UV_CONFIG_FILE", "PIP_CONFIG_FILE", "NETRC"];
/// The options and variables that name files of requirements.
pub(super) const NAMING_FILES: [&str; 6] = [
    "--constraints",
    "--overrides",
    "--with-requirements",
    "UV_CONSTRAINT",
    "UV_OVERRIDE",
    "UV_BUILD_CONSTRAINT",
];
/// Parts of the names of settings that only change how an installer downloads or prints.
const WITHOUT_EFFECT: [&str; 17] = [
    "AUDIT",
    "CACHE",
    "CAFILE",
    "CERT",
    "COLOR",
    "CONCURRENT",
    "FETCH",
    "FUND",
    "HTTP",
    "LOGLEVEL",
    "NOTIFIER",
    "OFFLINE",
    "PROGRESS",
    "PROXY",
    "SSL",
    "TLS",
    "YES",
];

/// Returns the installer's setting that a variable holds, in upper case.
fn setting(manager: Manager, variable: &str) -> Option<String> {
    let prefix = if manager == Manager::Npm { "NPM_CONFIG_" } else { "UV_" };
    Some(variable.to_ascii_uppercase().strip_prefix(prefix)?.replace('-', "_"))
}

/// Returns whether a route's variable may change what gets installed. A setting that is not known here may.
pub(super) fn affects_result(manager: Manager, name: &str) -> bool {
    let has_effect = |setting: String| !WITHOUT_EFFECT.iter().any(|part| setting.contains(part));
    chooses_source(name) || (setting(manager, name).is_some_and(has_effect) && !is_credential(name, "", ""))
}

/// Returns whether a node's variable restricts versions. Its other variables, such as a mirror, may differ from those
/// with which an image was built.
pub(super) fn restricts_versions(manager: Manager, name: &str) -> bool {
    matches!(
        setting(manager, name).as_deref(),
        Some(
            "CONSTRAINT"
                | "BUILD_CONSTRAINT"
                | "OVERRIDE"
                | "EXCLUDE_NEWER"
                | "PRERELEASE"
                | "RESOLUTION"
                | "BEFORE"
        )
    )
}

/// Returns whether a variable chooses a registry or an interpreter.
pub(super) fn chooses_source(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    match name.strip_prefix("UV_") {
        Some(rest) => matches!(
            rest,
            "INDEX" | "DEFAULT_INDEX" | "INDEX_URL" | "EXTRA_INDEX_URL" | "FIND_LINKS" | "PYTHON"
        ),
        None => {
            name.starts_with("NPM_CONFIG_") && (name.ends_with("REGISTRY") || name.ends_with("USERCONFIG"))
        }
    }
}

/// Returns the existing files in which installers find credentials.
pub(super) fn credential_files(
    projects: impl Iterator<Item = PathBuf>,
    route_variables: &BTreeMap<String, String>,
) -> Vec<PathBuf> {
    let of_node = FILE_VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from);
    let of_route = FILE_VARIABLES.iter().filter_map(|name| route_variables.get(*name)).map(PathBuf::from);
    let in_projects = projects.flat_map(|dir| PROJECT_FILES.map(|name| dir.join(name)));
    // Hiding a file closes its directory to new entries in some sandboxes, so a project's plain settings stay visible.
    let has_login = |text: String| is_login(&text) || without_login(&text) != text;
    let in_projects = in_projects.filter(|file| std::fs::read_to_string(file).is_ok_and(has_login));
    let chosen = of_node.chain(of_route).chain(in_projects).filter(|file| file.is_file());
    let usual = CREDENTIAL_FILES.iter().filter_map(|path| in_node_home(path.as_ref()));
    usual.chain(chosen).filter(|path| path.is_absolute() && path.exists()).collect()
}

fn is_login(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    ["_TOKEN", "_AUTH", "_PASSWORD", "_USERNAME"].iter().any(|word| text.contains(word))
}

/// Returns the node's variables that hold credentials, including those that the logins in `.npmrc` refer to.
pub(crate) fn credential_variables() -> impl Iterator<Item = String> {
    let npmrc = in_node_home(".npmrc".as_ref())
        .and_then(|file| std::fs::read_to_string(file).ok())
        .unwrap_or_default();
    std::env::vars_os().filter_map(move |(name, value)| {
        name.into_string().ok().filter(|name| is_credential(name, &value.to_string_lossy(), &npmrc))
    })
}

pub(super) fn is_credential(name: &str, value: &str, npmrc: &str) -> bool {
    let is_of_installer =
        ["NPM_", "npm_", "NODE_AUTH_", "UV_", "PIP_"].iter().any(|start| name.starts_with(start));
    is_of_installer && (is_login(name) || without_login(value) != value)
        || npmrc
            .lines()
            .any(|line| is_login(line) && line.replace("?}", "}").contains(&format!("${{{name}}}")))
}

/// Removes the user and password of each URL in `text`.
pub fn without_login(text: &str) -> String {
    let parts = text.split("://").enumerate().map(|(index, part)| {
        let authority = part.split(['/', ' ']).next().filter(|_| index > 0);
        authority.and_then(|authority| authority.rfind('@')).map_or(part, |at| &part[at + 1..])
    });
    Vec::from_iter(parts).join("://")
}
