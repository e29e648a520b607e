//! Gives each user its own copy of a file or database that an entry names in the home.
//!
//! Folders stay shared, because they are what a server is meant to serve. So do logins, which must follow a rotation and
//! stay out of backups.

use super::command::{Command, split_option};
use super::home::{NODE_HOME, path_in_home};
use super::known_servers::folders_start;
use crate::home::SAVED_HOME;
use crate::in_node_home;
use crate::named_paths::is_code;
use crate::read_only_home::DATABASES;
use crate::runtime_paths::is_runtime_variable;
use crate::template::STATE_PLACEHOLDER;
use std::collections::BTreeSet;
use std::path::Path;

/// What ends a path in a list, a URL or a connection string.
const SEPARATORS: [char; 3] = [',', ';', '?'];

/// Words in a path, option or variable that mark a login or its settings.
const LOGIN_WORDS: [&str; 17] = [
    "auth",
    "ca",
    "cert",
    "conf",
    "config",
    "credential",
    "creds",
    "crt",
    "env",
    "key",
    "keyfile",
    "kubeconfig",
    "password",
    "pem",
    "secret",
    "ssh",
    "token",
];

/// Points the command at the files in its saved home, and returns their paths below the home.
pub(super) fn give_own_files(command: &mut Command) -> BTreeSet<String> {
    let mut files = BTreeSet::new();
    let has_other_home =
        command.env.get("HOME").is_some_and(|home| !["~", NODE_HOME].contains(&home.as_str()));
    if command.runs_elsewhere() || has_other_home || folders_start(command).is_some() {
        return files;
    }

    let options = command.words.clone();
    let options =
        options.iter().map(|word| if word.starts_with('-') && !word.contains('=') { word } else { "" });
    let arguments = options.zip(&mut command.words[1..]);
    let variables = command.env.iter_mut().map(|(name, value)| (name.as_str(), value));
    for (label, text) in arguments.chain(variables).filter(|(label, _)| !is_runtime_variable(label)) {
        let mut rewritten = String::new();
        for part in text.split_inclusive(SEPARATORS) {
            let value = part.trim_end_matches(SEPARATORS);
            let named = split_at_home(value).or_else(|| split_at_database(value, command.cwd.as_deref()?));
            match named.filter(|(start, file)| is_data_file(&format!("{label} {start}"), file)) {
                Some((start, file)) => {
                    rewritten +=
                        &format!("{start}{STATE_PLACEHOLDER}/{SAVED_HOME}/{file}{}", &part[value.len()..]);
                    files.insert(file);
                }
                None => rewritten += part,
            }
        }
        *text = rewritten;
    }
    files
}

pub(super) fn has_own_file_in(command: &Command, dir: &str) -> bool {
    let start = format!("{STATE_PLACEHOLDER}/{SAVED_HOME}/{dir}/");
    command.values().any(|value| value.contains(&start))
}

/// Like [`split_at_home`], for a database whose path is relative to a working directory in the home.
fn split_at_database<'a>(text: &'a str, cwd: &str) -> Option<(&'a str, String)> {
    let (option, path) = split_option(text);
    if !DATABASES.contains(&path.rsplit_once('.')?.1) || path.contains([' ', '=']) {
        return None;
    }
    let whole = format!("{}/{}", cwd.trim_end_matches('/'), path.trim_start_matches("./"));
    Some((option, split_at_home(&whole)?.1))
}

/// Splits a value such as `--db=sqlite:///~/a.db` into its start and its path below the home.
fn split_at_home(text: &str) -> Option<(&str, String)> {
    let literal =
        std::env::home_dir().filter(|home| home.parent().is_some()).map(|home| home.display().to_string());
    [NODE_HOME, "~"].into_iter().chain(literal.as_deref()).find_map(|home| {
        let (start, rest) = text.split_once(home)?;
        let begins_path = start.is_empty() || start.trim_end_matches('/').ends_with(['=', ':']);
        let is_script = start.contains(' ') && !start.to_ascii_lowercase().ends_with("data source=");
        if !begins_path || is_script || rest.ends_with('/') {
            return None;
        }
        Some((start, path_in_home(&format!("{NODE_HOME}{rest}"))?.to_owned()))
    })
}

fn is_data_file(label: &str, file: &str) -> bool {
    let Some(path) = in_node_home(Path::new(file)) else { return false };
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let has_word = |text: &str, words: &[&str]| {
        let text = text.to_ascii_lowercase();
        text.split(|c: char| !c.is_ascii_alphanumeric())
            .any(|word| words.contains(&word) || words.contains(&word.trim_end_matches('s')))
    };

    let is_file = match path.metadata() {
        Ok(metadata) => metadata.is_file(),
        Err(_) => {
            has_word(label, &["database", "db", "file"])
                || (extension.starts_with(char::is_alphabetic)
                    && !has_word(label, &["dir", "directory", "repo", "repository"])
                    && extension != "sock")
        }
    };
    let is_login =
        has_word(label, &LOGIN_WORDS) || has_word(file.trim_start_matches(".config/"), &LOGIN_WORDS);
    // A login that does not exist yet will be one user's own.
    let is_shared_login = is_login && path.exists() && !DATABASES.contains(&extension.as_str());
    is_file && !is_code(&path) && !is_shared_login
}
