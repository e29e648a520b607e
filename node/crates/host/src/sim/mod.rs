//! A seeded simulator of three nodes' hosts, which uses only the crate's public interface (docs/internals/testing.md).
//!
//! The [`world`] injects faults while each [`client`] and [`server`] acts at random, and reports to the [`checker`].

mod checker;
mod client;
mod server;
mod spawner;
mod world;

use checker::Invariant;
use ringway_mcp::Message;
use ringway_state::rng::seeds;
use serde_json::Value;
use world::World;

/// A fault that no host can mask, and that the checker must therefore report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlantedFault {
    SpawnerDropsPermit,
    SpawnerReportsExitEarly,
    LinkDropsResult,
    LinkRepeatsCall,
    ServerSwapsIds,
    DiskDropsWrite,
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
    let seeds = seeds(0..9);
    let is_traced = seeds.end - seeds.start == 1;
    let mut missing = if is_traced { Vec::new() } else { EXPECTED.to_vec() };
    let mut failures = Vec::new();
    for seed in seeds.start..seeds.end + SEARCH_MAX {
        if seed >= seeds.end && missing.is_empty() {
            break;
        }
        let checker = World::run(seed, None);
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
        let mut violations = (0..SEARCH_MAX).filter_map(|seed| World::run(seed, Some(fault)).violation);
        assert!(violations.any(|(broken, _)| broken == invariant), "{fault:?} never broke {invariant:?}");
    }
}
