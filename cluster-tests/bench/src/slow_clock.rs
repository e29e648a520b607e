//! Slows a node's clocks a thousandfold, with the preloaded library `slow_clock.c`.
//!
//! Under callgrind, a call takes milliseconds. With real clocks, heartbeats, gossip and delayed acknowledgements would
//! add more instructions than the call has, depending on the machine's load, and leases could expire.

use anyhow::{Context as _, ensure};
use tokio::process::Command;

use cluster_tests::real::places;
use cluster_tests::real::process::Process;

/// Compiles the library, and returns the command prefix that preloads it.
pub(super) async fn wrapper() -> anyhow::Result<Vec<String>> {
    let source = places::scratch_file("slow_clock.c", include_str!("slow_clock.c"))?;
    let library = source.with_extension("so");
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    let output = compiler.output().await.context("starting the C compiler `cc`")?;
    ensure!(output.status.success(), "compiling slow_clock.c: {}", String::from_utf8_lossy(&output.stderr));
    Ok(vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())])
}

/// Slows the clocks of a process that was started through [`wrapper`].
pub(super) fn engage(process: &Process) -> anyhow::Result<()> {
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", process.pid()))?;
    ensure!(maps.contains("slow_clock.so"), "can't slow the clocks of a statically linked program");
    process.signal(libc::SIGUSR2)
}
