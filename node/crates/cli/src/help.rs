//! The grouped list of commands in `ringway --help`, and `ringway help`. Clap can't group subcommands itself.

use crate::runtime::CliError;
use clap::Command;
use clap::error::{ContextKind, ContextValue};

const GROUPS: &[(&str, &[&str])] = &[
    ("Common commands", &["demo", "import", "check", "node", "status", "failures", "tools", "call"]),
    ("Setup commands", &["api-key", "secret", "install", "update", "schema"]),
    (
        "Monitoring commands",
        &[
            "calls",
            "ready",
            "members",
            "routes",
            "upstreams",
            "sessions",
            "top",
            "stderr",
            "events",
            "locate",
            "ring",
        ],
    ),
    (
        "Maintenance commands",
        &[
            "block",
            "unblock",
            "remove-user",
            "accounts",
            "drain",
            "retire",
            "end",
            "forget",
            "state",
            "backup",
        ],
    ),
    ("Other commands", &["chaos", "mcp-demo", "completions", "man", "version", "help"]),
];

/// Commands that other programs have, with what to do instead. Clap would suggest whatever is spelled alike.
const GUESSES: &[(&[&str], &str)] = &[
    (&["start", "run", "serve", "up"], "`ringway node` runs a node, and `ringway demo` a local cluster"),
    (&["stop", "down", "shutdown", "quit", "kill"], "`ringway drain` stops a node, and so does SIGTERM"),
    (
        &["restart"],
        "stop the node with `ringway drain`, and start it again with `ringway node` or its service",
    ),
    (&["reload"], "a node reloads its configuration when the file changes, and on SIGHUP"),
    (
        &["log", "logs"],
        "a node logs to its stderr; see also `ringway events`, `ringway failures` and `ringway stderr`",
    ),
    (&["init", "new", "add"], "`ringway import` writes a configuration, or adds servers to one"),
    (&["validate", "test", "config"], "`ringway check` validates a configuration"),
    (
        &["list", "ls", "ps", "nodes"],
        "see `ringway members`, `ringway routes`, `ringway sessions` and `ringway top`",
    ),
    (&["health", "info", "doctor"], "`ringway status` shows the cluster's problems"),
    (&["join"], "a node joins a cluster with `ringway node --seed HOST:PORT`"),
    (&["dashboard", "ui"], "open a node's admin address in a browser, by default http://127.0.0.1:9400"),
];

pub(super) fn grouped(cli: Command) -> Command {
    let (header, literal) = (*cli.get_styles().get_header(), *cli.get_styles().get_literal());
    let width = cli.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            let about = cli.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            list += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    cli.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\n{header}Options:{header:#}\n{{options}}\n\n\
         Run `ringway help COMMAND` for a command's arguments."
    ))
}

/// Does what `ringway WORDS --help` does, which includes the suggestion for a mistyped command.
pub(super) fn print(cli: Command, words: &[String]) -> Result<(), CliError> {
    let line = ["ringway"].into_iter().chain(words.iter().map(String::as_str)).chain(["--help"]);
    match cli.try_get_matches_from(line) {
        Err(help) => with_hint(help, words.first().map_or("", String::as_str)).exit(),
        Ok(_) => Err(CliError::usage("help takes only the name of a command")),
    }
}

/// Replaces the suggestion if `command`, the first word of the command line, is one of the [`GUESSES`].
pub(super) fn with_hint(mut error: clap::Error, command: &str) -> clap::Error {
    if let Some((_, hint)) = GUESSES.iter().find(|(words, _)| words.contains(&command)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*hint).into()]));
    }
    error
}

/// Removes the suggestion of a flag that `--help` does not show.
pub(super) fn without_hidden_flags(mut error: clap::Error, command: &Command) -> clap::Error {
    let suggested = error.get(ContextKind::SuggestedArg).map(ToString::to_string).unwrap_or_default();
    let hidden = command.get_subcommands().flat_map(Command::get_arguments).filter(|it| it.is_hide_set());
    if hidden.filter_map(|it| it.get_long()).any(|name| suggested.strip_prefix("--") == Some(name)) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group() {
        let cli = crate::Cli::command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn guessed_commands_get_a_hint_instead_of_a_lookalike() {
        for (words, hint) in GUESSES {
            for word in *words {
                let error = crate::Cli::command().try_get_matches_from(["ringway", *word]).expect_err(word);
                assert_eq!(error.kind(), clap::error::ErrorKind::InvalidSubcommand, "{word}");
                let text = with_hint(error, word).to_string();
                assert!(text.contains(hint) && !text.contains("similar"), "{text}");
            }
        }
    }
}
