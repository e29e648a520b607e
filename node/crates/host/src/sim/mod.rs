//! A seeded simulator of several nodes' hosts (docs/internals/testing.md).
//!
//! A scenario, [`faults`], [`recovery`] or [`scaling`], changes the [`world`]. Meanwhile each [`client`], [`user`] and [`server`] acts at
//! random, and reports to the [`checker`].

mod checker;
mod client;
mod expiry;
mod faults;
mod gossip;
mod labels;
mod links;
mod node;
pub(crate) mod queries;
mod recovery;
mod scaling;
mod server;
mod silence;
mod spawner;
mod user;
mod world;

use checker::{Checker, Invariant};
use ringway_mcp::Message;
use ringway_state::rng::seeds;
use serde_json::Value;
use std::ops::Range;

type Scenario = fn(u64, Option<PlantedFault>) -> Checker;

/// A fault that no host can mask, and that the checker must therefore report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlantedFault {
    SpawnerDropsPermit,
    SpawnerReportsExitEarly,
    LinkDropsResult,
    LinkDropsReport,
    LinkRepeatsCall,
    ServerSwapsIds,
    DiskDropsWrite,
    SpawnerUnderstatesMemory,
}

/// What a run of many worlds must have seen. A host that delivers nothing would keep most invariants.
const EXPECTED: [&str; 19] = [
    "answer",
    "elicitation/create",
    "sampling/createMessage",
    "roots/list",
    "tasks/get",
    "tasks/cancel",
    "log notice",
    "notifications/cancelled",
    "notifications/message",
    "notifications/progress",
    "notifications/resources/updated",
    "notifications/tasks/status",
    "overloaded",
    "Session write of Sessions",
    "Session write of Sessionless",
    "Caller write of Sessions",
    "Caller write of Sessionless",
    "Shared write of Sessions",
    "Shared write of Sessionless",
];
/// How many worlds may run in search of a rare event.
const SEARCH_MAX: u64 = 100;

fn encode(mut message: Value) -> Message {
    message["jsonrpc"] = "2.0".into();
    Message::parse(message.to_string().into()).expect("JSON-RPC")
}

fn decode(message: &[u8]) -> Value {
    serde_json::from_slice(message).expect("JSON")
}

#[test]
fn hosts_keep_the_invariants() {
    check_worlds(faults::run, 0..9, &EXPECTED);
}

#[test]
fn scaling_keeps_the_invariants() {
    let expected = ["Caller move", "Session move", "balanced cluster"];
    check_worlds(scaling::run, 1..2, &expected);
}

#[test]
fn service_returns_after_each_fault() {
    let faults = ["Hang", "Starvation", "LongCall", "Crash", "BrokenLinks", "Rollout"];
    let marks = ["ringway/stateLost", "ringway/restarted"];
    check_worlds(recovery::run, 0..6, &[&faults[..], &marks].concat());
}

/// Runs the seeds' worlds, and further ones until everything `expected` has happened.
fn check_worlds(scenario: Scenario, default: Range<u64>, expected: &[&str]) {
    let seeds = seeds(default);
    let is_traced = seeds.end - seeds.start == 1 && std::env::var_os("RINGWAY_WORLDS").is_some();
    let mut missing = if is_traced { Vec::new() } else { expected.to_vec() };
    let mut failures = Vec::new();
    for seed in seeds.start..seeds.end + SEARCH_MAX {
        if seed >= seeds.end && missing.is_empty() {
            break;
        }
        let checker = scenario(seed, None);
        if checker.violation.is_some() || is_traced {
            checker.events.iter().for_each(|event| println!("seed {seed}: {event}"));
        }
        failures
            .extend(checker.violation.map(|(invariant, text)| format!("seed {seed}: {invariant:?}: {text}")));
        missing.retain(|kind| !checker.delivered.contains(*kind));
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(missing.is_empty(), "never delivered: {missing:?}");
}

#[test]
fn planted_faults_break_their_invariants() {
    for (fault, invariant) in [
        (PlantedFault::SpawnerDropsPermit, Invariant::Permits),
        (PlantedFault::SpawnerReportsExitEarly, Invariant::OneWriter),
        (PlantedFault::LinkDropsResult, Invariant::OneAnswer),
        (PlantedFault::LinkRepeatsCall, Invariant::OneRun),
        (PlantedFault::ServerSwapsIds, Invariant::Isolation),
        (PlantedFault::DiskDropsWrite, Invariant::Durability),
    ] {
        assert_detected(faults::run, fault, invariant);
    }
    assert_detected(recovery::run, PlantedFault::LinkDropsReport, Invariant::TrueNotice);
    assert_detected(scaling::run, PlantedFault::SpawnerUnderstatesMemory, Invariant::Budget);
}

fn assert_detected(scenario: Scenario, fault: PlantedFault, invariant: Invariant) {
    let mut violations = (0..SEARCH_MAX).filter_map(|seed| scenario(seed, Some(fault)).violation);
    assert!(violations.any(|(broken, _)| broken == invariant), "{fault:?} never broke {invariant:?}");
}
