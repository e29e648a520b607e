//! `ringway import`: prints a configuration for the servers in an MCP client's file.

use super::runtime::CliError;
use anyhow::Context;
use ringway_runtime::escape_unprintable;
use std::io::Write;
use std::path::Path;

pub(super) fn run(file: &Path, merge: Option<&str>) -> Result<(), CliError> {
    let message =
        |what: &str| escape_unprintable(&format!("ringway: {}: {what}", file.display())).into_owned();
    let read = std::fs::read(file).and_then(|bytes| Ok((std::path::absolute(file)?, bytes)));
    let (path, bytes) = read.map_err(|error| CliError::Usage(message(&error.to_string())))?;
    let imported =
        ringway_config::import(&path, &bytes, merge).map_err(|what| CliError::Usage(message(&what)))?;
    std::io::stdout().write_all(imported.toml.as_bytes()).context("can't write the configuration")?;
    imported.warnings.iter().for_each(|warning| eprintln!("{}", message(warning)));
    if imported.has_commands {
        eprintln!("{}", message(ringway_config::LOCAL_FILES));
    }
    Ok(())
}
