//! Runs a node's main thread.

use ringway_runtime::priority;
use std::pin::Pin;
use tokio::runtime::Runtime;

/// Not generic, so that the scheduler's loop is compiled here. Calls pass through that loop, and `release` does not
/// optimize the top crate.
pub fn block_on(
    runtime: &Runtime,
    node: Pin<Box<dyn Future<Output = anyhow::Result<()>>>>,
) -> anyhow::Result<()> {
    runtime.block_on(priority::run(node))
}
