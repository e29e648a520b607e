//! Writes the settings that give each caller its own data in a server.

use super::command::Command;
use super::{browsers, own_files};
use crate::home::HOME_PLACEHOLDER;
use crate::template::STATE_PLACEHOLDER;
use std::collections::BTreeSet;

/// The memory server loses writes if calls overlap, also those of two processes. Without `auth`, its data still outlasts a
/// session, as it does in the client.
const MEMORY_STATE: &str = "state = \"caller\"\nstate_without_auth = \"shared\"\nserial_calls = true\n";
const MEMORY_FILE: &str = "MEMORY_FILE_PATH";

/// Points a server at its state folder or its home, and returns the route's settings for that if the server has data.
pub(super) fn give_state(command: &mut Command, warnings: &mut BTreeSet<String>) -> Option<String> {
    if command.runs_elsewhere() {
        return None;
    }
    let is_browser = browsers::is_browser(command);
    if is_browser || runs_package(command, "server-memory") {
        if command.script_words().next().is_some() {
            warnings.insert("all callers share any file or profile that its script chooses: start the server without a shell".to_owned());
        }
        return if is_browser {
            browsers::give_state(command, warnings)
        } else {
            give_memory_state(command, warnings)
        };
    }

    let end = Some(command.words.len());
    if arguments_start(command, "server-sqlite") == end {
        command.words.extend(["--db-path", "{home}/data.db"].map(str::to_owned));
        return Some(String::new());
    }
    if folders_start(command) == end {
        // With `auth` the server gets no roots, and would have no folder at all.
        command.words.push("~".to_owned());
    }

    let copies = own_files::give_own_files(command, warnings);
    warnings.extend(shared_data(command).map(|data| format!("all callers share {data}, also with `auth`")));
    copies
}

fn give_memory_state(command: &mut Command, warnings: &mut BTreeSet<String>) -> Option<String> {
    // The program `env` or a script would override the route's variable.
    let assignment = format!("{MEMORY_FILE}=");
    let assigns_file = command.words.iter().any(|word| word.contains(&assignment));
    let problem = if pinned_major(command, "server-memory") == Some(0) {
        Some("its version keeps one graph for all callers: name a current version")
    } else if assigns_file && command.program_name() != "env" {
        Some("all callers share the MEMORY_FILE_PATH in its command: remove that")
    } else {
        None
    };
    if let Some(problem) = problem {
        warnings.insert(format!("{problem}, and import the file again"));
        return None;
    }

    if assigns_file || command.env.contains_key(MEMORY_FILE) {
        warnings.insert(replacement_warning(MEMORY_FILE));
    }
    command.words.retain(|word| !word.starts_with(&assignment));
    command.set_variable(MEMORY_FILE, "{state}/graph.jsonl");
    Some(MEMORY_STATE.to_owned())
}

/// Returns the first number of the version in `package@version`.
pub(super) fn pinned_major(command: &Command, package: &str) -> Option<u32> {
    let version = command.words.iter().find_map(|word| word.split_once(package)?.1.strip_prefix('@'))?;
    version.trim_start_matches(['^', '~', '=', 'v']).split(['.', ' ']).next()?.parse().ok()
}

fn shared_data(command: &Command) -> Option<&'static str> {
    let servers = [
        ("server-filesystem", "the folders that its command names"),
        ("server-git", "the repositories that it can open"),
        ("server-sqlite", "the database that its command names"),
    ];
    servers.into_iter().find_map(|(package, data)| {
        let arguments = &command.words[arguments_start(command, package)?..];
        let is_saved = |word: &String| word.contains(STATE_PLACEHOLDER) || word.contains(HOME_PLACEHOLDER);
        let mut paths = arguments.iter().filter(|word| !word.starts_with('-') || word.contains('='));
        (!arguments.iter().any(is_saved) || !paths.all(is_saved)).then_some(data)
    })
}

pub(super) fn replacement_warning(option: &str) -> String {
    format!(
        "all callers would share its {option}, so the server gets a state folder instead, which starts empty"
    )
}

/// Returns the index of server-filesystem's first folder.
pub(super) fn folders_start(command: &Command) -> Option<usize> {
    arguments_start(command, "server-filesystem")
}

/// Returns the index after the last word that names a server's package or program, with any path or version.
pub(super) fn arguments_start(command: &Command, package: &str) -> Option<usize> {
    let index = command.words.iter().rposition(|word| {
        let is_script = word.contains(' ') && !word.starts_with('/');
        !is_script && names_package(word, package)
    });
    index.map(|index| index + 1)
}

/// Returns whether the command or its script names a server's package or program.
pub(super) fn runs_package(command: &Command, package: &str) -> bool {
    arguments_start(command, package).is_some()
        || command.script_words().any(|word| names_package(word, package))
}

fn names_package(word: &str, package: &str) -> bool {
    word.split(['/', '@', '=']).any(|part| part.replace('_', "-").trim_start_matches("mcp-") == package)
}
