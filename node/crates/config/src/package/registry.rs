//! Recognizes the operator's settings and credentials for package registries.

use crate::in_node_home;
use std::path::PathBuf;

const CREDENTIAL_FILES: [&str; 7] = [
    ".npmrc",
    ".netrc",
    ".pypirc",
    ".git-credentials",
    ".config/pip/pip.conf",
    ".config/uv/uv.toml",
    ".local/share/uv/credentials",
];
const FILE_VARIABLES: [&str; 4] =
    ["NPM_CONFIG_USERCONFIG", "npm_config_userconfig", "UV_CONFIG_FILE", "NETRC"];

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
pub(crate) fn credential_files() -> impl Iterator<Item = PathBuf> {
    let chosen =
        FILE_VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from).filter(|file| file.is_file());
    let usual = CREDENTIAL_FILES.iter().filter_map(|path| in_node_home(path.as_ref()));
    usual.chain(chosen).filter(|path| path.is_absolute() && path.exists())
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
    let is_login = |text: &str| {
        let text = text.to_ascii_uppercase();
        ["_TOKEN", "_AUTH", "_PASSWORD", "_USERNAME"].iter().any(|word| text.contains(word))
    };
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
