//! The name under which a route keeps the states that outlive sessions. It is the route's path, unless the route sets
//! `state_name`.

use super::raw::{ConfigErrors, ConfigTable};
use super::routes::check_path;
use super::{ChildCommand, Route, Upstream};
use proto::id::RouteId;
use std::sync::Arc;

impl ChildCommand {
    /// Returns the state name of the route at `path`, which has this command.
    pub fn state_name_or<'a>(&'a self, path: &'a str) -> &'a str {
        self.state_name.as_deref().unwrap_or(path)
    }
}

impl Route {
    /// Returns the name in the ids and labels of the route's callers' states, or of its shared state.
    pub fn state_name(&self) -> &str {
        self.command().map_or(&self.path, |command| command.state_name_or(&self.path))
    }

    /// Returns the path and the state name. Operators may use either to refer to the route's states.
    pub fn names(&self) -> [&str; 2] {
        [&self.path, self.state_name()]
    }

    pub fn is_named(&self, name: &str) -> bool {
        self.names().contains(&name)
    }
}

pub(super) fn read(table: &mut ConfigTable<'_>, route: &mut Route, errors: &mut ConfigErrors) {
    let Some(name) = table.take_string("state_name", errors) else { return };
    if route.command().is_none() {
        return errors.add(name.location, "state_name is for a command");
    }
    check_path("state_name", &name, errors);

    // Writing out the default must neither restart servers nor change the fingerprint.
    let name = Some(name.value).filter(|name| *name != route.path);
    for command in route.upstreams.iter_mut().filter_map(Upstream::program_mut) {
        Arc::make_mut(command).state_name.clone_from(&name);
    }
    route.has_written_state_name = true;
}

/// Reports a name that would refer to the states of two routes. Any command counts, because its server may offer state
/// by the capability.
pub(super) fn check_unique(routes: &[Route], errors: &mut ConfigErrors) {
    // Compare ids, because nodes identify state names by id.
    let is_same = |one: &str, other: &str| RouteId::from_path(one) == RouteId::from_path(other);
    let commands: Vec<_> = routes.iter().filter(|route| route.command().is_some()).collect();
    for (index, route) in commands.iter().enumerate() {
        for earlier in commands[..index].iter().filter(|earlier| earlier.id != route.id) {
            let (one, other, name) = (&earlier.path, &route.path, route.state_name());
            if is_same(earlier.state_name(), name) {
                let remedy = "each needs its own state_name, which defaults to the path";
                errors.add(
                    None,
                    format!("the routes {one:?} and {other:?} both name their state {name:?}: {remedy}"),
                );
            } else if earlier.state_name() == other || name == one {
                let (named, path) = if name == one { (other, one) } else { (one, other) };
                errors.add(
                    None,
                    format!("{named}: state_name {path:?} is the path of another route with a command"),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigErrors, Flags, SharedSettings, load};
    use proto::id::Principal;

    const SHARED: &str = "command = 'sh'\nstate = 'shared'";
    const HTTP: &str = "upstream = 'http://127.0.0.1:1/mcp'";

    /// Loads routes that are given as a path, settings and a state name.
    fn config(routes: &[(&str, &str, Option<&str>)]) -> Result<Config, ConfigErrors> {
        let mut text = String::new();
        for (path, settings, name) in routes {
            text += &format!("[[route]]\npath = '{path}'\n{settings}\n");
            text.extend(name.map(|name| format!("state_name = '{name}'\n")));
        }
        load(Some(("/node.toml".as_ref(), &text)), Flags::default())
    }

    #[test]
    fn state_name_defaults_to_the_path() {
        let routes = [("/a", SHARED, None), ("/new", SHARED, Some("/mcp")), ("/mcp", HTTP, None)];
        let routes = config(&routes).expect("valid").routes;
        assert_eq!(routes[0].names(), ["/a", "/a"]);
        assert_eq!(routes[1].names(), ["/new", "/mcp"]);
    }

    #[test]
    fn only_another_name_changes_the_fingerprint() {
        let settings =
            |name| SharedSettings::new(&config(&[("/a", SHARED, name)]).expect("valid").routes).routes;
        assert_eq!(settings(Some("/a")), settings(None));
        assert_ne!(settings(Some("/b")), settings(None));
    }

    #[test]
    fn callers_home_follows_the_state_name() {
        let home = |path, name| {
            let settings = "command = 'sh'\nstate = true\nhome = 'overlay'\nsandbox = false\nauth = { header = 'X-User' }";
            let routes = config(&[(path, settings, name)]).expect("valid").routes;
            let mut command = (**routes[0].command().expect("a command")).clone();
            command.home.is_per_caller = true;
            command.home_plan(path, Some(Principal([1; 16])), None).expect("a home").path.expect("a path")
        };
        assert_eq!(home("/new", Some("/mcp")), home("/mcp", None));
        assert_ne!(home("/new", None), home("/mcp", None));
    }

    #[test]
    fn mistakes_name_their_cause() {
        let renamed = ("/new", SHARED, Some("/mcp"));
        for (routes, expected) in [
            (&[("/a", HTTP, Some("/b"))][..], "state_name is for a command"),
            (&[("/a", SHARED, Some("notes"))], r#"state_name "notes" is not of the form /name"#),
            (&[renamed, ("/mcp", SHARED, None)], r#""/new" and "/mcp" both name their state "/mcp""#),
            (&[renamed, ("/b", SHARED, Some("/mcp"))], r#""/new" and "/b" both name their state "/mcp""#),
            (&[renamed, ("/mcp", SHARED, Some("/b"))], r#"/new: state_name "/mcp" is the path of another"#),
            (&[("/mcp", SHARED, Some("/b")), renamed], r#"/new: state_name "/mcp" is the path of another"#),
        ] {
            let errors = config(routes).expect_err(expected);
            assert!(errors.0.len() == 1 && errors.to_string().contains(expected), "{errors}");
        }
    }
}
