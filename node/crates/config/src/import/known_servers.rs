//! Offers the settings that make the data of well-known servers durable.

use super::toml_text::format_value;

/// Returns comments for the end of a route, if `command` starts a well-known server. The route must write its `env` as
/// dotted keys, because TOML can't add to an inline table.
pub(super) fn suggest_state_settings(command: &[String], env: &toml::Table) -> Option<String> {
    // A container sees neither the state folder nor the variables.
    if ["docker", "podman"].contains(&command.first()?.rsplit('/').next()?) {
        return None;
    }
    let (replaced, mut settings) = if find_package(command, "server-memory").is_some() {
        let settings = "# env.MEMORY_FILE_PATH = \"{state}/graph.jsonl\"\n# serial_calls = true\n";
        (env.contains_key("MEMORY_FILE_PATH").then_some("env.MEMORY_FILE_PATH"), settings.to_owned())
    } else {
        (Some("command"), format!("# command = {}\n", format_value(&command_with_state(command)?.into())))
    };
    if ringway_os::sys::current().check_sandbox().is_err() {
        settings +=
            "# sandbox = false  # this host has no sandbox, so a server can read other callers' state\n";
    }

    let removal = replaced.map(|key| format!(", and remove the `{key}` line above")).unwrap_or_default();
    Some(format!(
        "# This server's data stays on one host. To give each caller durable data at every node, starting empty,\n\
         # set `auth` at the top, uncomment these lines{removal}:\n\
         # state = \"caller\"  # or \"shared\", with or without `auth`: the same data for all callers\n{settings}"
    ))
}

/// Points a server that takes its data's path as an argument at the state folder.
fn command_with_state(command: &[String]) -> Option<Vec<String>> {
    let servers: [(&str, &[&str]); 2] =
        [("server-filesystem", &["{state}"]), ("server-sqlite", &["--db-path", "{state}/data.db"])];
    servers.into_iter().find_map(|(package, arguments)| {
        let start = command[..=find_package(command, package)?].iter().cloned();
        Some(start.chain(arguments.iter().map(|word| (*word).to_owned())).collect())
    })
}

/// Returns the index of the last word that names a reference server's package or program, with any path or version.
fn find_package(command: &[String], package: &str) -> Option<usize> {
    command.iter().rposition(|word| {
        let is_script = word.contains(' ') && !word.starts_with('/');
        !is_script && word.split(['/', '@', '=']).any(|part| part.trim_start_matches("mcp-") == package)
    })
}
