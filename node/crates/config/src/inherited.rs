//! Decides which of the node's variables a server gets without a setting.

use super::ChildCommand;
use super::confidential::is_ordinary_variable;
use super::runtime_paths::is_runtime_variable;
use std::collections::BTreeSet;

/// Variables that describe the machine, its network and its toolchains. Compared in upper case.
const NAMES: [&str; 39] = [
    "ALL_PROXY",
    "BUN_INSTALL",
    "BUN_INSTALL_CACHE_DIR",
    "CARGO_HOME",
    "CI",
    "COLORTERM",
    "COREPACK_NPM_REGISTRY",
    "DENO_CERT",
    "DOCKER_CONTEXT",
    "DOCKER_HOST",
    "FTP_PROXY",
    "GOCACHE",
    "GOPATH",
    "GOPROXY",
    "HF_ENDPOINT",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "JAVA_TOOL_OPTIONS",
    "LANGUAGE",
    "LOCALE_ARCHIVE",
    "LOCPATH",
    "NODE_COMPILE_CACHE",
    "NODE_ENV",
    "NODE_OPTIONS",
    "NODE_USE_ENV_PROXY",
    "NODE_USE_SYSTEM_CA",
    "NO_COLOR",
    "NO_PROXY",
    "NUGET_PACKAGES",
    "NVM_DIR",
    "OPENSSL_CONF",
    "PIPX_HOME",
    "PNPM_HOME",
    "PUPPETEER_EXECUTABLE_PATH",
    "SE_CACHE_PATH",
    "TEMP",
    "TMP",
    "TZDIR",
    "__CF_USER_TEXT_ENCODING",
];
/// The settings of launchers and interpreters. An installed server loses the registries' credentials among them.
const PREFIXES: [&str; 5] = ["NIX_", "NPM_CONFIG_", "PIP_", "PYTHON", "UV_"];

fn is_inherited(name: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    is_ordinary_variable(name)
        || is_runtime_variable(name)
        || NAMES.contains(&upper.as_str())
        || PREFIXES.iter().any(|prefix| upper.starts_with(prefix) && !upper.starts_with("UV_PUBLISH_"))
}

impl ChildCommand {
    /// Returns the node's variables that are on no list of this command. A `headers_command` is the operator's own program,
    /// and gets them all.
    pub(super) fn unlisted_variables(&self) -> BTreeSet<String> {
        let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
        let is_listed = |name: &String| {
            is_inherited(name) || self.passed_env.contains(name) || self.env.contains_key(name)
        };
        names.filter(|name| self.is_server && !is_listed(name)).collect()
    }

    /// Returns the line that gives a server the unlisted variables that its error mentions.
    pub(super) fn variable_advice(&self, error: &str) -> Option<String> {
        let words = BTreeSet::from_iter(error.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
        let names = Vec::from_iter(
            self.unlisted_variables().into_iter().filter(|name| name != "_" && words.contains(&**name)),
        );
        (!names.is_empty())
            .then(|| format!("if it needs the node's variables, add `pass_env = {names:?}` to the route"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_gets_the_machine_but_no_keys() {
        for name in ["PATH", "LC_ALL", "https_proxy", "NODE_EXTRA_CA_CERTS", "npm_config_registry"] {
            assert!(is_inherited(name), "{name}");
        }
        for name in
            ["AWS_SECRET_ACCESS_KEY", "DATABASE_URL", "SSH_AUTH_SOCK", "RINGWAY_AUTH", "UV_PUBLISH_TOKEN"]
        {
            assert!(!is_inherited(name), "{name}");
        }
    }

    #[test]
    fn error_that_names_a_withheld_variable_gets_the_line() {
        let command = ChildCommand { is_server: true, ..ChildCommand::default() };
        let advice = command.variable_advice("KeyError: 'CARGO_PKG_NAME'; PATH is set");
        assert!(advice.is_some_and(|advice| advice.contains(r#"`pass_env = ["CARGO_PKG_NAME"]`"#)));

        let passing = ChildCommand { passed_env: vec!["CARGO_PKG_NAME".into()], ..command };
        assert_eq!(passing.variable_advice("KeyError: 'CARGO_PKG_NAME'"), None);
    }
}
