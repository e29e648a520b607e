//! The admin token that a node with a sandbox creates if its operator has set none.
//!
//! The node names the token's file in each response with status 401, and commands on its host read that file. The token
//! begins with its port, so that another listener can't make a command send any other file or token.

use crate::parse_admin_token;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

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

/// Keeps an earlier run's token, so that dashboards and scrapers outlast a restart.
pub fn read_or_create(file: &Path, port: u16) -> io::Result<String> {
    if let Ok(token) = read(file, port) {
        return Ok(token);
    }
    let secret = u128::from_le_bytes(ringway_os::random().map_err(io::Error::other)?);
    let token = format!("{}{secret:032x}", prefix(port));
    DirBuilder::new().recursive(true).mode(0o700).create(file.with_file_name(""))?;
    let _ = fs::remove_file(file); // an existing file would keep its mode
    writeln!(File::options().write(true).create_new(true).mode(0o600).open(file)?, "{token}")?;
    Ok(token)
}

#[test]
fn token_lasts_and_belongs_to_its_port() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("state/token");
    let token = read_or_create(&file, 9400)?;
    assert_eq!(read_or_create(&file, 9400)?, token);
    assert!(read(&file, 940).is_err() && read(dir.path(), 9400).is_err());

    fs::write(&file, "some-other-secret-of-the-operator")?;
    assert!(read(&file, 9400).is_err());
    assert_ne!(read_or_create(&file, 9400)?, token);
    Ok(())
}

#[test]
fn token_of_0_7_0_is_kept() -> io::Result<()> {
    let token = "rwadmin1.9400.0123456789abcdef0123456789abcdef";
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("token");
    fs::write(&file, format!("{token}\n"))?;
    assert_eq!(read_or_create(&file, 9400)?, token);
    Ok(())
}
