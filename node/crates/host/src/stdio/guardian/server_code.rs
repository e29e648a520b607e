//! Lets a server whose sandbox has an allow list read and find its code.

use super::wire::SpawnRequest;
use ringway_os::sys::Sandbox;
use std::io;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

const PYTHON_PATH: &str = "PYTHONPATH";

impl SpawnRequest {
    /// Adds the server's code to the allow list. Returns the modules for [`link_python_modules`].
    pub(in super::super) fn allow_code(&self, sandbox: &mut Sandbox) -> Vec<PathBuf> {
        let Some(list) = &mut sandbox.allowed else { return Vec::new() };
        list.readable.extend(sandbox.readable.iter().flat_map(|dir| dir.canonicalize()));
        let modules =
            self.launch.allow_runtime(self.installed.as_ref().map(|installed| &*installed.bin), list);
        sandbox.files.extend(list.exposed_foreign_paths().cloned());
        modules
    }
}

/// Python finds modules by listing their directory, which a server can't do in the node's home. Links in `dir` stand in
/// for that directory.
pub(super) fn link_python_modules(
    command: &mut Command,
    sandbox: &mut Sandbox,
    modules: &[PathBuf],
    dir: PathBuf,
) -> io::Result<()> {
    sandbox.readable.push(dir.clone());
    if let Some(list) = &mut sandbox.allowed {
        list.readable.insert(dir.canonicalize()?);
    }
    for module in modules {
        match symlink(module, dir.join(module.file_name().unwrap_or_default())) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked?,
        }
    }

    let chosen =
        command.get_envs().find(|(name, _)| *name == PYTHON_PATH).map(|(_, value)| value.map(Into::into));
    let rest = chosen.unwrap_or_else(|| std::env::var_os(PYTHON_PATH));
    let dirs = [dir].into_iter().chain(rest.iter().flat_map(std::env::split_paths));
    command.env(PYTHON_PATH, std::env::join_paths(dirs).map_err(io::Error::other)?);
    Ok(())
}
