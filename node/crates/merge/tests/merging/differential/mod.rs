//! Runs generated conversations against members alone and merged, and compares the outcomes:
//!
//! 1. Whatever works at a member alone works through the merged route.
//! 2. No member harms another.
//! 3. No caller sees what was listed for another, and no member gets what was meant for another.
//!
//! `MERGE_SEEDS=7..8` selects the seeds. With a single seed, the conversation is printed.

mod conversation;
mod model;
mod scenario;

use conversation::Conversation;
use scenario::{Scenario, SessionMode};
use std::collections::BTreeMap;

#[test]
fn merged_members_behave_as_they_do_alone() {
    compare(SessionMode::Sessions);
}

#[test]
fn merged_members_behave_as_they_do_alone_without_sessions() {
    compare(SessionMode::Sessionless);
}

fn compare(mode: SessionMode) {
    let seeds = std::env::var("MERGE_SEEDS").unwrap_or_else(|_| "0..16".into());
    let (start, end) = seeds.split_once("..").unwrap();
    let seeds = start.parse::<u32>().unwrap()..end.parse().unwrap();
    let mut failures = BTreeMap::new();
    for seed in seeds.clone() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let mut scenario = Scenario::generate(seed, mode);
        runtime.unwrap().block_on(async {
            for visit in 0..4 {
                Conversation::run(&mut scenario, visit).await;
            }
        });
        if seeds.len() == 1 {
            println!("{}", scenario.story.join("\n"));
        }
        for (rule, detail) in scenario.violations {
            failures.entry(rule).or_insert((0, format!("seed {seed}: {detail:.300}"))).0 += 1;
        }
    }
    let lines: Vec<_> = failures
        .iter()
        .map(|(rule, (count, first))| format!("{rule}: {count} seeds, first {first}"))
        .collect();
    assert!(lines.is_empty(), "\n{}", lines.join("\n"));
}
