//! `ringway import`: writes or extends a configuration with the servers in an MCP client's file.

use super::runtime::CliError;
use super::versions::{Exact, Found, UNDATED, exact_version, look_up_all};
use super::{files, table};
use anyhow::Context;
use ringway_auth::KEY_FILE_CHECKS;
use ringway_config::{
    Config, Flags, Imported, NodeSettings, Variables, WrittenPackage, load_file, rewrite_versions,
    written_packages,
};
use ringway_text::{decode_lossy, decode_text, encode_edited, escape_unprintable};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The file of Claude, Codex, Cursor, VS Code, Gemini CLI, Windsurf or opencode; - for standard input
    file: PathBuf,
    /// Instead of printing, create this configuration or add what it lacks. Writes only a valid result
    #[arg(long, value_name = "FILE")]
    into: Option<PathBuf>,
    /// Serve all servers as one at this path, such as /mcp
    #[arg(long, value_name = "PATH")]
    merge: Option<String>,
    /// Ask no registry for the packages' exact versions
    #[arg(long)]
    offline: bool,
    #[command(flatten)]
    settings: NodeSettings,
}

pub(super) fn run(args: &ImportArgs) -> Result<(), CliError> {
    let (path, bytes) = read(&args.file).map_err(|error| invalid(&args.file, error))?;
    let imported = ringway_config::import(&path, &bytes, args.merge.as_deref())
        .map_err(|error| invalid(&args.file, error))?;
    for warning in imported.warnings.iter().map(String::as_str).chain(imported.notices.iter().copied()) {
        warn(&args.file, warning);
    }

    let text = match &args.into {
        Some(target) => return args.write_into(target, &imported),
        None if has_content(io::stdout()) => args.appended_routes(&imported)?,
        None => args.new_config(&imported)?,
    };
    Ok(io::stdout().write_all(text.as_bytes()).context("can't write the configuration")?)
}

impl ImportArgs {
    fn new_config(&self, imported: &Imported) -> Result<String, CliError> {
        let mut text = self.settings.without_examples(&self.pinned(&imported.toml)?);
        self.settings.add_to(&mut text, &mut Vec::new()).map_err(|error| invalid(&self.file, error))?;
        Ok(text)
    }

    fn appended_routes(&self, imported: &Imported) -> Result<String, CliError> {
        const REMEDY: &str = "use --into FILE instead of >>";
        if self.settings != NodeSettings::default() {
            return Err(CliError::usage(format!("the node's settings can't follow routes: {REMEDY}")));
        }
        if let Some(path) = imported.duplicate_path(&fs::read_to_string("/dev/stdout").unwrap_or_default()) {
            return Err(CliError::usage(format!("the configuration has a route {path} already: {REMEDY}")));
        }
        warn(&self.file, "added only routes: run `ringway check`");
        self.pinned(&imported.routes_toml)
    }

    fn write_into(&self, target: &Path, imported: &Imported) -> Result<(), CliError> {
        let old = match fs::read(target) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.map_err(|error| invalid(target, error))?),
        };
        let mut changes = Vec::new();
        // An empty file gets the advice of a new one.
        let new = match old.as_deref().filter(|old| !decode_lossy(old).trim().is_empty()) {
            Some(old) => self.extended(target, old, imported, &mut changes)?,
            None => self.new_config(imported)?.into_bytes(),
        };
        let config = validate(target, &new)?;

        let written = match &old {
            Some(old) if *old == new => Ok("unchanged"),
            Some(old) => files::replace(target, old, &new).map(|()| "updated"),
            None => files::create_private(target, &new).map(|()| "created"),
        };
        let outcome = written.with_context(|| format!("can't write {}", target.display()))?;
        changes.push(format!(
            "{}: {outcome}, {}",
            target.display(),
            table::count(config.routes.len(), "route")
        ));
        for change in changes {
            table::print_line(&escape_unprintable(&change));
        }
        Ok(())
    }

    fn extended(
        &self,
        target: &Path,
        old: &[u8],
        imported: &Imported,
        changes: &mut Vec<String>,
    ) -> Result<Vec<u8>, CliError> {
        let old_text = decode_text(old).map_err(|error| invalid(target, error))?;
        let routes = imported.missing_routes(&old_text, changes).map_err(|error| invalid(target, error))?;
        let mut text = Imported::without_empty_routes(&old_text) + &self.pinned(&routes)?;
        imported.merge_in(&mut text, changes).map_err(|error| invalid(target, error))?;
        self.settings.add_to(&mut text, changes).map_err(|error| invalid(target, error))?;
        Ok(encode_edited(old, &text))
    }

    fn pinned(&self, toml: &str) -> Result<String, CliError> {
        let (toml, warnings) = if self.offline { (toml.to_owned(), Vec::new()) } else { pin_versions(toml)? };
        for warning in warnings {
            warn(&self.file, &warning);
        }
        Ok(toml)
    }
}

/// Loads the future content of `target` as a node would, and prints the warnings.
fn validate(target: &Path, content: &[u8]) -> Result<Config, CliError> {
    let flags =
        Flags { variables: Variables::from_env().without_admin_url(), is_draft: true, ..Flags::default() };
    let config = load_file(Some((target, content)), flags, KEY_FILE_CHECKS).map_err(|errors| {
        // Line numbers would refer to a text that is never written.
        for error in errors.0 {
            warn(target, &error.message);
        }
        invalid(target, "nothing was written, because the result would be invalid")
    })?;
    for warning in &config.warnings {
        warn(target, warning);
    }
    Ok(config)
}

fn invalid(file: &Path, error: impl Display) -> CliError {
    CliError::usage(format!("{}: {error}", file.display()))
}

fn warn(file: &Path, message: &str) {
    eprintln!("{}", escape_unprintable(&format!("ringway: {}: {message}", file.display())));
}

/// Returns the text with exact versions and dates, and a warning for each package that lacks one.
fn pin_versions(toml: &str) -> Result<(String, Vec<String>), CliError> {
    let mut packages = written_packages(toml, Path::new("")).context("can't read the configuration")?;
    let lacks_version = |it: &WrittenPackage| exact_version(&it.package, &it.spec).is_none();
    packages.retain(|it| it.package.split(&it.spec).is_some() && (lacks_version(it) || it.lacks_date()));
    // A client's file may come from anyone, and must not choose what this command runs or whom it asks.
    let (ordinary, others): (Vec<_>, Vec<_>) =
        packages.iter().partition(|it| it.is_ordinary && it.place.is_some());
    let failure = |it: &WrittenPackage, why: &str| {
        let lack = if lacks_version(it) { "exact version" } else { "pinned dependencies" };
        format!("{} has no {lack} until you run `ringway update`: {why}", it.route)
    };
    let mut warnings =
        Vec::from_iter(others.iter().map(|it| failure(it, "it has its own registry or launcher")));
    let mut pins = Vec::new();
    for (written, found) in look_up_all(ordinary, Exact::Keep)? {
        let route = &written.route;
        match found {
            Ok(Found::InRegistry(pin)) => {
                warnings.extend(
                    (pin.date.is_none() && written.lacks_date()).then(|| format!("{route}: {UNDATED}")),
                );
                pins.push((written, pin));
            }
            Ok(Found::OwnCopy(program)) => warnings.push(format!(
                "{route} runs {}; a node without that copy would take the registry's package",
                program.display()
            )),
            Err(error) => warnings.push(failure(written, &format!("{error:#}"))),
        }
    }
    Ok((rewrite_versions(toml, &pins), warnings))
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
        bytes = fs::read(file)?;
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
