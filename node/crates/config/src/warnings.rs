//! Warnings about the routes of a valid configuration.

use super::home::HOME_PLACEHOLDER;
use super::rule_conflicts::find_conflicts;
use super::template::STATE_PLACEHOLDER;
use super::{Config, Route};
use std::path::Path;
use std::sync::Arc;

const NO_ROUTES: &str =
    "there is no route, so clients get 404: add a [[route]], --upstream URL or -- COMMAND";

pub(super) fn find(config: &Config) -> impl Iterator<Item = String> {
    let routes = &config.routes;
    let no_routes = routes.is_empty().then(|| NO_ROUTES.to_owned());
    ineffective_rules(routes)
        .chain(routes.iter().filter_map(|route| only_deny_rules(route)))
        .chain(routes.iter().filter_map(|route| placeholder_without_state(route)))
        .chain(routes.iter().filter_map(|route| path_outside_working_dir(route)))
        .chain(routes.iter().flat_map(|route| home_warnings(route)))
        .chain(routes.iter().filter_map(|route| data_in_package_cache(route)))
        .chain(routes.iter().filter_map(|route| crate::package::as_written_warning(route)))
        .chain(routes.iter().filter_map(|route| literal_wildcard(route)))
        .chain(missing_programs(routes))
        .chain(routes.iter().filter_map(|route| unused_spares(route)))
        .chain(crate::access::audience_warnings(routes))
        .chain(no_routes)
}

pub(super) fn unenforced_memory_limit(config: &Config) -> Option<String> {
    let mut commands = config.routes.iter().filter_map(|route| route.command());
    let is_set =
        config.new_sessions.memory_max.is_some() || commands.any(|command| command.memory_max.is_some());
    (is_set && ringway_os::sys::current().memory().is_none()).then(|| {
        "max_memory is not enforced, because Ringway can't measure memory on this system; use max_sessions".to_owned()
    })
}

fn unused_spares(route: &Route) -> Option<String> {
    (route.saves_homes() && route.command()?.spare > 0).then(|| {
        format!(
            "spare has no effect on {}, because a spare can't have its caller's home; if the server keeps no files, add \
             state = false",
            route.path
        )
    })
}

/// Returns a warning for each tool rule that has no effect, although that allows nothing.
fn ineffective_rules(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    routes.iter().flat_map(|route| {
        let conflicts = find_conflicts(route.tools.as_deref().unwrap_or_default());
        conflicts.into_iter().map(|conflict| format!("tools of {}: {conflict}", route.path))
    })
}

fn literal_wildcard(route: &Route) -> Option<String> {
    let rule = if route.speaks_mcp() {
        "only a final /* covers other paths, and only for a Streamable HTTP server"
    } else {
        "a plain HTTP route covers the paths below its own without it"
    };
    route.path.contains('*').then(|| format!("the * in the path {} matches only itself: {rule}", route.path))
}

fn only_deny_rules(route: &Route) -> Option<String> {
    let rules = route.tools.as_deref()?;
    // A rule for `*`, the only pattern that matches the empty name, shows that denying all tools is intended.
    let is_intended = rules.iter().flat_map(|rule| &rule.names).any(|name| name.matches(""));
    (!rules.is_empty() && rules.iter().all(|rule| rule.denies) && !is_intended).then(|| {
        format!("tools of {}: no rule allows a tool; to allow the others, add {{ name = \"*\" }}", route.path)
    })
}

fn placeholder_without_state(route: &Route) -> Option<String> {
    let command = route.command().filter(|command| command.state.scope.is_none())?;
    let mut values = command.arguments.iter().chain(command.env.values());
    values.any(|value| value.contains(STATE_PLACEHOLDER)).then(|| {
        format!("command of {}: {STATE_PLACEHOLDER} is replaced only if the route sets state", route.path)
    })
}

/// Warns of a relative path to one of the node's files, which a server with its own working directory will not find.
fn path_outside_working_dir(route: &Route) -> Option<String> {
    let command = route.command()?;
    let place = match command.cwd.as_deref()? {
        STATE_PLACEHOLDER => "state folder",
        HOME_PLACEHOLDER => "own home",
        _ => return None,
    };
    // A single word that names a directory is more likely a subcommand, such as `build`.
    let exists_in = |dir: &Path, path: &Path| {
        dir.join(path).is_file() || (path.components().count() > 1 && dir.join(path).is_dir())
    };
    let program = Some(&command.program).filter(|program| program.contains('/'));
    let path = program.into_iter().chain(&command.arguments).map(Path::new).find(|path| {
        path.is_relative() && (exists_in(Path::new(""), path) || exists_in(&command.base, path))
    })?;
    Some(format!(
        "command of {}: {} is relative, but the server starts in its {place}; write an absolute path, or set cwd",
        route.path,
        path.display()
    ))
}

/// By default, server-memory writes beside its own code, where neither a home nor a sandbox keeps users apart.
fn data_in_package_cache(route: &Route) -> Option<String> {
    let command = route.command().filter(|_| route.auth.is_some() || route.keeps_state())?;
    let mut words = command.arguments.iter().chain([&command.program]);
    let has_path = command.written_variable("MEMORY_FILE_PATH").is_some();
    (!has_path && words.any(|word| word.contains("server-memory"))).then(|| {
        format!(
            "command of {}: server-memory keeps one unsaved file for all users; add \
             env.MEMORY_FILE_PATH = \"{HOME_PLACEHOLDER}/graph.jsonl\"",
            route.path
        )
    })
}

fn home_warnings(route: &Route) -> impl Iterator<Item = String> {
    let warnings = route.command().into_iter().flat_map(|command| command.home_warnings());
    warnings.map(|warning| format!("command of {}: {warning}", route.path))
}

/// Returns a warning for each route whose program can't be started.
fn missing_programs(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    routes.iter().filter_map(|route| {
        Some(format!("command of {}: {}", route.path, route.upstreams.first()?.program()?.program_warning()?))
    })
}

#[cfg(test)]
mod tests {
    use crate::{Flags, load};
    use std::path::Path;

    #[test]
    fn warns_of_files_outside_the_state_folder() {
        for (argument, warning) in [("bin/sh", "bin/sh is relative"), ("server-memory", "for all users")] {
            let text = format!("[[route]]\npath = '/a'\ncommand = ['sh', '{argument}']\nstate = true");
            let config = load(Some((Path::new("/node.toml"), &text)), Flags::default()).expect("valid");
            assert!(config.warnings[0].contains(warning));
        }
    }

    #[test]
    fn warns_of_settings_that_cannot_work() {
        for (settings, warning) in [
            ("env = { FILE = '{state}/a' }", Some("only if the route sets state")),
            ("env = { FILE = '{state}/a' }\nstate = true", None),
            ("env = { HOME = '/srv' }", Some("the same HOME")),
            ("env = { HOME = '/srv' }\nhome = 'shared'", None),
            ("home_files = ['~/.no-such-file']", Some("has no .no-such-file")),
            ("tools = [{ name = 'drop', deny = true }]", Some("no rule allows")),
            ("tools = [{ name = 'drop', deny = true }, { name = '*' }]", None),
        ] {
            let text = format!("[[route]]\npath = '/a'\ncommand = ['sh']\n{settings}");
            let config = load(Some((Path::new("/node.toml"), &text)), Flags::default()).expect("valid");
            let found: String = super::find(&config).collect();
            assert!(warning.map_or(found.is_empty(), |part| found.contains(part)), "{settings}: {found}");
        }
    }
}
