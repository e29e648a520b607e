//! Decides what a sandboxed server may write, and what it may read in the node's home.
//!
//! This module adds the route's `readable` and `writable` to its [named paths](super::named_paths). At each start, the
//! server also gets its own directories and [what it needs to run](super::runtime_paths).

use super::named_files::classify_files;
use super::named_paths::{WrittenPath, contains_node_home, is_code};
use super::node_home::node_home_dirs;
use super::raw::{ConfigErrors, Located};
use super::{ChildCommand, HomeMode, in_node_home};
use ringway_os::sys::{Access, AllowList, Sandbox, real_path};
use std::path::{Path, PathBuf};

/// A route's settings for its allow list. The paths are as written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedPaths {
    pub readable: Vec<String>,
    pub writable: Vec<String>,
    pub is_traced: bool,
}

pub(super) type PathList = Located<Vec<Located<String>>>;

impl ChildCommand {
    /// Returns the valid entries of `readable` or `writable`.
    pub(super) fn check_listed_paths(
        &self,
        key: &str,
        list: Option<&PathList>,
        errors: &mut ConfigErrors,
    ) -> Vec<String> {
        let mut valid = Vec::new();
        for Located { value, location } in list.iter().flat_map(|list| &list.value) {
            if value.trim().is_empty()
                || value.starts_with(['{', ' '])
                || value.starts_with("$HOME")
                || value.contains('*')
            {
                let expected = r#"the path of a file or directory, such as "/srv/data" or "~/data""#;
                errors.add(*location, format!("{key}: {value:?} is not {expected}"));
            } else if let Err(error) = self.check_listed_path(value) {
                errors.add(*location, format!("{key}: {error}"));
            } else {
                valid.push(value.clone());
            }
        }
        valid
    }

    pub(super) fn add_allow_list(&self, sandbox: &mut Sandbox) {
        let paths = &self.allowed_paths;
        let listed = |text: &String| WrittenPath::new(&self.expand_path(text, None).ok()?, "");
        let [readable, writable] =
            [&paths.readable, &paths.writable].map(|texts| Vec::from_iter(texts.iter().filter_map(listed)));
        let mut list = AllowList {
            readable: readable.iter().flat_map(|path| [path.real.clone(), path.link.clone()]).collect(),
            writable: writable.iter().map(|path| path.real.clone()).collect(),
            is_traced: paths.is_traced,
            ..AllowList::default()
        };

        let linked = self.home.files.iter().filter_map(|file| in_node_home(file)?.canonicalize().ok());
        let implied = linked.chain(self.implied_sockets()).filter_map(|path| WrittenPath::new(&path, ""));
        let written = Vec::from_iter(self.written_paths().into_iter().chain(implied));
        let links = readable.iter().chain(&writable).chain(&written).filter(|named| named.path != named.real);
        list.links = links.map(|named| (named.path.clone(), named.real.clone())).collect();
        for WrittenPath { real, link, .. } in &written {
            if real.ends_with("*") {
                list.readable
                    .extend(real.parent().filter(|dir| !contains_node_home(dir)).map(Path::to_owned)); // as in Java's class path
            } else if is_code(real) || list.readable.iter().any(|tree| real.starts_with(tree)) {
                list.readable.extend([real.clone(), link.clone()]);
            } else {
                list.writable.insert(real.clone());
            }
        }

        if !self.has_read_only_home {
            list.writable.extend(node_home_dirs());
        } else if matches!(self.home.mode, HomeMode::Private | HomeMode::FromEnv) {
            list.closed.extend(node_home_dirs());
        }
        if self.has_read_only_home && self.hides_registry_credentials() {
            let named = AllowList { closed: ["/".into()].into(), ..list.clone() };
            let is_exposed = |file: PathBuf| !list.is_closed(&file) && !named.permits(&file, Access::Read);
            sandbox.files.extend(
                self.registry_credential_files().filter(|file| real_path(file).is_none_or(is_exposed)),
            );
        }
        classify_files(&mut list, &written, sandbox);
        sandbox.allowed = Some(list);
    }

    /// Returns a script or a `readable` path that lies in a writable directory, and that directory. Landlock can't
    /// make an exception within a tree.
    pub(super) fn unprotected_path(&self, list: &AllowList) -> Option<(PathBuf, PathBuf)> {
        list.writable.iter().find_map(|dir| {
            // A launcher may change into the directory, as `uv --directory` does.
            let words = self.arguments.iter().flat_map(|text| text.split_whitespace());
            let scripts = words.map(|word| dir.join(word)).filter(|path| path.exists() && is_code(path));
            let path = list
                .readable
                .iter()
                .cloned()
                .chain(scripts)
                .find(|path| path != dir && path.starts_with(dir))?;
            Some((path, dir.clone()))
        })
    }

    /// Returns the sockets that the program `docker` and the variable `DISPLAY` stand for.
    fn implied_sockets(&self) -> Vec<PathBuf> {
        let mut sockets = Vec::new();
        if Path::new(&self.program).ends_with("docker") {
            let host = std::env::var("DOCKER_HOST").unwrap_or_default();
            sockets.push(host.strip_prefix("unix://").unwrap_or("/var/run/docker.sock").to_owned());
        }
        if let Some(display) = self.operator_variables().get("DISPLAY")
            && let Some(number) = display.split([':', '.']).nth(1)
        {
            sockets.push(format!("/tmp/.X11-unix/X{number}"));
        }
        sockets.iter().flat_map(std::fs::canonicalize).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::{ConfigErrors, Flags, load};
    use std::path::Path;

    fn writable(settings: &str) -> Result<Vec<String>, ConfigErrors> {
        let text = format!("[[route]]\npath = '/a'\n{settings}");
        let config = load(Some((Path::new("/node.toml"), &text)), Flags::default())?;
        let mut command = (**config.routes[0].command().expect("a command")).clone();
        command.has_read_only_home = true;
        let list = command.server_sandbox().allowed.expect("a list");
        Ok(list.writable.iter().map(|path| path.display().to_string()).collect())
    }

    #[test]
    fn route_grants_the_data_that_it_names() {
        for (settings, expected) in [
            ("command = ['sh', '/d/a b', '--db=sqlite:////d/c.db?mode=rw']", &["/d/a b", "/d/c.db"][..]),
            ("command = ['sh', '/', '/d/a.py', '/bin/sh', 'https://host/d', 'a/b']", &[]),
            ("command = ['sh', '-c', 'exec x >/d/log \"/d/b\"']", &["/d/b", "/d/log"]),
            ("command = 'sh'\nenv = { A = '/d/a,/d/b', PYTHONPATH = '/d/c' }", &["/d/a", "/d/b"]),
            (
                "command = 'sh'\nenv = { A = '/d/user-${header:x}/a', B = '${header:x}/b', C = '/${header:x}' }",
                &["/d"],
            ),
            ("command = ['sh', '{state}/a']\nstate = true", &[]),
            ("command = ['sh', '.', '/d/lib/*']\ncwd = '${env:HOME}'", &[]),
            (
                "command = ['sh', '--exclude', '/d/a', '/d/b', '--deny=/d/c']\nenv.BLOCKED_PATHS = '/d/e'",
                &["/d/b"],
            ),
        ] {
            assert_eq!(writable(settings).expect(settings), expected, "{settings}");
        }
    }

    #[test]
    fn listed_path_must_be_fixed() {
        for path in ["", "/d/*", "{state}/a", "$HOME/a", "/d/${header:x}"] {
            let errors = writable(&format!("command = 'sh'\nwritable = ['{path}']")).expect_err(path);
            assert!(errors.to_string().contains("writable: "), "{errors}");
        }
    }
}
