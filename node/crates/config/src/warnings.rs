//! Warnings about the routes of a valid configuration.

use super::Route;
use super::rule_conflicts::find_conflicts;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Returns all warnings. The routes' confidential variables must have been registered.
pub(super) fn find(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    ineffective_rules(routes).chain(missing_programs(routes)).chain(withheld_variables(routes))
}

/// Returns a warning for each tool rule that has no effect.
fn ineffective_rules(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    routes.iter().flat_map(|route| {
        let conflicts = find_conflicts(route.tools.as_deref().unwrap_or_default());
        conflicts.into_iter().map(|conflict| format!("tools of {}: {conflict}", route.path))
    })
}

/// Returns a warning for each route whose program can't be started.
fn missing_programs(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    routes.iter().filter_map(|route| {
        Some(format!("command of {}: {}", route.path, route.command()?.program_warning()?))
    })
}

/// Returns a warning for each variable of the node that a stdio server does not inherit because another route refers
/// to the variable.
fn withheld_variables(routes: &[Arc<Route>]) -> impl Iterator<Item = String> {
    let mut paths_by_name: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for route in routes {
        let Some(command) = route.command() else { continue };
        for name in command.withheld_variables() {
            if std::env::var_os(&name).is_some() && !command.env.contains_key(&name) {
                paths_by_name.entry(name).or_default().push(&route.path);
            }
        }
    }
    paths_by_name.into_iter().map(|(name, paths)| {
        format!(
            "the variable {name} is withheld from the command of {}, because another route refers to it; \
             if a command needs it, add env = {{ {name} = \"${{env:{name}}}\" }}",
            paths.join(", ")
        )
    })
}
