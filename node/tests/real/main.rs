//! Makes `cargo test --workspace --test real` build the `ringway` program for the cluster tests.
//!
//! Cargo builds a package's programs only if an integration test of that package is selected, so this target has the
//! name of the target in `cluster-tests`.

#![allow(clippy::unwrap_used)] // test setup may panic

mod queries;

use std::process::Command;

#[test]
fn ringway_program_starts() {
    let output = Command::new(env!("CARGO_BIN_EXE_ringway")).arg("--help").output().expect("a program");
    assert!(output.status.success(), "{output:?}");
}
