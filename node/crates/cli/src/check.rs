//! `ringway check`: validates a configuration file.

use super::runtime::CliError;
use proto::id::ClusterSecret;
use ringway_config::{self as config, Flags, Variables};
use ringway_runtime::escape_unprintable;
use ringway_state::Store;
use std::path::Path;

pub(super) fn run(file: &Path) -> Result<(), CliError> {
    let shown = file.display().to_string();
    let shown = escape_unprintable(&shown);
    let text = std::fs::read(file).map_err(|error| CliError::Usage(format!("ringway: {shown}: {error}")))?;
    let flags = Flags { variables: Variables::from_env(), ..Flags::default() };
    for name in flags.variables.unknown() {
        eprintln!("ringway: the environment variable {name} is not a Ringway setting");
    }
    match config::load_file(Some((file, &text)), flags) {
        Ok(config) => {
            let state_dir = &config.state_folders.parent;
            let has_state = config.routes.iter().any(|route| route.keeps_state());
            let state_warning =
                config.check_state_dir().map_err(|problem| CliError::Usage(format!("{shown}: {problem}")))?;
            if has_state && state_warning.is_none() {
                Store::check(state_dir)
                    .map_err(|error| CliError::Usage(format!("{shown}: state_dir: {error}")))?;
            }
            println!("{shown}: valid, {} routes", config.routes.len());
            // The same fingerprints as in a node's log and metrics, so that files can be compared with nodes.
            let secrets: Vec<_> = config.secrets.iter().map(ClusterSecret::fingerprint).collect();
            if let (Some(file), Some((used, others))) = (&config.secret_file, secrets.split_first()) {
                let others = if others.is_empty() { "no other".to_owned() } else { others.join(", ") };
                print_line(&format!("secrets in {}: uses {used}, also accepts {others}", file.display()));
            }
            let secret = config.secret_file.as_deref().and_then(config::permission_warning);
            secret.iter().chain(&config.permission_warnings()).for_each(|exposure| print_line(exposure));
            if let Some(dns) = &config.dns {
                print_line(&format!("answers DNS for {dns}"));
            }
            if has_state {
                print_line(&format!("state is kept in {}", state_dir.display()));
            }
            if !config.file_has_settings {
                print_line("warning: the file is empty; a running node does not apply such a file");
            }
            for warning in
                config.warnings.iter().cloned().chain(config.member_warnings()).chain(state_warning)
            {
                print_line(&format!("warning: {warning}"));
            }
            for route in config.routes {
                let upstreams: Vec<_> = route.upstreams.iter().map(ToString::to_string).collect();
                print_line(&format!("{} -> {}", route.path, upstreams.join(", ")));
            }
            Ok(())
        }
        Err(errors) => Err(CliError::Usage(format!("{shown}: errors: {}\n{errors}", errors.0.len()))),
    }
}

fn print_line(line: &str) {
    println!("  {}", escape_unprintable(line));
}
