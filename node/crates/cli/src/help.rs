//! The grouped list of commands in `ringway --help`, and `ringway help`. Clap can't group subcommands itself.

use crate::runtime::CliError;
use clap::Command;
use clap::error::ContextKind;

const GROUPS: &[(&str, &[&str])] = &[
    ("Common commands", &["demo", "import", "check", "node", "status", "failures", "tools", "call"]),
    ("Setup commands", &["api-key", "secret", "install", "update", "schema"]),
    (
        "Monitoring commands",
        &["ready", "members", "routes", "upstreams", "sessions", "top", "stderr", "events", "locate", "ring"],
    ),
    (
        "Maintenance commands",
        &["remove-user", "accounts", "drain", "retire", "end", "forget", "state", "backup"],
    ),
    ("Other commands", &["chaos", "mcp-demo", "completions", "man", "help"]),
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
        Err(help) => help.exit(),
        Ok(_) => Err(CliError::usage("help takes only the name of a command")),
    }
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
}
