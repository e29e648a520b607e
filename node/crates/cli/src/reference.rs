//! Generates the table of commands in docs/commands.md from their help.

use clap::{Command, CommandFactory};
use std::path::Path;

const START: &str = "<!-- generated: commands -->";
const END: &str = "<!-- end -->";

/// Returns a table row for each visible command below `parent`, at any depth, in alphabetical order.
fn rows(parent: &Command, prefix: &str) -> String {
    let mut commands: Vec<&Command> = parent.get_subcommands().collect();
    commands.retain(|command| !command.is_hide_set());
    commands.sort_by_key(|command| command.get_name().to_owned());

    let mut text = String::new();
    for command in commands {
        let name = format!("{prefix}{}", command.get_name());
        let about = command.get_about().expect("every command has a help line");
        text += &format!("| `{name}` | {about} |\n");
        text += &rows(command, &format!("{name} "));
    }
    text
}

#[test]
fn manual_lists_the_commands() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/commands.md");
    let read_page = || std::fs::read_to_string(&path).expect("the page is there");

    let page = read_page();
    let (before, rest) = page.split_once(START).expect("the page has the region");
    let (_, after) = rest.split_once(END).expect("the region has an end");
    let table = format!("| command | purpose |\n|---|---|\n{}", rows(&crate::Cli::command(), ""));
    let expected = format!("{before}{START}\n\n{table}\n{END}{after}");
    if std::env::var_os("RINGWAY_WRITE_MANUAL").is_some() {
        std::fs::write(&path, &expected).expect("the page is writable");
    }

    let how = "RINGWAY_WRITE_MANUAL=1 cargo test -p ringway-cli manual_lists writes it";
    assert!(read_page() == expected, "docs/commands.md is not current: {how}");
}
