//! `bench hold`: keeps one product at full load, so that a profiler can attach.

use std::time::Duration;

use anyhow::{Context as _, bail};

use super::{bare, company, stdio, web};
use crate::context::{Bench, Size};
use crate::load::Pace;

/// Prints the pids of the entry `name` of `case`, runs its load for `time`, and prints the CPU time per call.
pub async fn run(case: &str, name: &str, time: Duration) -> anyhow::Result<()> {
    let bench = Bench::new(Size::FULL).await?;
    let lineup = match case {
        company::CASE => company::start(&bench).await?,
        bare::CASE => bare::start(&bench).await?,
        stdio::CASE => stdio::start(&bench).await?,
        web::CASE => web::start(&bench).await?,
        _ => bail!("the case must be {}, {}, {} or {}", company::CASE, bare::CASE, stdio::CASE, web::CASE),
    };
    let entry = lineup.entries.iter().find(|entry| entry.name() == name).with_context(|| {
        let names: Vec<_> = lineup.entries.iter().map(|entry| entry.name()).collect();
        format!("{case} has no {name:?}; it has:\n{}", names.join("\n"))
    })?;

    let mut connections = entry.load.connect().await?;
    println!("pids {:?}", entry.pids);
    let (cpu_us, outcome) = entry.run(&mut connections, Pace::Closed { time }).await?;
    println!("{} calls, {:.0}/s, {cpu_us:.1} us of CPU each", outcome.answered, outcome.per_second());
    Ok(())
}
