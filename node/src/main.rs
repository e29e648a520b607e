//! The binary's entry point.

use ringway_allocator as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    ringway::run()
}
