//! The admin token that a node creates if its operator has set none.
//!
//! The node names the token's file in each response with status 401, and commands on its host read that file. The token
//! begins with its port, so that another listener can't make a command send any other file or token.

use crate::parse_admin_token;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

const FILE_LEN_MAX: u64 = 1_024;

fn prefix(port: u16) -> String {
    format!("rwadmin1.{port}.")
}

/// Returns the token in `file`, if a node has created it for `port`.
pub fn read(file: &Path, port: u16) -> io::Result<String> {
    let metadata = file.metadata()?;
    let is_small_file = metadata.is_file() && (1..=FILE_LEN_MAX).contains(&metadata.len());
    let content = if is_small_file { fs::read(file)? } else { Vec::new() };
    let token = parse_admin_token(&content).ok().filter(|token| token.starts_with(&prefix(port)));
    token.ok_or_else(|| io::Error::other("the file has no token for this port"))
}

/// The file of a running node's token.
#[derive(Debug)]
pub struct TokenFile {
    pub path: PathBuf,
    _lock: Flock<File>,
}

/// Returns the token for `port`. Keeps an earlier run's token, so that dashboards and scrapers outlast a restart.
///
/// Standalone nodes on one machine may have the same name. All but the first then have their port in the file's name.
pub fn provide(file: &Path, port: u16) -> io::Result<(String, TokenFile)> {
    DirBuilder::new().recursive(true).mode(0o700).create(file.with_file_name(""))?;
    let lock = |path: PathBuf| {
        let file = File::options().append(true).create(true).mode(0o600).open(&path)?;
        Ok::<_, io::Error>((
            Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| errno)?,
            path,
        ))
    };
    let (mut locked, path) =
        lock(file.to_owned()).or_else(|_| lock(file.with_extension(format!("{port}.token"))))?;

    let token = read(&path, port).or_else(|_| {
        let token = create(port)?;
        locked.set_permissions(Permissions::from_mode(0o600))?;
        locked.set_len(0)?;
        writeln!(locked, "{token}").map(|()| token)
    })?;
    Ok((token, TokenFile { path, _lock: locked }))
}

/// Writes a token to the temporary directory, because the disk of `file` has failed. Operators need the token most then.
pub fn write_copy(token: &str, file: &Path) -> io::Result<PathBuf> {
    let random = u64::from_le_bytes(ringway_os::random().map_err(io::Error::other)?);
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let copy = std::path::absolute(std::env::temp_dir().join(format!("ringway-{random:016x}-{name}")))?;
    writeln!(File::options().write(true).create_new(true).mode(0o600).open(&copy)?, "{token}")?;
    Ok(copy)
}

pub fn create(port: u16) -> io::Result<String> {
    let secret = u128::from_le_bytes(ringway_os::random().map_err(io::Error::other)?);
    Ok(format!("{}{secret:032x}", prefix(port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_lasts_and_belongs_to_its_port() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("state/token");
        let (token, running) = provide(&file, 9400)?;
        let (_, namesake) = provide(&file, 9401)?;
        assert_eq!((read(&file, 9400)?, read(&namesake.path, 9401).is_ok()), (token.clone(), true));
        assert!(read(&file, 940).is_err() && read(dir.path(), 9400).is_err());

        drop(running);
        assert_eq!(provide(&file, 9400)?.0, token);
        Ok(())
    }

    #[test]
    fn only_a_released_token_is_kept() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        for (text, is_kept) in [
            ("rwadmin1.9400.0123456789abcdef0123456789abcdef", true),
            ("some-other-secret-of-the-operator", false),
        ] {
            let file = dir.path().join(is_kept.to_string());
            fs::write(&file, format!("{text}\n"))?;
            assert_eq!(provide(&file, 9400)?.0 == text, is_kept);
        }
        Ok(())
    }
}
