//! `ringway node`: reads the configuration, starts logging and runs a node until a signal.

use super::memory;
use crate::app::Node;
use anyhow::Context;
use ringway_auth::NODE_KEY_FILE_CHECKS;
use ringway_auth::caller_names::CallerNames;
use ringway_cli::{CliError, NodeArgs, build_runtime};
use ringway_config::{self as config, Claim, Config, DEFAULT_FILE, Flags, HiddenResources, Variables};
use ringway_lifecycle::membership::name_check::NameTaken;
use ringway_lifecycle::reload::ConfigSource;
use ringway_os::file_watch::WatchedFiles;
use ringway_os::sys;
use ringway_runtime::cores;
use ringway_runtime::priority;
use ringway_state::projects;
use ringway_text::escape_unprintable;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

pub(super) fn run(args: NodeArgs) -> Result<(), CliError> {
    memory::disable_huge_pages();
    let names_file = args.config.is_some() || args.trial;
    let (config, file, flags) = configure(args)?;
    if config.dns.is_some() {
        // Before any thread starts. The privilege is meant for port 53, not for stdio servers.
        sys::current().withhold_low_ports();
    }
    let names = Arc::<CallerNames>::default();
    let logged_names = names.clone();
    ringway_log::start_logging(
        &config.log,
        config.log_format,
        Arc::new(move |caller| logged_names.shown_name(caller)),
    )
    .map_err(|error| CliError::Usage(format!("ringway: {error}")))?;

    if !names_file {
        log_default_file(file.as_ref());
    }
    for name in flags.variables.unknown_names() {
        tracing::warn!("the environment variable {name} is not a Ringway setting");
    }
    let runtime = build_runtime()?;
    let served = priority::block_on(&runtime, Box::pin(serve(config, file, flags, names)));
    // Don't wait for a name resolution in flight.
    runtime.shutdown_background();
    served.map_err(|error| if error.is::<NameTaken>() { CliError::NameTaken(error) } else { error.into() })
}

fn log_default_file(used: Option<&WatchedFiles>) {
    if let Some(path) = used.and_then(|file| file.paths().next()) {
        tracing::info!("using the configuration in {}", path.display());
    } else if Path::new(DEFAULT_FILE).exists() {
        tracing::info!("not using {DEFAULT_FILE}, since arguments or variables give the routes");
    }
}

fn configure(args: NodeArgs) -> Result<(Config, Option<WatchedFiles>, Flags), CliError> {
    let variables = Variables::from_env();
    let has_routes = args.trial || !args.upstreams.is_empty() || !args.command.is_empty();
    let found = if has_routes { variables.path("config") } else { config::find_file(&variables) };
    let path = args.config.or(found);
    let file = path.map(|path| WatchedFiles::read(vec![path])).transpose();
    let (file, contents) = file
        .map_err(|error| CliError::Usage(format!("ringway: {}", escape_unprintable(&error.to_string()))))?
        .unzip();
    let mut flags = Flags {
        cluster: args.cluster,
        name: args.name,
        zone: args.zone,
        listen: args.listen,
        edition: args.edition,
        peer: args.peer,
        advertise: args.advertise,
        admin: args.admin,
        seeds: args.seeds,
        secret_file: args.secret_file,
        tls_cert: args.tls_cert,
        tls_key: args.tls_key,
        upstreams: args.upstreams,
        command: args.command,
        passed_env: args.pass_env,
        log: args.log,
        log_format: args.log_format,
        otlp: args.otlp,
        trial: args.trial.then_some(config::TrialOverrides { api_keys: args.trial_keys }),
        variables,
        ..Flags::default()
    };

    let path = file.as_ref().and_then(|file| file.paths().next());
    let text = contents.map(|all| all.concat());
    let load = |flags: &Flags| {
        config::load_file(path.zip(text.as_deref()), flags.clone(), NODE_KEY_FILE_CHECKS)
            .map_err(|errors| CliError::Usage(format!("ringway: invalid configuration\n{errors}")))
    };
    let mut config = load(&flags)?;
    if claim_state_dir(&mut config)? == Claim::Lost {
        flags.private = HiddenResources::default(); // it has kept the lost directory
        config = load(&flags)?;
        claim_state_dir(&mut config)?;
    }
    config.private.hide_own_output();
    Ok((config, file, flags))
}

/// Records that the project uses its `state_dir`. Refuses to start if the project would lose sight of its data.
fn claim_state_dir(config: &mut Config) -> Result<Claim, CliError> {
    projects::check_not_moved(config)
        .map_err(|error| CliError::Usage(format!("ringway: {}", escape_unprintable(&error.to_string()))))?;
    config.check_earlier_defaults().map_err(|error| CliError::Usage(format!("ringway: {error}")))?;

    let dir = config.project.path.display();
    if let Err(error) = config.record_choice_of_defaults() {
        config.warnings.push(format!(
            "can't record in {dir} that this version has run, so the next start may take it for an earlier one: {error}"
        ));
    }
    if config.project.is_new() && config.routes.iter().any(|route| route.needs_state_dir()) {
        config.warnings.push(format!(
            "another configuration file has the default state_dir, so this file starts with empty states in {dir}"
        ));
    }
    match config.project.claim() {
        Ok(claim) => Ok(claim),
        // A full disk must not keep the node from serving.
        Err(error) => {
            config.warnings.push(format!(
                "can't add this file to the projects of {dir}, so another project may take that directory: {error}"
            ));
            Ok(Claim::Settled)
        }
    }
}

async fn serve(
    config: Config,
    file: Option<WatchedFiles>,
    flags: Flags,
    names: Arc<CallerNames>,
) -> anyhow::Result<()> {
    // Install the signal handlers first, so that an early signal is not lost.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let source = ConfigSource { file, flags, hangups: signal(SignalKind::hangup())? };
    cores::start(config.threads).context("threads for the cores")?;
    ringway_runtime::spawn(memory::release_unused_pages());

    let node = tokio::select! {
        node = Node::start(config, source, names) => node?,
        // Startup may be waiting for the node's own name to resolve.
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    // On a separate thread, because the write may block if nothing reads stdout.
    let ready_line = node.ready_line();
    tokio::task::spawn_blocking(move || {
        let mut stdout = std::io::stdout();
        let _ = writeln!(stdout, "{ready_line}").and_then(|()| stdout.flush());
    });

    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    node.run(stop).await
}
