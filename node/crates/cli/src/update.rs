//! `ringway update`: writes the newest versions of packages into a configuration file.

use crate::files::replace;
use crate::runtime::CliError;
use crate::table;
use crate::versions::{Exact, Found, UNDATED, exact_version, is_newer, look_up_all};
use anyhow::Context;
use clap::Args;
use ringway_config::{
    Pin, WrittenPackage, rewrite_versions, without_login, written_members, written_packages,
};
use ringway_text::{decode_text, encode_edited, escape_unprintable};
use std::fs;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// The TOML configuration file [default: RINGWAY_CONFIG, or ringway.toml]
    file: Option<PathBuf>,
    /// Update only these routes, such as /memory, and their dependencies even if their versions stay
    routes: Vec<String>,
    /// Show the newer versions, and leave the file as it is
    #[arg(long)]
    dry_run: bool,
}

impl UpdateArgs {
    /// Returns the file and the routes. The first argument is a route if it can't be a file.
    fn file_and_routes(&self) -> (PathBuf, Vec<String>) {
        let default = crate::check::default_file();
        let is_route = |word: &Path| word.extension().is_none() && (word.is_dir() || !word.exists());
        match &self.file {
            Some(word) if is_route(word) && default.exists() => {
                (default, [&[word.display().to_string()], &self.routes[..]].concat())
            }
            file => (file.clone().unwrap_or(default), self.routes.clone()),
        }
    }
}

pub(super) fn run(args: &UpdateArgs) -> Result<(), CliError> {
    let (file, routes) = &args.file_and_routes();
    let invalid = |error: &dyn std::fmt::Display| CliError::usage(format!("{}: {error}", file.display()));
    let bytes = fs::read(file).map_err(|error| invalid(&error))?;
    let text = &*decode_text(&bytes).map_err(|error| invalid(&error))?;
    let packages = written_packages(text, file.parent().unwrap_or(file))
        .map_err(|error| invalid(&format!("{}; `ringway check` shows the line", error.message())))?;

    let members = written_members(text);
    let is_at = |written: &WrittenPackage, path: &str| {
        let is_named = |route: &str| route.trim_matches('/') == path.trim_matches('/');
        is_named(&written.route)
            || members.iter().any(|(merged, member)| is_named(merged) && *member == written.route)
    };
    if let Some(path) = routes.iter().find(|path| !packages.iter().any(|written| is_at(written, path))) {
        return Err(invalid(&format!("{path} is not a route with a package of npx or uvx")));
    }
    let chosen = packages.iter().filter(|it| routes.is_empty() || routes.iter().any(|path| is_at(it, path)));
    let (fixed, chosen): (Vec<_>, Vec<_>) =
        chosen.partition(|it| it.place.is_none() || it.package.split(&it.spec).is_none());

    let (mut changes, mut has_failed) = (Vec::new(), false);
    for (written, found) in look_up_all(chosen, Exact::Update)? {
        let spec = without_login(&written.spec.text);
        has_failed |= found.is_err();
        let report = |text: &str| print(&format!("{}: {spec}{text}", written.route));
        match found {
            Ok(Found::InRegistry(pin)) => {
                if pin.date.is_none() && written.lacks_date() {
                    report(&format!(": {UNDATED}"));
                }
                match exact_version(&written.package, &written.spec)
                    .filter(|old| !is_newer(&pin.version, old))
                {
                    None => {
                        report(&format!(" -> {}", pin.version));
                        changes.push((written, pin));
                    }
                    Some(old) if pin.date.is_some() && (written.lacks_date() || !routes.is_empty()) => {
                        report(" is up to date, and gets today's dependencies");
                        changes.push((written, Pin { version: old.to_owned(), ..pin }));
                    }
                    Some(_) => report(" is up to date"),
                }
            }
            Ok(Found::OwnCopy(program)) => {
                report(&format!(": skipped, because it runs {}", program.display()))
            }
            Err(error) => report(&format!(": {error:#}")),
        }
    }
    for written in fixed {
        print(&format!("{}: skipped, because a URL, a file or a reference names its package", written.route));
    }

    if changes.is_empty() || args.dry_run {
        print(&format!("{} is unchanged", file.display()));
    } else {
        let content = encode_edited(&bytes, &rewrite_versions(text, &changes));
        replace(file, &bytes, &content).with_context(|| format!("can't write {}", file.display()))?;
        print(&format!("wrote {} to {}", table::count(changes.len(), "version"), file.display()));
    }
    if has_failed { Err(CliError::Reported) } else { Ok(()) }
}

fn print(line: &str) {
    table::print_line(&escape_unprintable(line));
}
