//! The binary's entry point.

use ringway_allocator as _;
use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    ringway_os::names::use_built_in_sources();
    ringway::run()
}
