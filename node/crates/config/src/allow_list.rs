//! Decides what a sandboxed server may read and write.
//!
//! A server gets its route's `readable`, `writable` and `home_files`, and the code that its command names. At each start,
//! it also gets its own directories and [what it needs to run](super::runtime_paths).

use super::named_files::classify_files;
use super::named_paths::{WrittenPath, contains_node_home, is_code};
use super::node_home::node_home_dirs;
use super::raw::{ConfigErrors, Located};
use super::{ChildCommand, HomeMode, as_plain_text, in_node_home};
use ringway_os::sys::{Access, AllowList, Sandbox, real_path};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// A route's settings for its allow list. The paths are as written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedPaths {
    pub readable: Vec<String>,
    pub writable: Vec<String>,
    pub ports: BTreeSet<u16>,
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
        let [readable, writable] = [&paths.readable, &paths.writable].map(|texts| self.resolve_listed(texts));
        let mut list = AllowList {
            readable: readable.iter().flat_map(|path| [path.real.clone(), path.link.clone()]).collect(),
            writable: writable.iter().map(|path| path.real.clone()).collect(),
            is_traced: paths.is_traced,
            ..AllowList::default()
        };

        let linked = self.home.files.iter().filter_map(|file| in_node_home(file)?.canonicalize().ok());
        let implied =
            Vec::from_iter(linked.chain(self.implied_sockets()).filter_map(|path| WrittenPath::new(&path)));
        let links = readable.iter().chain(&writable).chain(&implied).filter(|named| named.path != named.real);
        list.links = links.map(|named| (named.path.clone(), named.real.clone())).collect();
        for WrittenPath { real, link, .. } in implied {
            if is_code(&real) || list.readable.iter().any(|tree| real.starts_with(tree)) {
                list.readable.extend([real, link]);
            } else {
                list.writable.insert(real);
            }
        }

        let overlaps_own = |path: &PathBuf| {
            list.readable
                .iter()
                .chain(&list.writable)
                .any(|own| own.starts_with(path) || path.starts_with(own))
        };
        list.foreign =
            self.private.snapshot().writable.into_iter().filter(|path| !overlaps_own(path)).collect();

        for WrittenPath { path, real, link } in self.written_paths() {
            if real.ends_with("*") {
                // As in Java's class path.
                list.readable.extend(
                    real.parent().filter(|dir| has_jar(dir) && !contains_node_home(dir)).map(Path::to_owned),
                );
            } else if is_code(&real) {
                list.links.extend((path != real).then(|| (path, real.clone())));
                list.readable.extend([real, link]);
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
        let directories =
            writable.into_iter().filter(|named| named.path.as_os_str().as_encoded_bytes().ends_with(b"/"));
        classify_files(&mut list, &Vec::from_iter(directories.map(|named| named.real)), sandbox);
        sandbox.allowed = Some(list);
    }

    /// Returns the list that the route has with a sandbox.
    pub(super) fn allow_list(&self) -> AllowList {
        let mut sandbox = Sandbox::default();
        self.add_allow_list(&mut sandbox);
        sandbox.allowed.unwrap_or_default()
    }

    fn resolve_listed(&self, texts: &[String]) -> Vec<WrittenPath> {
        texts.iter().filter_map(|text| WrittenPath::new(&self.expand_path(text, None).ok()?)).collect()
    }

    /// Returns the real paths in `writable` that all callers share.
    pub(super) fn writable_paths(&self) -> impl Iterator<Item = PathBuf> + use<> {
        self.resolve_listed(&self.allowed_paths.writable).into_iter().map(|named| named.real)
    }

    /// Returns the paths of data that the command names, but that its sandbox would not allow.
    pub(super) fn unlisted_paths(&self) -> BTreeSet<PathBuf> {
        let list = self.allow_list();
        let is_listed =
            |real: &Path| list.readable.iter().chain(&list.writable).any(|tree| real.starts_with(tree));
        // The system's files are settings and devices, but `/opt` also holds data.
        let is_of_system =
            |real: &Path| (!list.is_closed(real) && !real.starts_with("/opt")) || real.starts_with("/dev");
        // A path without an existing directory is as likely that of a URL, or a secret.
        let is_on_disk = |real: &Path| real.ancestors().any(|step| step.parent().is_some() && step.exists());

        let mut named = self.written_paths();
        named.retain(|it| {
            !is_listed(&it.real) && !is_of_system(&it.real) && is_on_disk(&it.real) && !it.real.ends_with("*")
        });
        let is_outermost = |it: &&WrittenPath| {
            !named.iter().any(|other| it.real != other.real && it.real.starts_with(&other.real))
        };
        named.iter().filter(is_outermost).map(|it| it.path.components().collect()).collect()
    }

    /// Returns the line that gives a sandboxed server the paths that its command names.
    pub(super) fn path_advice(&self) -> Option<String> {
        let paths = if self.is_sandboxed { self.unlisted_paths() } else { return None };
        let texts = Vec::from_iter(
            paths.iter().map(|path| toml::Value::from(as_plain_text(&path.to_string_lossy())).to_string()),
        );
        (!texts.is_empty()).then(|| {
            format!(
                "the sandbox does not allow all paths that the route names; if all its users may share them, add \
                 `writable = [{}]` to the route, or the same as `readable`",
                texts.join(", ")
            )
        })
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

fn has_jar(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().extension() == Some("jar".as_ref()))
}

#[cfg(test)]
mod tests {
    use crate::{ChildCommand, ConfigErrors, Flags, load};
    use std::path::Path;

    fn command(settings: &str) -> Result<ChildCommand, ConfigErrors> {
        let text = format!("[[route]]\npath = '/a'\n{settings}");
        let config = load(Some((Path::new("/node.toml"), &text)), Flags::default())?;
        let command = (**config.routes[0].command().expect("a command")).clone();
        Ok(ChildCommand { has_read_only_home: true, ..command })
    }

    #[test]
    fn named_path_is_reported_and_never_granted() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let dir = dir.path().canonicalize()?.display().to_string();
        for (settings, expected) in [
            ("command = ['sh', '/d/a b', '--db=sqlite:////d/c.db?mode=rw']", &["/d/a b", "/d/c.db"][..]),
            (
                "command = ['sh', '/', '/d/a.py', '/bin/sh', '/etc/hosts', 'https://host/d', 'a/b', '/v1/api']",
                &[],
            ),
            ("command = ['sh', '-c', 'exec x >/d/log \"/d/b\"']", &["/d/b", "/d/log"]),
            ("command = 'sh'\nenv = { A = '/d/a,/d/b', PYTHONPATH = '/d/c' }", &["/d/a", "/d/b"]),
            (
                "command = 'sh'\nenv = { A = '/d/user-${header:x}/a', B = '${header:x}/b', C = '/${header:x}' }",
                &["/d"],
            ),
            ("command = ['sh', '{state}/a', '{home}/b']\nstate = true", &[]),
            ("command = ['sh', '.', '/d/lib/*']\ncwd = '${env:HOME}'", &[]),
            ("command = ['sh', '--read-only', '/d/a', '--deny', '/d/b', '/d/b/c']", &["/d/a", "/d/b"]),
        ] {
            let mut command = command(&settings.replace("/d/", &format!("{dir}/"))).expect(settings);
            let list = command.server_sandbox().allowed.expect("a list");
            assert!(
                list.writable.is_empty() && list.readable.iter().all(|path| super::is_code(path)),
                "{settings}"
            );
            let unlisted = command
                .unlisted_paths()
                .into_iter()
                .map(|path| path.display().to_string().replace(&dir, "/d"));
            assert_eq!(Vec::from_iter(unlisted), expected, "{settings}");

            command.allowed_paths.readable.push(dir.clone());
            assert_eq!(command.unlisted_paths().len(), 0, "{settings}");
        }
        Ok(())
    }

    #[test]
    fn listed_path_must_be_fixed() {
        for path in ["", "/d/*", "{state}/a", "$HOME/a", "/d/${header:x}"] {
            let errors = command(&format!("command = 'sh'\nwritable = ['{path}']")).expect_err(path);
            assert!(errors.to_string().contains("writable: "), "{errors}");
        }
    }
}
