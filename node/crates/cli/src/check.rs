//! `ringway check`: validates a configuration file.

use super::runtime::CliError;
use super::versions::exact_version;
use super::{Servers, table};
use proto::id::ClusterSecret;
use ringway_auth::KEY_FILE_CHECKS;
use ringway_auth::named::is_principal_of;
use ringway_config::{self as config, Auth, Config, Flags, KeyFileChecks, Route, Variables};
use ringway_state::Store;
use ringway_state::names::stored_labels;
use ringway_state::orphans::OrphanCheck;
use ringway_state::projects::{Project, ProjectRecord, SHARING_REMEDY, check_not_moved};
use ringway_text::{escape_unprintable, join_list};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Makes a missing program an error. Unlike a flag, a variable can also be passed to versions that don't know it.
const REQUIRE_PROGRAMS: &str = "RINGWAY_REQUIRE_PROGRAMS";
/// Names the configuration that is in use before an upgrade. Implies `--start` for the routes that the upgrade changes.
const PREVIOUS_CONFIG: &str = "RINGWAY_PREVIOUS_CONFIG";
/// Not empty if an earlier version has had the configuration, for a check that runs without the node's disk.
const EARLIER_CONFIG: &str = "RINGWAY_EARLIER_CONFIG";

#[derive(Debug, clap::Args)]
pub(crate) struct ConfigFile {
    /// The TOML configuration file [default: ringway.toml]
    #[arg(conflicts_with = "config")]
    file: Option<PathBuf>,
    /// The file, instead of the argument, as for `ringway node`
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl ConfigFile {
    pub(super) fn path(&self) -> PathBuf {
        self.file.as_ref().or(self.config.as_ref()).cloned().unwrap_or_else(default_file)
    }
}

pub(super) fn default_file() -> PathBuf {
    config::find_file(&Variables::from_env()).unwrap_or_else(|| config::DEFAULT_FILE.into())
}

pub(super) fn run(file: &Path, starts: bool, servers: &Servers) -> Result<(), CliError> {
    let variables = Variables::from_env().without_admin_url();
    for name in variables
        .unknown_names()
        .filter(|name| ![REQUIRE_PROGRAMS, PREVIOUS_CONFIG, EARLIER_CONFIG].contains(&&name[..]))
    {
        eprintln!("ringway: the environment variable {name} is not a Ringway setting");
    }
    let config = load(file, Flags::default(), KEY_FILE_CHECKS)?;
    report(&config, &escape_unprintable(&file.display().to_string()))?;

    // The previous file may refer to secrets that the upgrade removes.
    let previous = std::env::var_os(PREVIOUS_CONFIG).and_then(|file| {
        load(&config::resolve_path(None, file), Flags::default(), KEY_FILE_CHECKS)
            .inspect_err(|_| {
                print_line("warning: the previous configuration is not valid here, so changes are unknown")
            })
            .ok()
    });
    if starts || previous.is_some() { (servers.prove)(&config, previous.as_ref()) } else { Ok(()) }
}

pub(super) fn load_to_install(file: &Path) -> Result<Config, CliError> {
    load(file, Flags { only_installs: true, ..Flags::default() }, KeyFileChecks::NONE)
}

fn load(file: &Path, flags: Flags, checks: KeyFileChecks) -> Result<Config, CliError> {
    let shown = file.display().to_string();
    let shown = escape_unprintable(&shown);
    let text = std::fs::read(file).map_err(|error| CliError::Usage(format!("ringway: {shown}: {error}")))?;
    let flags = Flags { variables: Variables::from_env().without_admin_url(), ..flags };
    config::load_file(Some((file, &text)), flags, checks)
        .map_err(|errors| CliError::Usage(format!("{shown}: errors: {}\n{errors}", errors.0.len())))
}

fn report(config: &Config, shown: &str) -> Result<(), CliError> {
    let state_dir = &config.state_folders.parent;
    let has_state = config.routes.iter().any(|route| route.needs_state_dir());
    let state_warning =
        config.check_state_dir().map_err(|problem| CliError::Usage(format!("{shown}: {problem}")))?;
    if has_state && state_warning.is_none() {
        Store::check(state_dir).map_err(|error| CliError::Usage(format!("{shown}: state_dir: {error}")))?;
    }
    let follows_earlier_version = std::env::var_os(EARLIER_CONFIG).is_some_and(|value| !value.is_empty());
    let defaults =
        if follows_earlier_version { config.check_earlier_routes() } else { config.check_earlier_defaults() };
    defaults.map_err(|error| CliError::Usage(format!("{shown}: {error}")))?;
    if let Some(Err(error)) = config.backup.as_ref().map(ringway_backup::Repository::new) {
        return Err(CliError::Usage(format!("{shown}: {error}")));
    }
    if std::env::var(REQUIRE_PROGRAMS).is_ok_and(|value| value == "true")
        && let Some(problem) = config.routes.iter().find_map(|route| missing_program(route, state_dir))
    {
        return Err(CliError::Usage(format!("{shown}: {problem}")));
    }
    table::print_line(&format!("{shown}: valid, {}", table::count(config.routes.len(), "route")));
    // The same fingerprints as in a node's log and metrics, so that files can be compared with nodes.
    let secrets: Vec<_> = config.secrets.iter().map(ClusterSecret::fingerprint).collect();
    if let (Some(file), Some((used, others))) = (&config.secret_file, secrets.split_first()) {
        let others = if others.is_empty() { "no other".to_owned() } else { others.join(", ") };
        print_line(&format!("secrets in {}: uses {used}, also accepts {others}", file.display()));
    }
    let secret = config.secret_file.as_deref().and_then(config::permission_warning);
    for exposure in secret.iter().chain(&config.permission_warnings()) {
        print_line(exposure);
    }
    if let Some(backup) = &config.backup {
        let verb = if backup.is_read_only { "only reads the backup in" } else { "backs up to" };
        print_line(&format!("{verb} {} with key {}", backup.target, backup.key.fingerprint()));
    }
    if let Some(dns) = &config.dns {
        print_line(&format!("answers DNS for {dns}"));
    }
    if has_state {
        print_line(&format!("state is kept in {}", state_dir.display()));
    }
    if let Some(sandbox) = config::describe_sandbox(config) {
        print_line(&sandbox);
    }
    if let Some(variables) = config::describe_variables(config) {
        print_line(&variables);
    }
    for shared in config
        .routes
        .iter()
        .flat_map(|route| [config::describe_shared_paths(route), config::describe_interception(route)])
        .flatten()
    {
        print_line(&shared);
    }
    for folders in config.routes.iter().filter_map(|route| config::describe_private_folders(route)) {
        print_line(&folders);
    }
    if !config.file_has_settings {
        print_line("warning: the file is empty; a running node does not apply such a file");
    }
    for warning in config.warnings.iter().cloned().chain(state_warning).chain(saved_state_warnings(config)) {
        print_line(&format!("warning: {warning}"));
    }
    print_routes(&config.routes);
    Ok(())
}

/// These are no errors, because the file may be a draft that will replace the node's own.
fn saved_state_warnings(config: &Config) -> Vec<String> {
    let record = ProjectRecord::stored(config);
    let mut labels = stored_labels(&config.project.path, config.cluster.as_str());
    // A file that names its directory asks about all states there.
    if config.project.is_default() {
        let projects = record.by_route(&config.project);
        labels.retain(|label| projects.get(&label.route) != Some(&Project::Other));
    }

    let mut warnings = OrphanCheck::new(&config.routes, is_principal_of, &labels).warnings(&labels);
    if let Some(cause) = record.routes_in_common(&config.project, &config.routes) {
        warnings.push(format!("{cause}; {SHARING_REMEDY}"));
    }
    if let Err(error) = check_not_moved(config) {
        warnings.push(format!("a node would not start, because {error}"));
    }
    warnings
}

/// Skips a program in `state_dir`, because a check may run without the node's disk.
fn missing_program(route: &Route, state_dir: &Path) -> Option<String> {
    let command = route.command().filter(|command| !Path::new(&command.program).starts_with(state_dir))?;
    Some(format!("command of {}: {}", route.path, command.program_warning()?))
}

fn print_routes(routes: &[Arc<Route>]) {
    for route in routes {
        print_line(&format!("{} -> {}", route.path, join_list(&route.upstreams)));
        print_line(&format!("  auth: {}", describe_auth(route)));
        if let Some(package) = route.command().and_then(|command| command.package.as_ref()) {
            let is_unpinned = |spec| package.split(spec).is_some() && exact_version(package, spec).is_none();
            let advice = if package.specs.iter().any(is_unpinned) {
                "; `ringway update` writes an exact version"
            } else {
                ""
            };
            print_line(&format!("  package: each node installs it once with {}{advice}", package.manager));
        }
        if route.state_name() != route.path {
            print_line(&format!("  state_name: {}", route.state_name()));
        }
    }
    for route in routes {
        if let Some(files) = describe_unsaved_files(route) {
            print_line(&format!("note on {}: {files}", route.path));
        }
    }
}

fn describe_unsaved_files(route: &Route) -> Option<&'static str> {
    let home = &route.command().filter(|_| !route.keeps_state() && !route.saves_homes())?.home;
    Some(if home.is_common || home.is_per_caller || !home.mode.is_separate() {
        "the files in its home stay on one host"
    } else {
        "the files in its home end with each process, because the route can't tell its users apart"
    })
}

fn describe_auth(route: &Route) -> String {
    match route.auth.as_deref() {
        None => "none, open to anyone unless the server checks callers".to_owned(),
        Some(Auth::Header(name)) => format!("the header {name} of a trusted proxy"),
        Some(Auth::Jwt(_)) => "tokens (JWT)".to_owned(),
        Some(Auth::ApiKeys(file, None)) => format!("API keys in {}", file.display()),
        Some(Auth::ApiKeys(file, Some(_))) => format!("API keys in {}, or tokens (JWT)", file.display()),
    }
}

fn print_line(line: &str) {
    table::print_line(&format!("  {}", escape_unprintable(line)));
}
