//! Builds a node's [`Config`] from its flags and file, with all checks and defaults.

use super::addresses::{AddressContext, AddressSettings, Addresses, is_own_ip};
use super::auth::KeyFileChecks;
use super::exposure::{self, Reach};
use super::paths::resolve_path;
use super::raw::{ConfigError, ConfigErrors, ConfigTable, Located, Location, parse_file};
use super::routes::{RouteContext, RouteShorthand, Routes};
use super::{
    AdminToken, Collector, Config, Flags, LogFormat, ProjectDir, audit, auth, dns, isolated, limits,
    parse_secrets, routes, token, warnings,
};
use crate::literal_references::LiteralReferences;
use crate::log_filter::parse_log_filter;
use crate::sandbox;
use crate::template::Template;
use crate::variables::Variables;
use clap::ValueEnum;
use hyper::Uri;
use proto::id::{ClusterName, ClusterSecret, DEVELOPMENT_SECRET, NodeName, Zone};
use ringway_http::tls::server::{KeyPairError, TlsFiles};
use ringway_text::decode_text;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A setting, from a flag, the environment or the file.
type Setting = Option<Located<String>>;

/// Like [`load`], but takes the file's bytes, and also validates the key files.
pub fn load_file(
    file: Option<(&Path, &[u8])>,
    flags: Flags,
    checks: KeyFileChecks,
) -> Result<Config, ConfigErrors> {
    let Some((path, bytes)) = file else { return build(None, flags, checks) };
    match decode_text(bytes) {
        Ok(text) => build(Some((path, &text)), flags, checks),
        Err(error) => Err(ConfigErrors(vec![ConfigError { location: None, message: error.to_string() }])),
    }
}

/// Builds a node's configuration without validating key files. `file` is the path and text of the TOML file, if any.
///
/// # Errors
/// Returns all errors found, in file order.
pub fn load(file: Option<(&Path, &str)>, flags: Flags) -> Result<Config, ConfigErrors> {
    build(file, flags, KeyFileChecks::NONE)
}

fn build(file: Option<(&Path, &str)>, flags: Flags, checks: KeyFileChecks) -> Result<Config, ConfigErrors> {
    let (config_file, text) = file.unzip();
    let table = parse_toml(text.unwrap_or_default(), &flags.variables)?;

    let mut errors = ConfigErrors::default();
    let config = read_config(table, config_file, &flags, checks, &mut errors);
    if let Some(Config { backup: Some(backup), secrets, .. }) = &config {
        backup.check_own_key(secrets, &mut errors);
    }
    if let Some(problem) = config.as_ref().and_then(Config::check_trusted_servers)
        && ringway_os::sys::current().check_sandbox().is_ok_and(|support| !support.denies_ports)
    {
        errors.add(None, problem);
    }
    let Some(mut config) = config.filter(|_| errors.0.is_empty()) else {
        errors.0.sort_by_key(|error| (error.location.is_none(), error.location));
        return Err(errors);
    };

    config.outline = crate::FileOutline::new(text.unwrap_or_default());
    config.register_hidden_resources(config_file);
    // The nodes of a trial share their `state_dir`, but an unsaved home must be lost with its node, as on real hosts.
    let home_prefix =
        if flags.trial.is_some() { config.name.to_string() } else { config.cluster.to_string() };
    config.private.set_places(home_prefix, config.install_dir.clone());
    config.warnings.extend(Vec::from_iter(warnings::find(&config)));
    config.warnings.extend(Vec::from_iter(sandbox::warnings(&config)));
    config.warnings.extend(crate::private_folders::warnings(&config.routes));
    config.warnings.extend(warnings::unenforced_memory_limit(&config));
    Ok(config)
}

/// Fails on syntax errors, after which further errors would be guesses.
fn parse_toml<'a>(text: &'a str, variables: &'a Variables) -> Result<ConfigTable<'a>, ConfigErrors> {
    let mut errors = ConfigErrors::default();
    let is_json = ["{", "//", "/*"].iter().any(|start| text.trim_start().starts_with(start));
    if is_json {
        errors.add(None, "this is JSON, not TOML: to convert an mcpServers file, run `ringway import FILE`");
        return Err(errors);
    }

    let table = ConfigTable::parse(text, crate::keys::NODE, variables, &mut errors);
    if errors.0.is_empty() { Ok(table) } else { Err(errors) }
}

/// Reads all settings, also after an error. The result is valid only if `errors` stays empty.
fn read_config(
    mut root: ConfigTable<'_>,
    config_file: Option<&Path>,
    flags: &Flags,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) -> Option<Config> {
    let table = &mut root;
    let file_has_settings = !table.is_empty();
    if flags.trial.is_some() {
        flags.private.set_trial_stores(crate::TrialStores::read(table, config_file));
        crate::TrialOverrides::discard_host_settings(table);
    }

    let cluster = cluster_name(read_setting(table, "cluster", &flags.cluster, errors), errors);
    let name = read_setting(table, "name", &flags.name, errors);
    let zone = read_zone(read_setting(table, "zone", &flags.zone, errors), config_file, errors);
    let seeds = read_seeds(read_string_list(table, "seeds", errors), &flags.seeds, errors);
    let secret = read_secret_source(table, flags.secret_file.as_deref(), errors);

    let peers_behind_proxy =
        table.take_boolean("peers_behind_proxy", errors).is_some_and(|setting| setting.value);
    let context = AddressContext {
        seeds: &seeds,
        has_secret: secret.is_some(),
        peers_behind_proxy,
        is_own: &is_own_ip,
    };
    let addresses = Addresses::derive(address_settings(table, flags, errors), &context, errors);
    let client_addresses = dns::client_addresses(table, errors);
    let dns = dns::read(table, addresses.as_ref(), &client_addresses, errors);
    let (tls, tls_allows_plain) = read_tls(table, flags, config_file, errors).unzip();
    let admin_token = read_admin_token(table, addresses.as_ref(), config_file, errors);

    let names_edition = crate::edition::read(table, flags.edition.as_deref(), errors);
    let (limits, new_sessions) = limits::read(table, errors);
    let drain_timeout = limits::drain_timeout(table, errors);
    let state_dir = table.take_string("state_dir", errors).map(|dir| resolve_setting_path(config_file, &dir));
    let project = ProjectDir::choose(config_file, state_dir);
    let state_folders = limits::state_folders(table, project.path.clone(), errors);
    let install_dir =
        table.take_string("install_dir", errors).map(|dir| resolve_setting_path(config_file, &dir));
    let backup = crate::BackupSettings::read(table, config_file.and_then(Path::parent), errors);
    let allowed_hosts = read_hosts(read_string_list(table, "allowed_hosts", errors), errors);
    let allowed_origins = read_origins(read_string_list(table, "allowed_origins", errors), errors);

    let log = read_log_filter(read_setting(table, "log", &flags.log, errors), errors);
    let log_format = log_format(table.take_string("log_format", errors), flags.log_format, errors);
    let outgoing_proxy = crate::outgoing_proxy::read(table, errors);
    let (otlp, otlp_sample) = read_otlp(table, &flags.otlp, errors);
    let audit = audit::read(table, config_file.and_then(Path::parent), errors);

    let trusted_proxies = auth::read_trusted_proxies(table.take_strings("trusted_proxies", errors), errors);
    let accepts_proxy_protocol =
        table.take_boolean("proxy_protocol", errors).is_some_and(|setting| setting.value);
    let clients_use_https =
        table.take_boolean("clients_use_https", errors).is_some_and(|setting| setting.value);
    let replace_in_turns =
        table.take_boolean("replace_in_turns", errors).is_some_and(|setting| setting.value);
    let isolated = table.take_boolean("isolated", errors).filter(|setting| setting.value);
    let threads = limits::read_positive(table, "threads", errors);

    let takeover_after = crate::takeover::read(table, errors);
    let reach = addresses.as_ref().map(Reach::of).unwrap_or_default();
    let (Routes { mut routes, mut earlier_defaults, .. }, route_warnings) =
        read_routes(table, flags, config_file, checks, reach, errors);
    if names_edition {
        earlier_defaults.clear();
    }
    routes::attach_hidden_resources(&mut routes, &flags.private, &state_folders.parent, errors);
    crate::private_folders::check(&routes, &state_folders.parent, errors);
    let buffered_len_max = limits::buffered_len_max(table, &routes, errors);
    root.finish(errors);

    let name = node_name(name, errors);
    let (secrets, secret_file) = read_secrets(secret, config_file, addresses.as_ref(), errors).unzip();
    crate::account::check_node(
        &routes,
        secrets.as_deref(),
        isolated.as_ref().is_some_and(|it| it.value),
        errors,
    );
    if let Some(isolated) = &isolated {
        isolated::check(isolated.location, &seeds, secrets.as_deref(), &mut routes, errors);
    }

    let Addresses { listen, for_peers, admin, local_only, warnings } = addresses?;
    Some(Config {
        cluster,
        name: name?,
        zone,
        listen,
        client_addresses,
        dns,
        for_peers,
        local_only,
        admin,
        seeds,
        secrets: secrets?,
        secret_file: secret_file?,
        admin_token,
        routes: routes.into_iter().map(Arc::new).collect(),
        tls,
        tls_allows_plain: tls_allows_plain == Some(true),
        limits,
        buffered_len_max,
        file_has_settings,
        outline: crate::FileOutline::default(),
        warnings: [route_warnings, warnings].concat(),
        earlier_defaults,
        new_sessions,
        drain_timeout,
        state_folders,
        project,
        install_dir: install_dir.map(|dir| std::path::absolute(&dir).unwrap_or(dir)),
        backup,
        private: flags.private.clone(),
        allowed_hosts,
        allowed_origins,
        trusted_proxies,
        accepts_proxy_protocol,
        clients_use_https,
        peers_behind_proxy,
        replace_in_turns,
        takeover_after,
        isolated: isolated.is_some(),
        threads,
        log,
        log_format,
        audit,
        outgoing_proxy,
        otlp,
        otlp_sample,
    })
}

fn node_name(raw: Setting, errors: &mut ConfigErrors) -> Option<NodeName> {
    let name = raw.unwrap_or_else(|| Located { value: host_name(), location: None });
    name.value.parse::<NodeName>().map_err(|error| errors.add(name.location, error)).ok()
}

fn address_settings(
    table: &mut ConfigTable<'_>,
    flags: &Flags,
    errors: &mut ConfigErrors,
) -> AddressSettings {
    AddressSettings {
        listen: read_setting(table, "listen", &flags.listen, errors),
        peer: read_setting(table, "peer", &flags.peer, errors),
        advertise: read_setting(table, "advertise", &flags.advertise, errors),
        admin: read_setting(table, "admin", &flags.admin, errors),
    }
}

/// Returns the routes, and the warnings about their references and their sandbox.
fn read_routes(
    table: &mut ConfigTable<'_>,
    flags: &Flags,
    config_file: Option<&Path>,
    checks: KeyFileChecks,
    reach: Reach,
    errors: &mut ConfigErrors,
) -> (Routes, Vec<String>) {
    let base_dir = config_file.and_then(Path::parent);
    let shorthand = read_shorthand(read_string_list(table, "upstream", errors), flags, errors);
    let auth = auth::read(table, None, base_dir, checks, errors);
    let sandbox = table.take_boolean("sandbox", errors);
    let tables = table.take_tables("route", "a route", errors);

    let mut literals = LiteralReferences::default();
    let context = RouteContext { auth, reach, sandbox, base_dir, checks, literals: &mut literals };
    let mut read = routes::read(tables, shorthand, context, errors);
    // After another error, a route may lack `auth` only because that is invalid. An image that installs packages
    // may get its `auth` only when it runs.
    if errors.0.is_empty() && !flags.only_installs {
        exposure::check(&read.routes, reach, flags.variables.is_set_to_nothing("auth"), errors);
    }
    if let Some(trial) = &flags.trial {
        trial.replace_api_keys(&mut read.routes);
    }

    if !flags.is_draft {
        exposure::check_arguments(&read.routes, errors);
    }

    let mut warnings = literals.finish(!flags.only_installs, errors);
    let support = || ringway_os::sys::current().check_sandbox();
    warnings.extend(sandbox::check_system(&read.routes, read.sandbox_required_at, support, errors));
    (read, warnings)
}

/// Validates `allowed_hosts`: host names with an optional port.
fn read_hosts(entries: Vec<Located<String>>, errors: &mut ConfigErrors) -> Vec<String> {
    for Located { value, location } in &entries {
        let authority = value.parse::<hyper::http::uri::Authority>();
        if authority.is_err() || value.contains(['@', '/', '*']) {
            errors.add(*location, format!("allowed_hosts: {value:?} is not a name such as gw.example"));
        }
    }
    entries.into_iter().map(|setting| setting.value.to_ascii_lowercase()).collect()
}

fn read_origins(entries: Vec<Located<String>>, errors: &mut ConfigErrors) -> Vec<String> {
    for origin in &entries {
        let is_origin = origin.value.parse::<Uri>().is_ok_and(|uri| {
            let authority = uri.authority().map(|authority| authority.as_str().to_ascii_lowercase());
            let plain = uri.scheme_str().zip(authority).map(|(scheme, host)| format!("{scheme}://{host}"));
            plain.as_deref() == Some(origin.value.as_str())
        });
        if !is_origin {
            let form = "as browsers send it: https://host or https://host:port, in lower case, with no path";
            errors.add(origin.location, format!("allowed_origins: write {:?} {form}", origin.value));
        }
    }
    entries.into_iter().map(|origin| origin.value).collect()
}

/// Returns the shorthand for the route /mcp, if flags or the file's `upstream` define it.
fn read_shorthand(
    raw: Vec<Located<String>>,
    flags: &Flags,
    errors: &mut ConfigErrors,
) -> Option<RouteShorthand> {
    let Flags { upstreams, command, .. } = flags;
    if !upstreams.is_empty() && !command.is_empty() {
        errors.add(None, "--upstream and a command both define the route /mcp: give only one of them");
    }
    if !upstreams.is_empty() {
        return Some(RouteShorthand::Upstreams(
            upstreams.iter().cloned().map(|value| Located { value, location: None }).collect(),
        ));
    }
    if !command.is_empty() {
        return Some(RouteShorthand::Command {
            words: command.clone(),
            passed_env: flags.passed_env.clone(),
        });
    }
    Some(raw).filter(|raw| !raw.is_empty()).map(RouteShorthand::Upstreams)
}

fn from_flag(path: &Path) -> Located<String> {
    Located { value: path.to_string_lossy().into_owned(), location: None }
}

/// Reads a setting that a flag overrides.
fn read_setting(
    table: &mut ConfigTable<'_>,
    key: &'static str,
    flag: &Option<String>,
    errors: &mut ConfigErrors,
) -> Setting {
    let raw = table.take_string(key, errors);
    flag.clone().map(|value| Located { value, location: None }).or(raw)
}

fn read_string_list(
    table: &mut ConfigTable<'_>,
    key: &'static str,
    errors: &mut ConfigErrors,
) -> Vec<Located<String>> {
    table.take_strings(key, errors).map(|setting| setting.value).unwrap_or_default()
}

fn cluster_name(raw: Setting, errors: &mut ConfigErrors) -> ClusterName {
    let Some(setting) = raw else { return ClusterName::default() };
    setting
        .value
        .parse::<ClusterName>()
        .map_err(|error| errors.add(setting.location, error))
        .unwrap_or_default()
}

/// Expands references, since a platform may provide the zone in a file. An empty value means no zone.
fn read_zone(raw: Setting, config_file: Option<&Path>, errors: &mut ConfigErrors) -> Option<Zone> {
    let setting = raw?;
    let base =
        resolve_setting_path(config_file, &Located { value: String::new(), location: setting.location });
    let text = Template::parse(&setting.value, &base).expand(None);
    let text = text.map_err(|error| errors.add(setting.location, format!("zone: {error}"))).ok();
    let text = text.filter(|text| !text.trim().is_empty())?;
    text.parse::<Zone>().map_err(|error| errors.add(setting.location, error.to_string())).ok()
}

fn read_seeds(raw: Vec<Located<String>>, flags: &[String], errors: &mut ConfigErrors) -> Vec<String> {
    let flags = flags.iter().flat_map(|list| list.split(','));
    let flags = flags.map(|seed| Located { value: seed.trim().to_owned(), location: None });
    let mut seeds = Vec::new();
    for seed in raw.into_iter().chain(flags) {
        if is_host_and_port(&seed.value) {
            seeds.push(seed.value);
        } else {
            errors.add(seed.location, format!("seed {:?} is not HOST:PORT", seed.value));
        }
    }
    seeds
}

fn read_log_filter(raw: Setting, errors: &mut ConfigErrors) -> String {
    let Some(setting) = raw else { return "info".to_owned() };
    parse_log_filter(&setting.value)
        .map_err(|error| errors.add(setting.location, format!("log {error}")))
        .unwrap_or_default()
}

fn log_format(raw: Setting, flag: Option<LogFormat>, errors: &mut ConfigErrors) -> LogFormat {
    let raw = raw.and_then(|setting| {
        let format = LogFormat::from_str(&setting.value, false);
        format
            .map_err(|_| {
                errors.add(
                    setting.location,
                    format!("log_format {:?} is neither \"text\" nor \"json\"", setting.value),
                )
            })
            .ok()
    });
    flag.or(raw).unwrap_or(LogFormat::Text)
}

/// Fraction of untraced requests that start a trace. A client's own trace keeps its sampling decision.
const OTLP_SAMPLE_DEFAULT: f64 = 0.01;

fn read_otlp(
    table: &mut ConfigTable<'_>,
    flag: &Option<String>,
    errors: &mut ConfigErrors,
) -> (Option<Collector>, f64) {
    let collector = read_setting(table, "otlp", flag, errors).and_then(|setting| {
        let collector = Collector::parse(&setting.value);
        collector.map_err(|error| errors.add(setting.location, error)).ok()
    });
    let Some(sample) = table.take_number("otlp_sample", errors) else {
        return (collector, crate::collector::sample_from_env().unwrap_or(OTLP_SAMPLE_DEFAULT));
    };
    if !(0.0..=1.0).contains(&sample.value) {
        let message = format!("otlp_sample {} is not a fraction from 0 to 1, such as 0.01", sample.value);
        errors.add(sample.location, message);
    }
    (collector, sample.value)
}

fn is_host_and_port(text: &str) -> bool {
    text.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0))
}

/// Source of the cluster secrets.
enum SecretSource {
    InFile(Located<String>),
    /// The value of the environment variable.
    Inline(Located<String>),
}

fn read_secret_source(
    table: &mut ConfigTable<'_>,
    flag: Option<&Path>,
    errors: &mut ConfigErrors,
) -> Option<SecretSource> {
    let raw = table.take_string("secret_file", errors);
    let variable = table.variable("secret");
    if let Some(file) = flag {
        return Some(SecretSource::InFile(from_flag(file)));
    }
    match (variable, raw) {
        (Some(variable), Some(Located { location: Some(Location::Variable(_)), .. })) => {
            errors.add(variable.location, "RINGWAY_SECRET_FILE is set, too: set only one of them");
            None
        }
        (Some(variable), _) => Some(SecretSource::Inline(variable)),
        (None, raw) => raw.map(SecretSource::InFile),
    }
}

/// Reads the cluster secrets. The public development secret is only for a node that no other machine reaches.
fn read_secrets(
    secret: Option<SecretSource>,
    config_file: Option<&Path>,
    addresses: Option<&Addresses>,
    errors: &mut ConfigErrors,
) -> Option<(Vec<ClusterSecret>, Option<PathBuf>)> {
    match secret {
        Some(SecretSource::InFile(setting)) => {
            let path = resolve_setting_path(config_file, &setting);
            let parsed = parse_file(&path, parse_secrets).map_err(|error| {
                errors.add(setting.location, format!("secret_file {}: {error}", path.display()))
            });
            Some((parsed.ok()?, Some(path)))
        }
        Some(SecretSource::Inline(setting)) => {
            // The variable lists several secrets on one line.
            let lines = setting.value.split([',', ' ', '\t']).collect::<Vec<_>>().join("\n");
            Some((
                parse_secrets(lines.as_bytes()).map_err(|error| errors.add(setting.location, error)).ok()?,
                None,
            ))
        }
        None if addresses?.exposed_http_address().is_some() => Some((Vec::new(), None)),
        None => Some((vec![DEVELOPMENT_SECRET], None)),
    }
}

fn read_admin_token(
    table: &mut ConfigTable<'_>,
    addresses: Option<&Addresses>,
    config_file: Option<&Path>,
    errors: &mut ConfigErrors,
) -> Option<AdminToken> {
    if let Some(file) = table.take_string("admin_token_file", errors) {
        return check_token_file(&file, config_file, errors);
    }

    // With a loopback admin address, the variable only serves CLI commands that query other nodes.
    if addresses?.admin.ip().is_loopback() {
        return None;
    }
    let variable = table.variable("admin_token")?;
    let token = token::parse_admin_token(variable.value.as_bytes());
    token.map(AdminToken::Inline).map_err(|error| errors.add(variable.location, error)).ok()
}

/// Resolves the admin token file and validates its content, so that `ringway check` reports errors.
fn check_token_file(
    setting: &Located<String>,
    config_file: Option<&Path>,
    errors: &mut ConfigErrors,
) -> Option<AdminToken> {
    let path = resolve_setting_path(config_file, setting);
    match parse_file(&path, token::parse_admin_token) {
        Ok(_) => Some(AdminToken::InFile(path)),
        Err(error) => {
            errors.add(setting.location, format!("admin_token_file {}: {error}", path.display()));
            None
        }
    }
}

/// Resolves a path: relative to the config file's folder if set there, and otherwise to the working directory.
fn resolve_setting_path(config_file: Option<&Path>, setting: &Located<String>) -> PathBuf {
    let folder = setting.location.and_then(Location::line).and(config_file).and_then(Path::parent);
    resolve_path(folder, &setting.value)
}

/// Reads the paths of the certificate and its key, each from a flag, a variable or the file. Also returns `allow_plain`.
fn read_tls(
    table: &mut ConfigTable<'_>,
    flags: &Flags,
    config_file: Option<&Path>,
    errors: &mut ConfigErrors,
) -> Option<(TlsFiles, bool)> {
    let (mut cert, mut key, mut location) = (None, None, None);
    let mut allows_plain = false;
    if let Some(mut tls) = table.take_table("tls", errors) {
        let errors_before = errors.0.len();
        cert = tls.value.take_string("cert", errors);
        key = tls.value.take_string("key", errors);
        allows_plain = tls.value.take_boolean("allow_plain", errors).is_some_and(|setting| setting.value);
        location = tls.location;
        let has_wrong_type = errors.0.len() > errors_before;
        tls.value.finish(errors);
        if has_wrong_type {
            return None;
        }
    }
    let cert = flags.tls_cert.as_deref().map(from_flag).or(table.variable("tls_cert")).or(cert);
    let key = flags.tls_key.as_deref().map(from_flag).or(table.variable("tls_key")).or(key);

    match (cert, key) {
        (Some(cert), Some(key)) => {
            let files = TlsFiles {
                cert: resolve_setting_path(config_file, &cert),
                key: resolve_setting_path(config_file, &key),
            };
            if let Err(error) = files.check() {
                let (location, name) = match &error {
                    KeyPairError::Cert(..) => (cert.location, "cert"),
                    KeyPairError::Key(..) => (key.location, "key"),
                };
                errors.add(location, format!("tls {name} {error}"));
            }
            Some((files, allows_plain))
        }
        (None, None) if location.is_none() => None,
        (cert, key) => {
            let location = cert.or(key).map_or(location, |setting| setting.location.or(location));
            errors.add(
                location,
                "tls needs both: a certificate (cert, or --tls-cert) and its key (key, or --tls-key)",
            );
            None
        }
    }
}

/// Returns the default node name. On macOS, a host name can exceed the 64 characters of a node name.
fn host_name() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    if name.is_empty() { "node".to_owned() } else { name.to_string_lossy().chars().take(64).collect() }
}

#[cfg(test)]
mod tests;
