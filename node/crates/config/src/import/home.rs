//! Keeps a command working although it gets a private, empty home folder instead of its user's.
//!
//! `~` always means the server's own home. A path below the user's home that [gets no copy](super::own_files) is linked
//! into the server's, so that the path names the same file in the command and in a call.

use super::command::Command;
use super::known_servers::{folders_start, pinned_major};
use super::toml_text::{format_value, toml_line};
use crate::home::HOME_PLACEHOLDER;
use ringway_text::{escape_unprintable, join_list};
use std::collections::BTreeSet;
use std::path::Path;

pub(super) const NODE_HOME: &str = "${env:HOME}";

/// Programs that can't start their server without these files.
const PROGRAM_FILES: [(&str, &[&str]); 6] = [
    ("docker", &[".docker"]),
    ("podman", &[".config/containers", ".local/share/containers"]),
    ("kubectl", &[".kube"]),
    ("cargo", &[".cargo"]),
    ("gh", &[".config/gh", ".local/share/gh"]),
    ("mise", &[".config/mise"]),
];
/// Parts of package and variable names, and the files in which such servers usually find a login.
const LOGIN_FILES: [(&[&str], &str); 6] = [
    (&["aws", "awslabs"], ".aws"),
    (&["azure"], ".azure"),
    (&["gcloud", "gcp"], ".config/gcloud"),
    (&["git"], ".gitconfig"),
    (&["kubernetes", "k8s"], ".kube"),
    (&["remote"], ".mcp-auth"),
];

/// Rewrites the command's paths below `~`, and returns the route's home settings.
pub(super) fn give_home(command: &mut Command, warnings: &mut BTreeSet<String>) -> String {
    // Many entries only pass the user's own home on.
    command.env.retain(|name, value| name != "HOME" || !["~", NODE_HOME].contains(&value.as_str()));
    write_link_targets(command);
    if command.env.contains_key("HOME") {
        warnings.insert("all callers share the HOME that it sets, also with `auth`".to_owned());
        return String::new();
    }

    // A link would lead from each user's copy back to the original.
    let overlaps_copy = |path: &String| {
        command
            .copies
            .iter()
            .any(|copy| Path::new(copy).starts_with(path) || Path::new(path).starts_with(copy))
    };
    let (unlinked, mut files): (BTreeSet<_>, BTreeSet<_>) =
        named_files(command).into_iter().partition(overlaps_copy);
    for dir in unlinked {
        warnings.insert(format!("all callers share {} of the node's user", escape_unprintable(&dir)));
    }
    let program_files = PROGRAM_FILES.iter().find(|(name, _)| *name == command.program_name());
    files.extend(program_files.iter().flat_map(|(_, files)| *files).map(|file| (*file).to_owned()));
    if !files.is_empty() {
        let files = join_list(files.iter().map(|file| escape_unprintable(file)));
        warnings.insert(format!("home_files gives all callers {files} of the node's user"));
    }

    // server-filesystem compares a call's path with its folders before it follows links.
    if let Some(start) = folders_start(command).filter(|_| !command.runs_elsewhere()) {
        let mut targets = Vec::new();
        for word in &mut command.words[start..] {
            let path = word.trim_end_matches('/').replacen(HOME_PLACEHOLDER, NODE_HOME, 1);
            if path == NODE_HOME || path_in_home(&path).is_some() {
                targets.push(std::mem::replace(word, path.replacen(NODE_HOME, "~", 1)));
            }
        }
        // Older versions don't add the targets of their folders themselves.
        if pinned_major(command, "server-filesystem").is_some() {
            command.words.extend(targets);
        }
    }
    warnings.extend(whole_home_warning(command).map(str::to_owned));

    let logins = if program_files.is_none() { suggest_logins(command, &files, warnings) } else { None };
    let files = Some(Vec::from_iter(files)).filter(|files| !files.is_empty());
    format!("home = \"private\"\n{}{}", toml_line("home_files", files), logins.unwrap_or_default())
}

/// Names the files themselves instead of their links: few programs expand `~`, and a program that replaces a file
/// would replace only the link.
fn write_link_targets(command: &mut Command) {
    if !command.runs_elsewhere() {
        command.replace_values(|value| Some(format!("{NODE_HOME}/{}", value.strip_prefix("~/")?)));
    }
    for path in command.cwd.iter_mut().chain(&mut command.env_file) {
        if path.split('/').next() == Some("~") {
            path.replace_range(..1, NODE_HOME);
        }
    }
}

/// Returns the paths below the user's home that the server gets, except for the program's own path.
fn named_files(command: &Command) -> BTreeSet<String> {
    let values = command.values().skip(1).chain(command.cwd.as_deref()).filter(|_| !command.runs_elsewhere());
    values.filter_map(path_in_home).map(str::to_owned).collect()
}

/// Returns a value as an entry of `home_files`, unless it is a list of paths or has further references.
pub(super) fn path_in_home(value: &str) -> Option<&str> {
    let path = value.strip_prefix(NODE_HOME)?.strip_prefix('/')?.trim_end_matches('/');
    let is_plain = path.split('/').all(|part| !["", ".", "..", "~"].contains(&part));
    (is_plain && !path.contains(['$', ':'])).then_some(path)
}

/// Returns whether a path below the home is in a folder with a well-known program's logins.
pub(super) fn is_login_folder(path: &str) -> bool {
    let of_programs = PROGRAM_FILES.iter().flat_map(|(_, files)| *files);
    of_programs.chain(LOGIN_FILES.iter().map(|(_, file)| file)).any(|dir| Path::new(path).starts_with(dir))
}

fn whole_home_warning(command: &Command) -> Option<&'static str> {
    let is_own_home = |value: &str| [" ~/", "$HOME", "${HOME}"].iter().any(|form| value.contains(form));
    if command.values().any(|value| value.trim_end_matches('/') == NODE_HOME) {
        return Some("all callers share the whole home of the node's user: name a folder in it instead");
    }
    command.values().any(is_own_home).then_some(
        "~ and $HOME in its command are each caller's private folder: name the files that it needs in home_files",
    )
}

/// Returns a `home_files` line as a comment, since the need is a guess and the files hold the user's logins.
fn suggest_logins(
    command: &Command,
    linked: &BTreeSet<String>,
    warnings: &mut BTreeSet<String>,
) -> Option<String> {
    let words = command.words.iter().filter(|word| !word.starts_with('-') && !word.contains("://"));
    let parts: Vec<_> = words
        .chain(command.env.keys())
        .flat_map(|word| word.split(|c: char| !c.is_ascii_alphanumeric()))
        .map(str::to_ascii_lowercase)
        .collect();
    let needed =
        LOGIN_FILES.iter().filter(|(names, _)| parts.iter().any(|part| names.contains(&part.as_str())));
    let files: Vec<_> = needed.map(|(_, file)| *file).filter(|file| !linked.contains(*file)).collect();
    if files.is_empty() {
        return None;
    }

    let remedy = if linked.is_empty() { "uncomment" } else { "add that to" };
    warnings.insert(format!("if it needs {} of the node's user, {remedy} home_files", files.join(" and ")));
    let line =
        format!("# home_files = {}  # all callers then act with these files\n", format_value(&files.into()));
    linked.is_empty().then_some(line)
}
