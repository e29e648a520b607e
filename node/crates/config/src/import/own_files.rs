//! Gives each user its own copy of the files and folders that an entry names in the home.
//!
//! Code stays where it is. So do logins, which must follow a rotation and stay out of backups, and whatever is too large
//! for a state.

use super::command::{Command, split_option};
use super::home::{NODE_HOME, is_login_folder, path_in_home};
use super::project::launcher_len;
use super::toml_text::toml_line;
use crate::home::HOME_PLACEHOLDER;
use crate::in_node_home;
use crate::named_files::DATABASES;
use crate::named_paths::is_code;
use crate::runtime_paths::is_runtime_variable;
use crate::state::LEN_MAX_DEFAULT;
use ringway_text::{escape_unprintable, join_list};
use std::collections::BTreeSet;
use std::path::Path;
use walkdir::WalkDir;

/// Leaves half of a state for the user's work.
const COPY_LEN_MAX: u64 = LEN_MAX_DEFAULT / 2;
/// What an entry counts for at least, so that a copy has at most 32,768 entries.
const ENTRY_LEN_MIN: u64 = 4_096;

/// Folders of installed programs.
const CODE_FOLDERS: [&str; 5] = [".venv", "bin", "node_modules", "site-packages", "venv"];

/// What ends a path in a list, a URL or a connection string.
const SEPARATORS: [char; 4] = [',', ';', '?', ':'];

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

/// Points the command at its saved home. Returns the route's settings for that, if the command names any data.
pub(super) fn give_own_files(command: &mut Command, warnings: &mut BTreeSet<String>) -> Option<String> {
    if command.env.get("HOME").is_some_and(|home| !["~", NODE_HOME].contains(&home.as_str())) {
        return None;
    }

    let mut files = redirect(command, warnings);
    let names_whole_home = files.remove("");
    if names_whole_home {
        warnings.insert(
            "the server gets a saved home instead of yours, which starts empty: name the folders that it needs"
                .to_owned(),
        );
    }
    if files.is_empty() {
        return names_whole_home.then(String::new);
    }

    warnings.insert(format!(
        "the server gets a saved copy of {}, with `auth` one for each caller; the original in the home does not change, \
         and other routes don't see the copy. To share the original instead, put it on storage that all hosts mount, and \
         name that path in place of the one in the saved home",
        list(&files)
    ));
    let exists = |file: &&String| in_node_home(file.as_ref()).is_some_and(|path| path.exists());
    let existing = Vec::from_iter(files.iter().filter(exists).cloned());
    if !existing.is_empty() {
        warnings.insert(format!("copy {} into the home of the node's user on every host", list(&existing)));
    }
    let required = toml_line("required_copies", Some(existing).filter(|files| !files.is_empty()));
    command.copies.clone_from(&files);
    Some(toml_line("home_copies", Some(Vec::from_iter(files))) + &required)
}

fn list<'a>(files: impl IntoIterator<Item = &'a String>) -> String {
    join_list(files.into_iter().map(|file| escape_unprintable(file)))
}

/// Rewrites the paths of data in the home, and returns them. The empty path is the home itself.
fn redirect(command: &mut Command, warnings: &mut BTreeSet<String>) -> BTreeSet<String> {
    let mut files = BTreeSet::new();
    let launcher_len = launcher_len(command);
    let options = command.words.clone();
    let options =
        options.iter().map(|word| if word.starts_with('-') && !word.contains('=') { word } else { "" });
    let arguments = options.zip(&mut command.words[1..]).skip(launcher_len - 1);
    let variables = command.env.iter_mut().map(|(name, value)| (name.as_str(), value));
    let variables = variables.filter(|(name, _)| *name != "HOME" && !is_runtime_variable(name));

    for (label, text) in arguments.chain(variables) {
        let mut rewritten = String::new();
        for (value, part) in split_values(text) {
            let named = split_at_home(value).or_else(|| split_at_database(value, command.cwd.as_deref()?));
            if named.is_none()
                && home_prefixes().iter().any(|home| home != "~" && value.contains(&format!("{home}/")))
            {
                warnings.insert(
                    "all callers share a path of your home that is inside a script, JSON or other text: unless that path \
                     has code, write $HOME in its place, and name the file in home_copies"
                        .to_owned(),
                );
            }
            match named.filter(|(start, file)| file.is_empty() || is_data(&format!("{label} {start}"), file))
            {
                Some((_, file)) if is_too_large(&file) => {
                    warnings.insert(format!(
                        "{} has over {} MiB or {} files, too much to copy for each caller, so all callers share it: \
                         name a smaller part, or put it on storage that all hosts mount",
                        escape_unprintable(&file),
                        COPY_LEN_MAX >> 20,
                        COPY_LEN_MAX / ENTRY_LEN_MIN
                    ));
                    rewritten += part;
                }
                Some((start, file)) => {
                    let slash = if file.is_empty() { "" } else { "/" };
                    // A server may append a name to a folder that ends in a slash.
                    let end = &part[value.trim_end_matches('/').len()..];
                    rewritten += &format!("{start}{HOME_PLACEHOLDER}{slash}{file}{end}");
                    files.insert(file);
                }
                None => rewritten += part,
            }
        }
        *text = rewritten;
    }
    files
}

/// Splits a text into values, each also with its separator. The name of an existing file may contain separators.
fn split_values(mut text: &str) -> Vec<(&str, &str)> {
    let mut values = Vec::new();
    while !text.is_empty() {
        // Other colons belong to URLs and references.
        let is_end = |end: &usize| match text[*end..].strip_prefix(':') {
            Some(next) => next.starts_with(['/', '~', '$']) && split_at_home(&text[..*end]).is_some(),
            None => true,
        };
        let separators = text.match_indices(SEPARATORS).map(|(index, _)| index);
        let ends = Vec::from_iter(separators.chain([text.len()]).filter(is_end));
        let exists = |end: &&usize| {
            let path = split_at_home(&text[..**end]).and_then(|(_, file)| in_node_home(file.as_ref()));
            path.is_some_and(|path| path.exists())
        };

        let end = *ends.iter().rfind(exists).unwrap_or(&ends[0]);
        let (part, rest) = text.split_at(text.len().min(end + 1));
        values.push((&text[..end], part));
        text = rest;
    }
    values
}

/// Returns the ways to write the home.
fn home_prefixes() -> Vec<String> {
    let literal = std::env::home_dir().filter(|home| home.parent().is_some());
    [NODE_HOME, "~"]
        .map(str::to_owned)
        .into_iter()
        .chain(literal.map(|home| home.display().to_string()))
        .collect()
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
    home_prefixes().iter().find_map(|home| {
        let (start, rest) = text.split_once(home)?;
        let begins_path = start.is_empty() || start.trim_end_matches('/').ends_with(['=', ':']);
        let is_script = start.contains(' ') && !start.to_ascii_lowercase().ends_with("data source=");
        if !begins_path || is_script {
            return None;
        }
        if rest.trim_end_matches('/').is_empty() {
            return Some((start, String::new()));
        }
        Some((start, path_in_home(&format!("{NODE_HOME}{rest}"))?.to_owned()))
    })
}

fn is_data(label: &str, file: &str) -> bool {
    let Some(path) = in_node_home(Path::new(file)) else { return false };
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let has_word = |text: &str, words: &[&str]| {
        let text = text.to_ascii_lowercase();
        text.split(|c: char| !c.is_ascii_alphanumeric())
            .any(|word| words.contains(&word) || words.contains(&word.trim_end_matches('s')))
    };

    let is_special =
        path.metadata().map_or(extension == "sock", |metadata| !metadata.is_file() && !metadata.is_dir());
    let is_installed = file.split('/').any(|part| CODE_FOLDERS.contains(&part))
        || path.ancestors().any(|dir| dir.join("pyvenv.cfg").exists());
    let is_login = has_word(label, &LOGIN_WORDS)
        || has_word(file.trim_start_matches(".config/"), &LOGIN_WORDS)
        || is_login_folder(file);
    // A login that does not exist yet will be one user's own.
    let is_shared_login = is_login && path.exists() && !DATABASES.contains(&extension.as_str());
    !is_special && !is_code(&path) && !is_installed && !is_shared_login
}

fn is_too_large(file: &str) -> bool {
    // Nothing is copied for the home itself.
    let Some(path) = in_node_home(Path::new(file)).filter(|_| !file.is_empty()) else { return false };
    let mut len = 0;
    for entry in WalkDir::new(path).into_iter().flatten() {
        len += entry.metadata().map_or(0, |metadata| metadata.len()).max(ENTRY_LEN_MIN);
        if len > COPY_LEN_MAX {
            return true;
        }
    }
    false
}
