//! Refuses the settings with which folders can't be private, and warns of those that share the folders.

use super::Setting;
use crate::named_paths::contains_node_home;
use crate::raw::ConfigErrors;
use crate::runtime_paths::is_runtime_variable;
use crate::separation::callers_choose_process;
use crate::{Auth, ChildCommand, Route, check_dir};
use ringway_os::sys::real_path;
use ringway_text::{escape_unprintable, join_list};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Says where a route's callers have their folders.
pub fn describe_private_folders(route: &Route) -> Option<String> {
    let parents = join_list(route.command()?.folder_parents().iter().map(|parent| parent.display()));
    (!parents.is_empty())
        .then(|| format!("each user of {} has a folder in {}", route.path, escape_unprintable(&parents)))
}

pub(crate) fn check(routes: &[Route], state_dir: &Path, errors: &mut ConfigErrors) {
    let commands = || routes.iter().filter_map(|route| Some((route, route.command()?)));
    let all_parents: BTreeSet<_> = commands().flat_map(|(_, command)| command.folder_parents()).collect();
    for (route, command) in commands() {
        if let Err(error) = command.folder_paths() {
            errors.add(None, format!("{}: {error}", route.path));
        }
        let parents = command.folder_parents();
        if parents.is_empty() {
            continue;
        }
        let misplaced = parents.iter().filter_map(|parent| misplaced_parent(parent, &all_parents, state_dir));
        for problem in misplaced.chain(shared_process(route, command)).chain(code_in_folder(command)) {
            errors.add(None, format!("{}: {problem}", route.path));
        }
    }
}

/// A caller with the right name would own whatever else the parent contains.
fn misplaced_parent(parent: &Path, all_parents: &BTreeSet<PathBuf>, state_dir: &Path) -> Option<String> {
    let conflict = if contains_node_home(parent) {
        "contains the node's home".to_owned()
    } else if real_path(state_dir).is_some_and(|state_dir| overlap(parent, &state_dir)) {
        "overlaps state_dir".to_owned()
    } else {
        let inner = all_parents.iter().find(|other| *other != parent && other.starts_with(parent))?;
        format!("contains the folders in {}", inner.display())
    };
    Some(format!("the callers' folders need a directory of their own, but {} {conflict}", parent.display()))
}

fn shared_process(route: &Route, command: &ChildCommand) -> Option<String> {
    let setting = if command.state.is_shared() {
        "state = \"shared\""
    } else if callers_choose_process(route) && !command.has_affinity_per_caller {
        "affinity_per_caller = false"
    } else {
        return None;
    };
    Some(format!("with {setting}, callers share a process, so a path can't have ${{caller:name}}"))
}

/// A sandbox allows the real paths of a server's code, so a link in the folder would open any path.
fn code_in_folder(command: &ChildCommand) -> Option<String> {
    let works_in_folder = command.cwd.as_ref().is_some_and(|text| command.names_folder(text, Setting::Cwd));
    let program = command.template(&command.program).expand(None).unwrap_or_default();
    if works_in_folder && program.contains('/') && !program.starts_with('/') {
        return Some("the program can't be in a caller's folder; write its absolute path".to_owned());
    }
    let mut variables = command.env.iter().filter(|(name, _)| is_runtime_variable(name));
    let (name, _) = variables.find(|(_, text)| command.names_folder(text, Setting::Variable))?;
    Some(format!("env: {name} locates the server's code, so it can't name a caller's folder"))
}

/// The parents must have been registered as hidden resources.
pub(crate) fn warnings(routes: &[Arc<Route>]) -> Vec<String> {
    let mut routes_by_parent = BTreeMap::<_, Vec<&Route>>::new();
    for route in routes {
        for parent in route.command().iter().flat_map(|command| command.folder_parents()) {
            routes_by_parent.entry(parent).or_default().push(route);
        }
    }

    let mut warnings = Vec::new();
    for (parent, users) in &routes_by_parent {
        let shown = parent.display();
        let exposures = routes.iter().filter_map(|route| exposure(route)).chain(namesakes(users));
        warnings.extend(exposures.map(|cause| format!("the folders in {shown} are not private: {cause}")));
        warnings.extend(routes.iter().filter_map(|route| restricted_path(route, parent)));
        if !parent.is_dir() && check_dir(parent).is_err() {
            warnings
                .push(format!("{shown} is missing, and this user can't create it for the callers' folders"));
        }
    }
    warnings
}

/// Says why a route's servers reach other callers' folders.
fn exposure(route: &Route) -> Option<String> {
    (!route.command()?.is_sandboxed).then(|| format!("the servers of {} have no sandbox", route.path))
}

/// Warns of a named path above or inside `parent`, which the sandbox does not allow as a whole.
fn restricted_path(route: &Route, parent: &Path) -> Option<String> {
    let list = route.command()?.server_sandbox().allowed?;
    let path = list.writable.iter().chain(&list.readable).find(|path| overlap(path, parent))?;
    let limit = if path.starts_with(parent) { "use" } else { "list, add or remove entries directly in" };
    Some(format!(
        "the servers of {} can't {limit} {}, because the sandbox hides the callers' folders in {}; keep the folders in a \
         separate directory",
        route.path,
        path.display(),
        parent.display()
    ))
}

/// A name is unique only among the API keys, at one issuer, or in one header.
fn namesakes(routes: &[&Route]) -> Option<String> {
    let mut sources = BTreeSet::new();
    for route in routes {
        match route.auth.as_deref() {
            Some(Auth::ApiKeys(..)) => _ = sources.insert("API keys".to_owned()),
            Some(Auth::Header(header)) => _ = sources.insert(format!("the header {header}")),
            Some(Auth::Jwt(_)) | None => {}
        }
        sources.extend(route.jwt().map(|jwt| jwt.issuer.to_string()));
    }
    (sources.len() > 1)
        .then(|| format!("callers from {} share a folder if their names are equal", join_list(sources)))
}

fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}
