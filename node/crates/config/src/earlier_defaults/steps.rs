//! Tells which settings lead a route back to the places that the earlier defaults have given its data.

use crate::sandbox::hidden_path_below;
use crate::{Config, Route};
use ringway_text::escape_unprintable;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The earlier defaults that differ from today's for one route, because the route lacks their settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct EarlierDefaults {
    /// The earlier value of `home`.
    pub(crate) home: Option<&'static str>,
    pub(crate) uses_node_cwd: bool,
    pub(crate) shares_affinity_keys: bool,
    /// Whether the package ran from its launcher's cache, where a server may keep data beside its code.
    pub(crate) runs_launcher: bool,
    pub(crate) writes_node_home: bool,
}

/// What the operator must do so that one route finds its data where the earlier defaults have put it.
#[derive(Debug)]
pub(super) struct RouteSteps {
    pub(super) path: String,
    /// TOML for the route's table. A step that is no setting is a comment.
    pub(super) lines: Vec<String>,
}

impl Config {
    /// Returns the steps of each route that has any, unless the operator has accepted today's defaults. `node_cwd` is
    /// the node's working directory.
    pub(super) fn steps_to_earlier_data(&self, node_cwd: &Path) -> Vec<RouteSteps> {
        let steps = self.routes.iter().filter_map(|route| {
            let defaults = self.earlier_defaults.get(&route.id)?;
            let mut lines = defaults.settings(node_cwd);
            lines.extend(defaults.restrictions(route, node_cwd));
            lines.extend(folder_renames(route));
            (!lines.is_empty()).then(|| RouteSteps { path: route.path.clone(), lines })
        });
        steps.collect()
    }
}

impl EarlierDefaults {
    fn settings(&self, node_cwd: &Path) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(home) = self.home {
            lines.push(format!("home = \"{home}\""));
        }
        if self.uses_node_cwd {
            lines.push(format!("cwd = {}  # if the node has run in this directory", as_toml(node_cwd)));
        }
        if self.shares_affinity_keys {
            lines.push("affinity_per_caller = false".to_owned());
        }
        if self.runs_launcher {
            lines.push("install = false".to_owned());
        }
        if self.writes_node_home {
            lines.push("read_only_home = false".to_owned());
        }
        lines
    }

    /// Names the earlier places that the route's sandbox would restrict.
    fn restrictions(&self, route: &Route, node_cwd: &Path) -> Vec<String> {
        let Some(command) = route.command().filter(|command| command.is_sandboxed) else { return Vec::new() };
        let mut places = BTreeSet::new();
        if self.home == Some("shared") {
            places.extend(std::env::home_dir().and_then(|home| home.canonicalize().ok()));
        }
        if self.uses_node_cwd {
            places.insert(node_cwd.to_owned());
        }

        let sandbox = command.server_sandbox();
        let describe = |dir: &PathBuf| {
            let (hidden, dir) = (hidden_path_below(&sandbox, dir)?, dir.display());
            Some(comment(&format!(
                "if the server creates files directly in {dir}, move the node's files, such as {}, out of there",
                hidden.display()
            )))
        };
        let mut lines = Vec::from_iter(places.iter().filter_map(describe));
        if self.uses_node_cwd {
            let path = as_toml(node_cwd);
            lines.push(if command.allowed_paths.writable.is_empty() {
                format!("writable = [{path}]")
            } else {
                comment(&format!("add {path} to writable"))
            });
        }
        lines
    }
}

fn folder_renames(route: &Route) -> impl Iterator<Item = String> {
    let renames = route.command().into_iter().flat_map(|command| command.unencoded_folders());
    renames
        .map(|(present, encoded)| comment(&format!("rename {} to {}", present.display(), encoded.display())))
}

fn as_toml(path: &Path) -> toml::Value {
    crate::as_plain_text(&path.to_string_lossy()).into()
}

fn comment(step: &str) -> String {
    format!("# {}", escape_unprintable(step))
}

#[cfg(test)]
mod tests {
    use crate::{Flags, load};

    const USERS: &str = "auth.header = 'U'\nsandbox = false";
    const HOME: &str = r#"home = "shared""#;
    const CWD: &str = r#"cwd = "/usr"  # if the node has run in this directory"#;

    fn lines(top: &str, route: &str) -> Vec<String> {
        let text = format!("{top}\n[[route]]\npath = '/a'\n{route}");
        let config = load(Some(("/node.toml".as_ref(), &text)), Flags::default()).expect(&text);
        config.steps_to_earlier_data("/usr".as_ref()).into_iter().flat_map(|steps| steps.lines).collect()
    }

    #[test]
    fn named_lines_or_the_edition_settle_a_route() {
        for (top, route, expected) in [
            (USERS, "upstream = 'http://127.0.0.1:1/mcp'", &[][..]),
            ("", "command = 'sh'", &[HOME]),
            ("", "command = 'sh'\nenv.HOME = '/srv'", &[]),
            ("", "command = 'sh'\nstate = true", &[HOME, CWD]),
            ("", "command = ['/absent/npx', 'a']", &[HOME, "install = false"]),
            (USERS, "command = 'sh'", &[HOME, CWD]),
            (USERS, "command = 'sh'\nhome = 'private'\ncwd = '{home}'", &[]),
            (USERS, "command = 'sh'\naffinity.header = 'Mcp-Param-A'", &[HOME, CWD]),
            (
                USERS,
                "command = 'sh'\naffinity.header = 'Mcp-Param-A'\nstate = true",
                &[HOME, CWD, "affinity_per_caller = false"],
            ),
        ] {
            assert_eq!(lines(top, route), expected, "{route}");
            assert_eq!(lines(top, &format!("{route}\n{}", expected.join("\n"))), [""; 0], "{route}");
            assert_eq!(lines(&format!("edition = '2027.3'\n{top}"), route), [""; 0], "{route}");
        }
    }

    #[test]
    fn folder_of_an_encoded_name_must_be_renamed() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let parent = dir.path().canonicalize()?;
        for name in ["ann", "auth0|1", "auth0~7C2"] {
            std::fs::create_dir(parent.join(name))?;
        }
        let parent = parent.display();
        let route =
            format!("command = 'sh'\nhome = 'shared'\ncwd = '/'\nenv.A = '{parent}/${{caller:name}}'");
        assert_eq!(lines(USERS, &route), [format!("# rename {parent}/auth0|1 to {parent}/auth0~7C1")]);
        Ok(())
    }
}
