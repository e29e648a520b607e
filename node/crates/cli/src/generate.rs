//! `ringway completions`, `man` and `schema`: files generated from the definitions of commands and keys.

use super::runtime::CliError;
use anyhow::Context;
use clap::Command;
use clap_complete::Shell;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

pub(super) fn completions(cli: Command, shell: Shell) -> Result<(), CliError> {
    // clap_complete would also offer hidden commands and flags.
    let commands = cli.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut visible = Command::new("ringway")
        .version(env!("RINGWAY_VERSION"))
        .disable_help_subcommand(true)
        .subcommands(commands);
    // Buffered, because clap_complete panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut visible, "ringway", &mut script);
    print(&script)
}

pub(super) fn schema() -> Result<(), CliError> {
    print(format!("{:#}\n", ringway_config::json_schema()).as_bytes())
}

fn print(content: &[u8]) -> Result<(), CliError> {
    match io::stdout().write_all(content) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written.context("can't write to standard output")?),
    }
}

pub(super) fn man_pages(cli: Command, dir: &Path) -> Result<(), CliError> {
    let written = fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(cli, dir));
    Ok(written.with_context(|| format!("can't write the man pages to {}", dir.display()))?)
}
