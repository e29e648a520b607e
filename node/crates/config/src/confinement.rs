//! Decides whether a running server can reach something that its route's present settings deny.

use super::named_paths::is_code;
use super::{ChildCommand, Home, HomeMode};
use ringway_os::sys::{Access, Sandbox};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// The sandbox and the home that a process got at its start. Neither can change while the process runs.
#[derive(Debug)]
pub struct Confinement {
    pub command: Arc<ChildCommand>,
    pub sandbox: Option<Sandbox>,
    /// A time at which the sandbox was already in force.
    pub since: SystemTime,
}

impl Confinement {
    /// Returns whether a new process of `command` would be denied something that this one has. May block on files.
    pub fn is_wider_than(&self, command: &ChildCommand) -> bool {
        if shares_more(&self.command.home, &command.home) {
            return true;
        }
        if !command.is_sandboxed {
            return false;
        }
        let Some(sandbox) = &self.sandbox else { return true };

        if self.command.reaches_more_folders(sandbox, command) {
            return true;
        }

        if !self.command.allowed_paths.ports.is_subset(&command.allowed_paths.ports) {
            return true;
        }

        let newly_hidden = command.private.files_except(&sandbox.files);
        self.lists_more(sandbox, command) || newly_hidden.iter().any(|file| self.can_read(sandbox, file))
    }

    fn lists_more(&self, sandbox: &Sandbox, command: &ChildCommand) -> bool {
        if *self.command == *command {
            return false;
        }
        let (Some(held), Some(present)) = (&sandbox.allowed, command.server_sandbox().allowed) else {
            return true;
        };
        let is_lost = |path: &PathBuf, access| path.exists() && !present.permits(path, access);
        // A process may finish with the script of its own recipe.
        held.writable.iter().any(|path| is_lost(path, Access::Write))
            || held.readable.iter().any(|path| !is_code(path) && is_lost(path, Access::Read))
    }

    /// Beside a hidden file, a sandbox allows only the entries that existed at its start. A new route's new secret
    /// there is therefore out of reach already.
    fn can_read(&self, sandbox: &Sandbox, file: &Path) -> bool {
        let Ok(file) = file.canonicalize() else { return false };
        if self.is_unlisted(sandbox, &file) {
            return false;
        }
        let mut hidden_dirs = sandbox.files.iter().filter_map(|hidden| hidden.parent()?.canonicalize().ok());
        let is_beside_hidden = hidden_dirs.any(|dir| file.parent() == Some(&dir));
        let created = file.metadata().and_then(|metadata| metadata.created());
        !(is_beside_hidden && created.is_ok_and(|created| created > self.since))
    }

    /// Returns whether the allow list is known to deny a file, even with what the server needs to run.
    fn is_unlisted(&self, sandbox: &Sandbox, real: &Path) -> bool {
        let Some(mut list) = sandbox.allowed.clone() else { return false };
        let Ok(launch) = self.command.launch(None, &Default::default()) else { return false };
        launch.allow_runtime(None, &mut list);
        !list.permits(real, Access::Read)
    }
}

/// Returns whether the `held` home has a part of the node's home that the `present` one lacks.
fn shares_more(held: &Home, present: &Home) -> bool {
    let is_linked = |file: &Path| present.files.iter().any(|linked| file.starts_with(linked));
    match (held.mode, present.mode) {
        (HomeMode::FromEnv, _) | (_, HomeMode::FromEnv | HomeMode::Shared) => false,
        (HomeMode::Shared, _) | (HomeMode::Overlay, HomeMode::Private) => true,
        (HomeMode::Overlay | HomeMode::Private, _) => held.files.iter().any(|file| !is_linked(file)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn command(is_sandboxed: bool, has_read_only_home: bool, mode: HomeMode, files: &[&str]) -> ChildCommand {
        let home = Home {
            mode,
            files: files.iter().map(Into::into).collect(),
            is_per_caller: true,
            ..Home::default()
        };
        ChildCommand { is_sandboxed, has_read_only_home, home, ..ChildCommand::default() }
    }

    fn with_list(writable: &[&str]) -> ChildCommand {
        let paths = crate::AllowedPaths {
            writable: writable.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        ChildCommand { allowed_paths: paths, ..command(true, true, HomeMode::Private, &[]) }
    }

    fn start(command: &ChildCommand) -> Confinement {
        let sandbox = command.is_sandboxed.then(|| command.server_sandbox());
        Confinement { command: command.clone().into(), sandbox, since: SystemTime::now() }
    }

    #[test]
    fn only_stricter_settings_narrow() {
        assert_widest_first(&[
            command(false, false, HomeMode::Shared, &[]),
            command(true, false, HomeMode::Shared, &[]),
            command(true, false, HomeMode::Overlay, &[".config"]),
            command(true, false, HomeMode::Private, &[".config"]),
            command(true, true, HomeMode::Private, &[".config"]),
            command(true, true, HomeMode::Private, &[".config/gh"]),
            command(true, true, HomeMode::Private, &[]),
        ]);
        assert_widest_first(&[with_list(&["/usr"]), with_list(&["/usr/lib"]), with_list(&[])]);
    }

    fn assert_widest_first(widest_first: &[ChildCommand]) {
        for (before, held) in widest_first.iter().enumerate() {
            for (after, present) in widest_first.iter().enumerate() {
                assert_eq!(start(held).is_wider_than(present), before < after, "{before} to {after}");
            }
            let unrelated = ChildCommand { spare: 2, arguments: vec!["-v".into()], ..held.clone() };
            assert!(!start(held).is_wider_than(&unrelated));
        }
    }

    #[test]
    fn hidden_file_narrows_if_it_was_readable() -> std::io::Result<()> {
        let dir = std::env::temp_dir().join(format!("ringway-confinement-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("etc"))?;
        std::fs::write(dir.join("etc/token"), "")?;
        std::fs::write(dir.join("token"), "")?;
        let lacks_birth_times = dir.metadata()?.created().is_err();

        let hour = Duration::from_secs(3_600);
        for (file, since, narrows) in [
            ("etc/token", SystemTime::now() + hour, true),
            ("etc/token", SystemTime::now() - hour, lacks_birth_times),
            ("token", SystemTime::now() - hour, true),
            ("missing", SystemTime::now(), false),
        ] {
            let command = with_list(&[&dir.to_string_lossy()]);
            let hide = |file| command.private.add(Vec::new(), vec![dir.join(file)], "/state".into());
            hide("etc/node.toml");
            let held = Confinement { since, ..start(&command) };
            hide(file);
            assert_eq!(held.is_wider_than(&command), narrows, "{file}");

            let mut confined = held;
            let list = confined.sandbox.as_mut().expect("a sandbox").allowed.get_or_insert_default();
            list.writable.clear();
            assert!(!confined.is_wider_than(&command), "{file} was never readable");
        }
        std::fs::remove_dir_all(dir)
    }
}
