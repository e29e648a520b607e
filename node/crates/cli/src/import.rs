//! `ringway import`: prints a configuration for the servers in an MCP client's file.

use super::runtime::CliError;
use super::versions::{exact_version, look_up_all};
use anyhow::Context;
use ringway_config::{rewrite_versions, written_packages};
use ringway_text::escape_unprintable;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

pub(super) fn run(file: &Path, merge: Option<&str>, is_offline: bool) -> Result<(), CliError> {
    let message =
        |message: &str| escape_unprintable(&format!("ringway: {}: {message}", file.display())).into_owned();
    let (path, bytes) = read(file).map_err(|error| CliError::Usage(message(&error.to_string())))?;
    let imported = ringway_config::import(&path, &bytes, merge)
        .map_err(|error| CliError::Usage(message(&error.to_string())))?;
    let is_appending = has_content(io::stdout());
    let toml = if is_appending { &imported.routes_toml } else { &imported.toml };
    let (toml, unpinned) = if is_offline { (toml.clone(), Vec::new()) } else { pin_versions(toml)? };
    io::stdout().write_all(toml.as_bytes()).context("can't write the configuration")?;
    if is_appending {
        eprintln!(
            "{}",
            message("added only routes, which follow the existing file's edition: run `ringway check`")
        );
    }
    for warning in imported.warnings.iter().chain(&unpinned).map(String::as_str).chain(imported.notices) {
        eprintln!("{}", message(warning));
    }
    Ok(())
}

/// Returns the text with exact versions, and a warning for each package that has none.
fn pin_versions(toml: &str) -> Result<(String, Vec<String>), CliError> {
    let mut packages = written_packages(toml, Path::new("")).context("can't read the configuration")?;
    packages
        .retain(|it| it.package.split(&it.spec).is_some() && exact_version(&it.package, &it.spec).is_none());
    // A client's file may come from anyone, and must not choose what this command runs or whom it asks.
    let (ordinary, others): (Vec<_>, Vec<_>) =
        packages.iter().partition(|it| it.is_ordinary && it.place.is_some());
    let mut failures =
        Vec::from_iter(others.into_iter().map(|it| (it, "it has its own registry or launcher".to_owned())));
    let mut versions = Vec::new();
    for (written, found) in look_up_all(ordinary)? {
        match found {
            Ok(version) => versions.push((written, version)),
            Err(error) => failures.push((written, format!("{error:#}"))),
        }
    }
    let warnings = failures
        .iter()
        .map(|(it, why)| format!("{} has no exact version until you run `ringway update`: {why}", it.route));
    Ok((rewrite_versions(toml, &versions), warnings.collect()))
}

/// Returns whether `output` is a file with content, as after `>>`. TOML would add a setting to its last route.
fn has_content(output: impl AsFd) -> bool {
    let metadata = output.as_fd().try_clone_to_owned().and_then(|fd| File::from(fd).metadata());
    metadata.is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
}

/// Returns a file's absolute path and its content. Standard input and pipes count as files of the current directory.
fn read(file: &Path) -> io::Result<(PathBuf, Vec<u8>)> {
    let mut bytes = Vec::new();
    if file == Path::new("-") {
        io::stdin().read_to_end(&mut bytes)?;
    } else {
        bytes = std::fs::read(file)?;
    }
    let is_stream = !file.is_file() || file.starts_with("/dev/stdin") || file.starts_with("/dev/fd");
    Ok((std::path::absolute(if is_stream { Path::new(".mcp.json") } else { file })?, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_with_content_is_appended_to() {
        assert!(has_content(File::open(std::env::current_exe().expect("a path")).expect("readable")));
        let (_reader, mut pipe) = io::pipe().expect("a pipe");
        pipe.write_all(b"text").expect("writable");
        assert!(!has_content(pipe));
    }

    #[test]
    fn piped_input_uses_current_directory_as_base() {
        let (path, _) = read(Path::new("/dev/null")).expect("readable");
        assert_eq!(path.parent(), std::env::current_dir().ok().as_deref());
    }
}
