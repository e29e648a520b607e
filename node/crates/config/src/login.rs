//! The settings of the login proxy: `client_id` and its related keys.

use crate::auth::{KeyFileChecks, is_loopback_url};
use crate::auth_settings::RegisteredClient;
use crate::raw::{ConfigErrors, ConfigTable, Located, resolve_path};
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
    let Some(id) = id else {
        for (key, location) in [
            ("client_secret_file", secret_file.map(|setting| setting.location)),
            ("redirects", redirects.map(|setting| setting.location)),
            ("consent", consent.map(|setting| setting.location)),
            ("login_params", params.map(|setting| setting.location)),
            ("use_id_token", uses_id_token.map(|setting| setting.location)),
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
    Some(RegisteredClient {
        id: id.value,
        secret_file,
        redirects: redirects.map(|list| list.value.into_iter().map(|setting| setting.value).collect()),
        consent: consent.map(|setting| setting.value),
        login_params: params.map(|table| check_params(table.value, errors)).unwrap_or_default(),
        uses_id_token: uses_id_token.is_some_and(|setting| setting.value),
    })
}

fn check_params(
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
