//! A progress bar on standard error, if that is a terminal.

use crate::sessions::format_size;
use std::cell::Cell;
use std::io::{self, IsTerminal, Write};

const WIDTH: u64 = 30;
/// Each state counts as this many extra bytes of progress, since even a small state takes several requests.
const STATE_WEIGHT: u64 = 256 * 1024;

pub(super) struct ProgressBar {
    states_total: u64,
    bytes_total: u64,
    states: Cell<u64>,
    bytes: Cell<u64>,
}

impl ProgressBar {
    pub(super) fn new(sizes: impl ExactSizeIterator<Item = u64>) -> Self {
        let bar = Self {
            states_total: sizes.len() as u64,
            bytes_total: sizes.sum(),
            states: 0.into(),
            bytes: 0.into(),
        };
        bar.advance(0, 0);
        bar
    }

    pub(super) fn advance(&self, states: u64, bytes: u64) {
        self.states.set(self.states.get() + states);
        self.bytes.set(self.bytes.get() + bytes);
        let (states, bytes) = (self.states.get(), self.bytes.get());
        let total = self.states_total * STATE_WEIGHT + self.bytes_total;
        let filled = "#".repeat(((states * STATE_WEIGHT + bytes) * WIDTH / total.max(1)) as usize);
        draw(&format!(
            "\r[{filled:-<width$}] {states}/{} states, {} of {}\x1b[K",
            self.states_total,
            format_size(bytes),
            format_size(self.bytes_total),
            width = WIDTH as usize
        ));
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        draw("\n");
    }
}

fn draw(text: &str) {
    if io::stderr().is_terminal() {
        let _ = io::stderr().write_all(text.as_bytes());
    }
}
