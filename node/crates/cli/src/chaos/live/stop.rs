//! Runs the operator's command that stops a node. No shell reads its words.

use super::nodes::fill_in;
use anyhow::{Context, ensure};
use ringway_admin_api::ListedNode;
use std::process::Stdio;
use tokio::process::{Child, Command};

pub(super) fn names_a_node(command: &[String]) -> bool {
    command.iter().any(|word| word.contains("{name}") || word.contains("{host}"))
}

/// Refuses a name that `ssh` or `sh -c` would read as anything but text.
pub(super) fn words_for(command: &[String], node: &ListedNode) -> anyhow::Result<Vec<String>> {
    let is_plain = node.name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    ensure!(is_plain && !node.name.starts_with('-'), "the name {:?} is not safe in a command", node.name);
    Ok(command.iter().map(|word| fill_in(word, node)).collect())
}

pub(super) fn spawn(words: &[String]) -> anyhow::Result<Child> {
    let (program, arguments) = words.split_first().context("--stop needs a command")?;
    // The report is all that goes to stdout.
    let child = Command::new(program).args(arguments).stdin(Stdio::null()).stdout(std::io::stderr()).spawn();
    child.with_context(|| format!("can't run {program}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_stays_text() {
        let words = |name: &str| {
            let node = ListedNode {
                name: name.to_owned(),
                peer: "10.0.0.1:7400".to_owned(),
                ..ListedNode::default()
            };
            words_for(&["root@{host}".to_owned(), "stop {name}".to_owned()], &node).ok()
        };
        assert_eq!(words("gw-1.a").expect("plain"), ["root@10.0.0.1", "stop gw-1.a"]);
        assert_eq!(["a b", "a;b", "$(a)", "--all"].map(words), [None, None, None, None]);
    }
}
