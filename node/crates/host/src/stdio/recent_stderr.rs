//! Keeps the last stderr lines of a route's children, for operators.

use proto::wire::{StderrLine, StderrListed};
use std::collections::VecDeque;
use std::time::UNIX_EPOCH;

#[derive(Debug, Default)]
pub(super) struct RecentStderr(VecDeque<StderrLine>);

impl RecentStderr {
    /// Adds a line. Secrets must be masked already, since the cut of a long line could split one.
    pub(super) fn push(&mut self, child: &str, line: &str) {
        let mut chars = line.trim_end().chars();
        let mut text: String = chars.by_ref().take(StderrLine::CHARS_MAX).collect();
        if chars.next().is_some() {
            text.pop();
            text.push('…');
        }
        if self.0.len() == StderrListed::LINES_MAX {
            self.0.pop_front();
        }
        let at_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        self.0.push_back(StderrLine { at_ms, child: child.to_owned(), text });
    }

    pub(super) fn lines(&self) -> Vec<StderrLine> {
        self.0.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_last_lines_and_cuts_long_ones() {
        let mut recent = RecentStderr::default();
        for number in 0..StderrListed::LINES_MAX {
            recent.push("child-1", &format!("  at {number}"));
        }
        recent.push("child-2", &"ä".repeat(1_000));
        let lines = recent.lines();
        assert_eq!((lines.len(), lines[0].text.as_str()), (100, "  at 1"));
        assert_eq!(lines[99].text, "ä".repeat(299) + "…");
    }
}
