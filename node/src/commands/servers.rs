//! `ringway install` and `ringway check --start`: prepare and prove a configuration's stdio servers without a node.

use ringway_cli::{CliError, build_runtime};
use ringway_config::Config;
use ringway_host::stdio::packages;
use ringway_host::stdio::probe::{Probes, Proof};
use ringway_text::escape_unprintable;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use tokio::sync::Semaphore;

pub(super) fn install(config: &Config) -> Result<(), CliError> {
    prepare(config)?;
    let routes = config.routes.iter().filter_map(|route| Some((&route.path, route.command()?)));
    let routes = Vec::from_iter(routes.filter(|(_, command)| command.find_package() != Ok(None)));
    if routes.is_empty() {
        print("no route has a package of npx or uvx");
    }

    let (runtime, installers, mut result) = (build_runtime()?, Semaphore::new(1), Ok(()));
    for (index, (path, command)) in routes.iter().enumerate() {
        let report = |line: &str| print(&format!("[{}/{}] {path}: {line}", index + 1, routes.len()));
        let Some(package) = &command.package else {
            let reason = command.find_package().err().map(|reason| reason.to_string());
            report(&format!(
                "runs as written, because {}",
                reason.as_deref().unwrap_or("the route has install = false")
            ));
            continue;
        };
        match runtime.block_on(packages::install(
            command,
            package,
            config.install_dir.clone(),
            &installers,
            &report,
        )) {
            Ok(installation) => {
                report(&format!("{installation} is installed in {}", installation.dir.display()))
            }
            Err(error) => {
                report(&format!("can't install its package: {error}"));
                result = Err(CliError::Reported);
            }
        }
    }
    result
}

/// Starts one route's servers at a time, because no node limits their memory.
pub(super) fn prove(config: &Config, previous: Option<&Config>) -> Result<(), CliError> {
    prepare(config)?;
    build_runtime()?.block_on(async {
        let (probes, mut result) = (Probes::standalone(), Ok(()));
        for route in &config.routes {
            let Some(command) = route.command() else { continue };
            let old = previous.and_then(|config| config.routes.iter().find(|old| old.id == route.id));
            // An upgrade's check may run without the node's disk.
            let is_on_disk = config.state_folders.parent.to_str().is_some_and(|dir| {
                command.arguments.iter().chain([&command.program]).any(|word| word.starts_with(dir))
            });
            let is_unchanged =
                old.and_then(|old| old.command()).is_some_and(|old| old.has_recipe_of(command));
            if is_unchanged || (is_on_disk && previous.is_some()) {
                continue;
            }
            let verdict = match probes.prove(route, old.map(|old| &**old)).await {
                // An upgrade's check has room for only one server.
                Proof::Passed if previous.is_some() => "starts".to_owned(),
                // One user may be all that the route needs to serve.
                Proof::Passed => probes.find_conflict(route).await.unwrap_or_else(|| "starts".to_owned()),
                Proof::Inconclusive(reason) => format!("only a client can show whether it starts: {reason}"),
                Proof::Failed(cause) => {
                    result = Err(CliError::Reported);
                    format!("does not start: {cause}")
                }
            };
            print(&format!("{}: {verdict}", route.path));
        }
        result
    })
}

/// Refuses to leave files in `state_dir` that its node could not use.
fn prepare(config: &Config) -> Result<(), CliError> {
    let dir = &config.state_folders.parent;
    match dir.metadata().map(|metadata| metadata.uid()) {
        Ok(owner @ 1..) if nix::unistd::geteuid().is_root() => Err(CliError::usage(format!(
            "{} belongs to the user with id {owner}; run this command as that user",
            dir.display()
        ))),
        _ => ringway_config::preserve_earlier_traces(dir)
            .map_err(|error| CliError::usage(format!("state_dir {}: {error}", dir.display()))),
    }
}

fn print(line: &str) {
    let _ = writeln!(std::io::stdout(), "{}", escape_unprintable(line));
}
