//! Reads the upstreams or the command of a route.

use super::caller_values;
use super::command::CommandSettings;
use super::launch::{LaunchError, WorkingDir};
use super::literal_references::LiteralReferences;
use super::raw::{ConfigErrors, ConfigTable, Located, Location};
use super::template::ValueSource;
use super::time::read_duration;
use super::{ChildCommand, HttpServer, ServerSettings, Upstream, UpstreamUrl, server_settings, weights};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// `npx` may have to download the server first; an installed server responds within 2 s.
const START_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// Default timeout of a `headers_command`; equals Claude Code's timeout for a `headersHelper`.
const HEADERS_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Reads the route's upstreams or its command.
pub(super) fn read_upstreams(
    table: &mut ConfigTable<'_>,
    location: Option<Location>,
    has_auth: bool,
    base_dir: Option<&Path>,
    literals: &mut LiteralReferences,
    errors: &mut ConfigErrors,
) -> Vec<Upstream> {
    let urls = table.take_strings("upstream", errors);
    let transport = table.take_string("transport", errors);
    let command = table.take_strings("command", errors);
    let headers_command = table.take_strings("headers_command", errors);
    let mut env = table.take_pairs("env", errors);
    let mut passed_env = table.take_strings("pass_env", errors);
    let mut start_timeout =
        read_duration("start_timeout", table.take_string("start_timeout", errors), errors);
    let mut command_settings = CommandSettings::read(table, has_auth, errors);
    let (mut settings, server_setting_location) = server_settings::read(table, base_dir, errors);
    let server_setting_location =
        server_setting_location.or(headers_command.as_ref().and_then(|setting| setting.location));
    let mut build_command = |words: &[Located<String>], timeout| {
        let mut command = child_command(words.iter().map(|setting| setting.value.clone()).collect())?;
        command.env = env.take().map(|setting| setting.value).unwrap_or_default();
        command.passed_env =
            passed_env.take().into_iter().flat_map(|list| list.value).map(|name| name.value).collect();
        command.start_timeout = start_timeout.take().map_or(timeout, |setting| setting.value);
        command.base = base_dir.map(Into::into).unwrap_or_default();
        command_settings.move_paths_into(&mut command);
        Some(command)
    };
    if let (Some(command), None) = (&command, &urls) {
        if server_setting_location.is_some() {
            errors.add(
                server_setting_location,
                "headers, headers_command, authorization, upstream_tls, http_version, \
                 upstream_keep_alive_timeout and health_check are for upstreams; a command has env",
            );
        }
        if let Some(weights) = table.take_integer_table("weights", errors) {
            errors.add(weights.location, "weights is for upstreams");
        }
        if let Some(transport) = transport {
            errors.add(transport.location, "transport is for upstreams; a command speaks stdio");
        }
        let child = build_command(&command.value, START_TIMEOUT_DEFAULT);
        let child = child.map(|command| command_settings.apply(command, errors));
        if child.is_none() {
            errors
                .add(command.location, "command: expected a program and its arguments, found an empty array");
        }
        return child
            .map(|child| stdio_upstream(child, command.location, literals, errors))
            .into_iter()
            .collect();
    }
    if let Some(command) = command {
        errors
            .add(command.location, "the route names both a command and an upstream: write a route for each");
    } else if urls.as_ref().is_none_or(|urls| urls.value.is_empty()) {
        errors.add(location, "the route names no upstream and no command");
    }
    if let Some(Located { value, location }) = headers_command {
        match check_headers_command(build_command(&value, HEADERS_TIMEOUT_DEFAULT)) {
            Ok(command) => settings.headers_command = Some(command.into()),
            Err(error) => errors.add(location, format!("headers_command: {error}")),
        }
    }
    if let Some(env) = env {
        errors.add(env.location, "env is for a command");
    }
    if let Some(passed_env) = passed_env {
        errors.add(passed_env.location, "pass_env is for a command");
    }
    if let Some(start_timeout) = start_timeout {
        errors.add(start_timeout.location, "start_timeout is for a command");
    }

    command_settings.reject_if_set(errors);
    let kind = match transport.as_ref().map(|setting| setting.value.as_str()) {
        None | Some("streamable-http") => Upstream::Http,
        Some("sse") => Upstream::HttpSse,
        Some(other) => {
            let known = "neither \"streamable-http\" nor \"sse\"";
            errors.add(
                transport.as_ref().and_then(|setting| setting.location),
                format!("transport {other:?} is {known}"),
            );
            Upstream::Http
        }
    };
    let urls = urls.map(|setting| setting.value).unwrap_or_default();
    let written: Vec<_> = urls.iter().map(|url| url.value.clone()).collect();
    let mut upstreams = parse_upstreams(urls, kind, &Arc::new(settings), base_dir, literals, errors);
    weights::read(table, &written, &mut upstreams, errors);
    upstreams
}

#[derive(Debug, thiserror::Error)]
enum HeadersCommandError {
    #[error("expected a program and its arguments, found an empty array")]
    Empty,
    #[error("all callers share its output, so it can't refer to a request")]
    RefersToRequest,
    #[error("it has no home of its own; for the node's home, write cwd = \"~\"")]
    WorksInHome,
    #[error(transparent)]
    Launch(#[from] LaunchError),
}

fn check_headers_command(command: Option<ChildCommand>) -> Result<ChildCommand, HeadersCommandError> {
    let command = command.ok_or(HeadersCommandError::Empty)?;
    if command.sources().iter().any(ValueSource::is_per_request) {
        return Err(HeadersCommandError::RefersToRequest);
    }
    if command.launch(None, &Default::default())?.cwd == WorkingDir::Home {
        return Err(HeadersCommandError::WorksInHome);
    }
    Ok(command)
}

pub(super) fn parse_upstreams(
    urls: Vec<Located<String>>,
    kind: fn(HttpServer) -> Upstream,
    settings: &Arc<ServerSettings>,
    base_dir: Option<&Path>,
    literals: &mut LiteralReferences,
    errors: &mut ConfigErrors,
) -> Vec<Upstream> {
    let parse = |setting: Located<String>| {
        let base = setting.location.and_then(Location::line).and(base_dir).unwrap_or(Path::new(""));
        let url = UpstreamUrl::expand(&setting.value, base).or_else(|error| {
            // If the text is not a valid URL even with its references escaped, report the original error.
            UpstreamUrl::expand(&literals.escape("upstream", &setting.value, base, setting.location), base)
                .map_err(|_| error)
        });
        url.map_err(|error| errors.add(setting.location, error)).ok()
    };
    let server = |url| HttpServer { url, settings: settings.clone() };
    urls.into_iter().filter_map(parse).map(server).map(kind).collect()
}

pub(super) fn stdio_upstream(
    mut command: ChildCommand,
    location: Option<Location>,
    literals: &mut LiteralReferences,
    errors: &mut ConfigErrors,
) -> Upstream {
    // Check this before the references are escaped, which turns those in the arguments into plain text.
    if command.state.is_shared() {
        for source in command.sources().iter().filter(|source| source.is_per_request()) {
            let message = format!(
                "state = \"shared\" runs one process for all callers, so it can't use ${{{source}}}: \
                 remove the reference, or use state = \"caller\""
            );
            errors.add(location, message);
        }
    }

    literals.escape_command(&mut command, location);
    command.request_keys = caller_values::keys(command.sources().iter()).collect();
    if let Err(error) = command.launch(None, &Default::default()) {
        errors.add(location, error);
    }
    Upstream::Stdio(command.into())
}

/// Builds a command with default settings. Returns `None` if `words` is empty.
pub(super) fn child_command(words: Vec<String>) -> Option<ChildCommand> {
    let mut words = words.into_iter();
    Some(ChildCommand {
        program: words.next()?,
        arguments: words.collect(),
        start_timeout: START_TIMEOUT_DEFAULT,
        ..ChildCommand::default()
    })
}
