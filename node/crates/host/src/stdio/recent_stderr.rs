//! Keeps the last stderr lines of a route's children, for operators.

use proto::id::Principal;
use proto::wire::{StderrLine, StderrListed};
use std::collections::VecDeque;
use std::time::UNIX_EPOCH;

/// Limits on the children's own lines: about 1 MiB for a route, if all lines are long.
const CHILDREN_MAX: usize = 100;
const CHILD_LINES_MAX: usize = 30;

#[derive(Debug, Default)]
pub(super) struct RecentStderr {
    all: VecDeque<StderrLine>,
    /// The last lines of each child, which another user's busy server can't displace. The latest writer is last.
    by_child: VecDeque<VecDeque<StderrLine>>,
}

impl RecentStderr {
    /// Adds a line. Secrets must be masked already, since the cut of a long line could split one.
    pub(super) fn push(&mut self, child: &str, caller: Option<Principal>, line: &str) {
        let mut chars = line.trim_end().chars();
        let mut text: String = chars.by_ref().take(StderrLine::CHARS_MAX).collect();
        if chars.next().is_some() {
            text.pop();
            text.push('…');
        }
        let at_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let line = StderrLine { at_ms, child: child.to_owned(), text, caller };
        push_bounded(&mut self.all, line.clone(), StderrListed::LINES_MAX);

        let index = self.by_child.iter().rposition(|lines| lines[0].child == child);
        let mut lines = index.and_then(|index| self.by_child.remove(index)).unwrap_or_default();
        push_bounded(&mut lines, line, CHILD_LINES_MAX);
        push_bounded(&mut self.by_child, lines, CHILDREN_MAX);
    }

    pub(super) fn lines(&self) -> Vec<StderrLine> {
        self.all.iter().cloned().collect()
    }

    pub(super) fn search(&self, is_wanted: impl Fn(&StderrLine) -> bool) -> Vec<StderrLine> {
        let mut lines: Vec<_> =
            self.by_child.iter().flatten().filter(|line| is_wanted(line)).cloned().collect();
        lines.sort_by_key(|line| line.at_ms);
        lines
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, len_max: usize) {
    if queue.len() == len_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_child_leaves_others_last_lines() {
        let mut stderr = RecentStderr::default();
        stderr.push("child-1", None, "KeyError");
        (0..10_000).for_each(|_| stderr.push("child-2", None, "noise"));
        let lines = stderr.search(|_| true);
        assert_eq!((lines[0].text.as_str(), lines.len()), ("KeyError", 1 + CHILD_LINES_MAX));
    }

    #[test]
    fn keeps_the_last_lines_and_cuts_long_ones() {
        let mut recent = RecentStderr::default();
        for number in 0..StderrListed::LINES_MAX {
            recent.push("child-1", None, &format!("  at {number}"));
        }
        recent.push("child-2", None, &"ä".repeat(1_000));
        let lines = recent.lines();
        assert_eq!((lines.len(), lines[0].text.as_str()), (100, "  at 1"));
        assert_eq!(lines[99].text, "ä".repeat(299) + "…");
    }
}
