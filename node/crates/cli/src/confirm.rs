//! Asks for confirmation before an action that clients may notice.

use super::runtime::CliError;
use std::io::{self, BufRead, IsTerminal, Write};

/// Prompts the user, and fails unless they confirm. Scripts pass `--yes` instead.
pub(super) fn confirm(command: &str, question: &str) -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage(format!(
            "ringway: {command} needs a confirmation, and stdin is not a terminal: add --yes"
        )));
    }
    let mut stderr = io::stderr();
    let mut line = String::new();
    let asked = stderr.write_all(format!("{question} [y/N] ").as_bytes()).and_then(|()| stderr.flush());
    asked.and_then(|()| io::stdin().lock().read_line(&mut line)).map_err(anyhow::Error::from)?;
    match line.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::Running(anyhow::anyhow!("cancelled; nothing was changed"))),
    }
}
