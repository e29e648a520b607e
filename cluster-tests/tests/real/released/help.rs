//! Collects commands and flags from the `--help` output.

use cluster_tests::real::run_ringway;

/// The `--help` entry of one flag or argument.
struct HelpEntry {
    /// For example `--limit <N>`, `-h, --help`, `<ID>` or `[COMMAND]...`.
    syntax: String,
    /// The description, with line breaks preserved for lists of values.
    about: String,
}

/// Lists every command and subcommand with its flags, arguments, possible values and defaults.
pub(super) async fn interface() -> Vec<String> {
    let mut interface = Vec::new();
    let overview = help(&["--help"]).await;
    let mut pending: Vec<_> = commands(&overview).map(str::to_owned).collect();
    while let Some(command) = pending.pop() {
        interface.push(format!("command {command}"));
        let text = help(&command.split(' ').chain(["--help"]).collect::<Vec<_>>()).await;
        pending.extend(commands(&text).map(|subcommand| format!("{command} {subcommand}")));
        let items = items(&text, "Arguments:").into_iter().chain(items(&text, "Options:"));
        for item in items.filter(|item| item.syntax != "-h, --help") {
            let it = format!("command {command} {}", item.syntax);
            interface.extend(item.possible_values().iter().map(|word| format!("{it} takes {word}")));
            interface.extend(item.default().map(|default| format!("{it} is {default} if not given")));
            // An optional argument serves all who had to give it.
            let optional = item.syntax.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            interface.extend(optional.map(|name| format!("command {command} <{name}>")));
            // So does one that may be repeated.
            interface.extend(it.strip_suffix("...").map(str::to_owned));
            interface.push(it);
        }
    }
    interface
}

async fn help(args: &[&str]) -> String {
    run_ringway(args).await.unwrap().assert_code(0).stdout
}

fn commands(overview: &str) -> impl Iterator<Item = &str> {
    let headings = overview.lines().filter(|line| *line == "Commands:" || line.ends_with(" commands:"));
    headings.flat_map(|heading| section(overview, heading)).filter_map(|line| line.split_whitespace().next())
}

/// Returns the lines below `heading`, up to the next unindented line.
fn section<'a>(help: &'a str, heading: &str) -> impl Iterator<Item = &'a str> {
    let below = help.lines().skip_while(move |line| *line != heading).skip(1);
    below.take_while(|line| line.is_empty() || line.starts_with(' '))
}

/// Parses a section's entries. An entry is indented by at most six columns. Its description follows after two spaces or
/// on lines with more indentation.
fn items(help: &str, heading: &str) -> Vec<HelpEntry> {
    let mut items: Vec<HelpEntry> = Vec::new();
    for line in section(help, heading) {
        let text = line.trim_start();
        let is_spelling = text.starts_with(['-', '<', '[']) && line.len() - text.len() <= 6;
        match items.last_mut() {
            _ if is_spelling => {
                let (syntax, about) = text.split_once("  ").unwrap_or((text, ""));
                items.push(HelpEntry { syntax: syntax.to_owned(), about: about.to_owned() });
            }
            Some(item) => {
                item.about.push('\n');
                item.about.push_str(text);
            }
            None => {}
        }
    }
    items
}

impl HelpEntry {
    /// Returns the possible values, from `[possible values: a, b]` or from a list.
    fn possible_values(&self) -> Vec<&str> {
        match self.bracketed("possible values: ") {
            Some(words) => words.split(", ").collect(),
            None => {
                let listed = self.about.lines().skip_while(|line| *line != "Possible values:").skip(1);
                listed.map_while(|line| line.strip_prefix("- ")?.split(':').next()).collect()
            }
        }
    }

    /// Returns the default value, unless it is only described in prose.
    fn default(&self) -> Option<&str> {
        self.bracketed("default: ").filter(|default| !default.contains(' '))
    }

    fn bracketed(&self, what: &str) -> Option<&str> {
        let (_, rest) = self.about.split_once(&format!("[{what}"))?;
        rest.split(']').next()
    }
}
