//! `bench hold`: keeps one product under load, so that a profiler can attach.

use std::time::Duration;

use anyhow::Context as _;

use super::context::{Bench, Size};
use super::peers::Product;
use super::process;
use super::rounds::LoadLevel;
use super::stage::Stage;

/// Prints the pids, runs the load for `time`, and prints the CPU time per request. `body_len` overrides the body size.
pub async fn run(
    product: Product,
    is_paced: bool,
    body_len: Option<usize>,
    time: Duration,
) -> anyhow::Result<()> {
    let bench = Bench::new(Size::QUICK).await?;
    let stage = Stage::start(&bench, &[product]).await?;
    let peer = stage.peer(product).context("it is not installed here")?;
    println!("{} pids {:?}", product.name(), peer.pids);
    let level = if is_paced { LoadLevel::Paced } else { LoadLevel::Saturated };
    let load = body_len.map_or_else(|| peer.calls(), |len| peer.sized_calls(len));
    let before = process::total_cpu_time(&peer.pids)?;
    let outcome = load.run(level.pace(time)).await?;
    let used = process::total_cpu_time(&peer.pids)? - before;
    let each_us = used.as_secs_f64() * 1e6 / outcome.answered as f64;
    println!("{} requests, {:.0}/s, {each_us:.1} us of CPU each", outcome.answered, outcome.per_second());
    Ok(())
}
