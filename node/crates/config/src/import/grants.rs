//! Writes the lines that give a sandboxed server what its entry names.

use super::command::Command;
use super::toml_text::toml_line;
use crate::confidential::is_ordinary_variable;
use crate::template::{Template, ValueSource};
use crate::{ChildCommand, Home, as_plain_text};
use ringway_text::{escape_unprintable, join_list};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// `home_settings` are the route's lines about its home, whose links need no further grant.
pub(super) fn write(command: &Command, home_settings: &str, warnings: &mut BTreeSet<String>) -> String {
    let as_written = ChildCommand { arguments: command.words[1..].to_vec(), ..ChildCommand::default() };
    if let Some(reference) = as_written.secret_in_arguments() {
        warnings.insert(format!(
            "`ps` shows {} to every user, so a node with users refuses this command: pass it in env, or add \
             public_arguments = true if all users may know it",
            escape_unprintable(&reference)
        ));
    }
    if command.runs_elsewhere() {
        return String::new();
    }

    let paths =
        Vec::from_iter(fixed_part(command, home_settings).unlisted_paths().iter().map(|path| portable(path)));
    if paths.is_empty() {
        return String::new();
    }
    warnings.insert(format!(
        "all callers may change {}: move a path that the server only reads to `readable`, and remove one that it must not use",
        escape_unprintable(&join_list(&paths))
    ));
    toml_line("writable", Some(paths))
}

/// Returns the command without the values that would make the import read a secret.
fn fixed_part(command: &Command, home_settings: &str) -> ChildCommand {
    let is_fixed = |text: &&String| {
        let template = Template::parse(text, Path::new(""));
        template
            .sources()
            .all(|source| matches!(source, ValueSource::Env(name) if is_ordinary_variable(name)))
    };
    let settings: toml::Table = home_settings.parse().unwrap_or_default();
    let linked = settings.get("home_files").and_then(toml::Value::as_array).into_iter().flatten();
    let variables = command.env.iter().filter(|(_, value)| is_fixed(value));
    ChildCommand {
        arguments: command.words[1..].iter().filter(is_fixed).cloned().collect(),
        env: variables.map(|(name, value)| (name.clone(), value.clone())).collect(),
        cwd: Some(command.cwd.as_ref().filter(is_fixed).map_or("{home}", String::as_str).to_owned()),
        home: Home {
            files: linked.filter_map(|file| file.as_str().map(PathBuf::from)).collect(),
            ..Home::default()
        },
        has_read_only_home: true,
        ..ChildCommand::default()
    }
}

/// Writes a path in the home so that it holds on every host.
fn portable(path: &Path) -> String {
    let below_home = std::env::home_dir()
        .filter(|home| home.parent().is_some())
        .and_then(|home| path.strip_prefix(home).ok());
    let path = below_home.map_or_else(|| path.to_owned(), |below| Path::new("~").join(below));
    as_plain_text(&path.to_string_lossy())
}
