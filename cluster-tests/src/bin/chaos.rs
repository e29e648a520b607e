//! `chaos`: injects faults into a real cluster under load, and reports what its clients observed.
//!
//! `cargo run --release -p cluster-tests --bin chaos -- --nodes 5 --sessions 200 --for 60s`. Exits with 1 if the
//! cluster broke a guarantee; `--help` has the details.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use cluster_tests::chaos;
use cluster_tests::chaos::options::Options;

fn main() -> ExitCode {
    let options = Options::parse();
    if let Err(why) = options.check() {
        Options::command().error(ErrorKind::ValueValidation, why).exit();
    }
    match chaos::run(&options) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}
