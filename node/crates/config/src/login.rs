//! The settings of the login proxy: `client_id` and its related keys.

use crate::auth::{KeyFileChecks, is_loopback_url};
use crate::auth_settings::RegisteredClient;
use crate::paths::resolve_path;
use crate::raw::{ConfigErrors, ConfigTable, Located};
use hyper::Uri;
use std::collections::BTreeMap;
use std::path::Path;

/// The parameters on which a login's safety depends.
const RESERVED_PARAMS: [&str; 10] = [
    "client_id",
    "client_secret",
    "code_challenge",
    "code_challenge_method",
    "redirect_uri",
    "request",
    "request_uri",
    "response_mode",
    "response_type",
    "state",
];

/// The redirect URIs of VS Code, Cursor, Claude and ChatGPT: the default `redirects` of a route that asks for consent.
const POPULAR_REDIRECTS: [&str; 8] = [
    "https://vscode.dev/redirect",
    "https://insiders.vscode.dev/redirect",
    "cursor://anysphere.cursor-mcp/oauth/callback",
    "https://www.cursor.com/agents/mcp/oauth/callback",
    "https://claude.ai/api/mcp/auth_callback",
    "https://claude.com/api/mcp/auth_callback",
    "https://chatgpt.com/connector_platform_oauth_redirect",
    "https://chatgpt.com/connector/oauth/*",
];
/// GitHub's other paths belong to its users.
const POPULAR_CLIENT_HOSTS: [&str; 7] = [
    "chatgpt.com",
    "claude.ai",
    "github.com/copilot",
    "insiders.vscode.dev",
    "opencode.ai",
    "vscode.dev",
    "zed.dev",
];

pub(super) fn read_client(
    table: &mut ConfigTable<'_>,
    issuer: Option<&Located<String>>,
    base_dir: Option<&Path>,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) -> Option<RegisteredClient> {
    let id = table.take_string("client_id", errors);
    let secret_file = table.take_string("client_secret_file", errors);
    let redirects = table.take_strings("redirects", errors);
    let consent = table.take_boolean("consent", errors);
    let params = table.take_string_table("login_params", errors);
    let uses_id_token = table.take_boolean("use_id_token", errors);
    let bind_tokens = table.take_boolean("bind_tokens", errors);
    let client_hosts = table.take_strings("client_hosts", errors);
    let Some(id) = id else {
        for (key, location) in [
            ("client_secret_file", secret_file.map(|setting| setting.location)),
            ("redirects", redirects.map(|setting| setting.location)),
            ("consent", consent.map(|setting| setting.location)),
            ("login_params", params.map(|setting| setting.location)),
            ("use_id_token", uses_id_token.map(|setting| setting.location)),
            ("bind_tokens", bind_tokens.map(|setting| setting.location)),
            ("client_hosts", client_hosts.map(|setting| setting.location)),
        ] {
            if let Some(location) = location {
                errors.add(location, format!("{key} requires client_id"));
            }
        }
        return None;
    };

    // The issuer's metadata is fetched from this URL.
    if issuer.is_some_and(|issuer| !issuer.value.starts_with("https://") && !is_loopback_url(&issuer.value)) {
        errors.add(id.location, "client_id requires issuer to be an https:// URL");
    }
    let secret_file = secret_file.map(|setting| {
        let path = resolve_path(base_dir, &setting.value);
        if let Err(error) = (checks.client_secret)(&path) {
            errors.add(setting.location, error);
        }
        path
    });

    let asks_consent = consent.is_none_or(|setting| setting.value);
    let redirects = match redirects {
        Some(list) => list.value.into_iter().map(|setting| setting.value).collect(),
        None if asks_consent => POPULAR_REDIRECTS.map(str::to_owned).into(),
        None => Vec::new(),
    };
    let client_hosts = match client_hosts {
        Some(list) => list.value.into_iter().map(|setting| check_host(setting, errors)).collect(),
        None if asks_consent => POPULAR_CLIENT_HOSTS.map(str::to_owned).into(),
        None => Vec::new(),
    };
    Some(RegisteredClient {
        id: id.value,
        secret_file,
        redirects,
        asks_consent,
        binds_tokens: bind_tokens.map_or(asks_consent, |setting| setting.value),
        client_hosts,
        login_params: params.map(|table| check_params(table.value, errors)).unwrap_or_default(),
        uses_id_token: uses_id_token.is_some_and(|setting| setting.value),
    })
}

/// Refuses wildcards, since anybody can make a node fetch from these hosts.
fn check_host(Located { value, location }: Located<String>, errors: &mut ConfigErrors) -> String {
    let is_url = format!("https://{value}").parse::<Uri>().is_ok();
    if !is_url || value.contains("//") || value.contains(['*', '@', '?', '#']) {
        errors.add(
            location,
            format!(
                "client_hosts: {value:?} is not a host, such as \"app.example\" or \"app.example/oauth\""
            ),
        );
    }
    value.trim_end_matches('/').to_owned()
}

pub(crate) fn check_params(
    params: BTreeMap<String, Located<String>>,
    errors: &mut ConfigErrors,
) -> BTreeMap<String, String> {
    for (name, Located { location, .. }) in &params {
        if name == "scope" {
            errors.add(*location, "login_params: write scopes in the setting scopes");
        } else if RESERVED_PARAMS.contains(&name.as_str()) {
            errors.add(*location, format!("login_params: {name} can't be set, because Ringway controls it"));
        }
    }
    params.into_iter().map(|(name, setting)| (name, setting.value)).collect()
}
