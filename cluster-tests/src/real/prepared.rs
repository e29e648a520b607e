//! Finds the programs that `.ci/prepare` provides for the second test tier. Tests install and build nothing.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};

use super::places;

const INSTALL_HINT: &str = "run .ci/prepare (docs/internals/testing.md)";

/// Directories of server programs, which an ordinary user's `PATH` may lack.
const SYSTEM_FOLDERS: [&str; 2] = ["/usr/sbin", "/usr/local/sbin"];

/// The installed packages of one folder in `cluster-tests/clients`.
#[derive(Debug, Clone)]
pub struct Npm {
    /// Contains `node_modules` and a copy of the folder's scripts.
    pub dir: PathBuf,
}

impl Npm {
    /// Returns the path of a package file, such as `@scope/name/dist/index.js`.
    pub fn module(&self, path: &str) -> PathBuf {
        self.dir.join("node_modules").join(path)
    }

    /// Returns the path of a package executable.
    pub fn bin(&self, name: &str) -> PathBuf {
        self.module(".bin").join(name)
    }
}

/// Returns the installed npm packages of `cluster-tests/clients/<set>`.
pub fn npm(set: &str) -> anyhow::Result<Npm> {
    Ok(Npm { dir: installed(set, "package-lock.json")? })
}

/// Returns a Python interpreter with the packages of `cluster-tests/clients/<set>`.
pub fn python(set: &str) -> anyhow::Result<PathBuf> {
    Ok(installed(set, "requirements.txt")?.join("venv/bin/python"))
}

/// Returns the `ringway` binary of a release such as `0.8.0`, or of the synthetic `next`.
pub fn ringway(version: &str) -> anyhow::Result<PathBuf> {
    program(&format!("ringway-{version}"))
}

/// Finds a program among the prepared binaries, on `PATH` or in the system directories.
pub fn program(name: &str) -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::iter::once(root().join("bin"))
        .chain(std::env::split_paths(&path))
        .chain(SYSTEM_FOLDERS.map(PathBuf::from))
        .map(|folder| folder.join(name))
        .find(|program| program.is_file())
        .with_context(|| format!("{name} is missing; {INSTALL_HINT}"))
}

/// Returns the directory of a package set. Fails unless it was installed from the current lock file.
fn installed(set: &str, lock_file: &str) -> anyhow::Result<PathBuf> {
    let source = places::client_sources().join(set).join(lock_file);
    let wanted = std::fs::read(&source).with_context(|| format!("reading {}", source.display()))?;
    let dir = root().join(set);
    let is_current = std::fs::read(dir.join(".installed-from")).is_ok_and(|found| found == wanted);
    ensure!(
        is_current,
        "the packages of cluster-tests/clients/{set} are missing or outdated; {INSTALL_HINT}"
    );
    Ok(dir)
}

fn root() -> PathBuf {
    places::target().join("clients")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_program_error_has_install_hint() {
        let error = ringway("0.0.0").expect_err("there is no such release").to_string();
        assert!(error.contains("ringway-0.0.0") && error.contains(".ci/prepare"), "{error}");
    }
}
