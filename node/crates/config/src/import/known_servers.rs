//! Writes the settings that give each caller its own data in a well-known server.

use super::browsers;
use super::command::Command;
use std::collections::BTreeSet;

/// Without `auth`, the data still outlasts a session, as it does in the client.
const DATA_STATE: &str = "state = \"caller\"\nstate_without_auth = \"shared\"\nserial_calls = true\n";
const MEMORY_FILE: &str = "MEMORY_FILE_PATH";

/// Points a well-known server at its state folder, and returns the route's state settings.
///
/// A folder, repository or database that the entry names is what the server is meant to serve, and so stays.
pub(super) fn give_state(command: &mut Command, warnings: &mut BTreeSet<String>) -> Option<String> {
    if command.runs_elsewhere() {
        return None;
    }
    if browsers::is_browser(command) {
        return browsers::give_state(command, warnings);
    }
    if arguments_start(command, "server-memory").is_some() {
        if command.env.contains_key(MEMORY_FILE) {
            warnings.insert(replacement_warning(MEMORY_FILE));
        }
        command.set_variable(MEMORY_FILE, "{state}/graph.jsonl");
        return Some(DATA_STATE.to_owned());
    }

    let end = Some(command.words.len());
    if arguments_start(command, "server-sqlite") == end {
        command.words.extend(["--db-path", "{state}/data.db"].map(str::to_owned));
        return Some(DATA_STATE.to_owned());
    }
    if folders_start(command) == end {
        // With `auth` the server gets no roots, and would have no folder at all.
        command.words.push("~".to_owned());
    }
    warnings.extend(shared_data(command).map(|data| format!("all callers share {data}, also with `auth`")));
    None
}

fn shared_data(command: &Command) -> Option<&'static str> {
    let servers = [
        ("server-filesystem", "the folders that its command names"),
        ("server-git", "the repositories that it can open"),
        ("server-sqlite", "the database that its command names"),
    ];
    servers.into_iter().find_map(|(package, data)| {
        (command.words[arguments_start(command, package)?..] != ["~"]).then_some(data)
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
    let is_package = |part: &str| part.replace('_', "-").trim_start_matches("mcp-") == package;
    let index = command.words.iter().rposition(|word| {
        let is_script = word.contains(' ') && !word.starts_with('/');
        !is_script && word.split(['/', '@', '=']).any(is_package)
    });
    index.map(|index| index + 1)
}
