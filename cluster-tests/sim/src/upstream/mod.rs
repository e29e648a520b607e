//! Simulates upstream failures against the production state machines of [`ringway_decisions::link`].
//!
//! A seed draws a `plan`: a deployment and its faults. The `world` applies the faults as time passes, and answers
//! requests. The `gateway` serves one client's calls as a node does, and the `checker` compares its decisions with the
//! truth. `cargo vopr --upstream` runs it.
//!
//! # Assumptions
//!
//! No gateway could decide correctly without these, so every world keeps to them:
//!
//! - A way that recovers stays up for 10 s. Probes are samples, and can miss a shorter recovery.
//! - A balancer sends a session to another replica only if the session's replica is dead. Otherwise the other replica
//!   disowns a living session. A balancer without cookies therefore has one replica.
//! - A way that answers only 401, 429 or 500 is failing. It may lead to another server, and must not block recovery.
//! - A request has not run if it got a 404, a 410, or the response that its server gives in an unknown session.
//! - A server that rejects one working session on purpose does not give it exactly that response.
//! - A session that is bound to another token has no way but its own. Other servers may deny an unknown session alike.
//! - An address is out of DNS and down for 2 s before a stranger gets it. Over plain HTTP nothing else shows the change.
//!
//! Calls of the session do not overlap. Other sessions appear only as connections that update an `Address`.

mod checker;
mod gateway;
mod plan;
mod world;

pub use checker::{Counts, Invariant, Violation};

use gateway::Gateway;
use ringway_decisions::link::{LinkRule, LinkRules};
use std::ops::Range;
use world::World;

/// Calls allowed after healing: one may find a dead replica, and another the end of its session. The third must be
/// served.
const CALLS_TO_RECOVER: usize = 3;

/// Runs one seed, printing its log if `verbose`.
pub fn run(seed: u64, rules: LinkRules, verbose: bool) -> Result<Counts, Violation> {
    let mut world = World::new(seed, rules, verbose);
    let mut gateway = Gateway::new(&mut world, rules);
    while !gateway.world.checker.has_failed()
        && (!gateway.world.is_healed() || gateway.world.is_session_broken())
    {
        gateway.call();
        gateway.idle();
    }
    if !(0..CALLS_TO_RECOVER).any(|_| gateway.call()) {
        world.checker.fail(Invariant::Progress, "calls fail although every fault has healed");
    }
    world.checker.into_result()
}

/// Finds the first seed that fails without `rule` and passes with it.
pub fn mutate(rule: LinkRule, mut seeds: Range<u64>) -> Option<(u64, Violation)> {
    seeds.find_map(|seed| {
        let violation = run(seed, LinkRules::without(rule), false).err()?;
        run(seed, LinkRules::ALL, false).is_ok().then_some((seed, violation))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each rule, a seed that fails without it; found by `cargo vopr --upstream --mutations`.
    const MUTANTS: [(LinkRule, u64, Invariant); LinkRule::ALL.len()] = [
        (LinkRule::TryOthers, 1, Invariant::Identity),
        (LinkRule::Wait, 17, Invariant::Proof),
        (LinkRule::DoubtNotFound, 8, Invariant::Reporting),
        (LinkRule::EndOnlyIfOpen, 8, Invariant::Proof),
        (LinkRule::Recheck, 32, Invariant::Identity),
        (LinkRule::KeepUnauthorized, 105, Invariant::Rollout),
        (LinkRule::ProbeAfterGatewayError, 108, Invariant::Exit),
        (LinkRule::NeverTwice, 0, Invariant::AtMostOnce),
        (LinkRule::Abandon, 42, Invariant::Credentials),
        (LinkRule::CompareFailures, 7, Invariant::Exit),
        (LinkRule::ReinitializeTwice, 7382, Invariant::Rollout),
        (LinkRule::CompareMadeUp, 3, Invariant::Reporting),
        (LinkRule::RepeatPings, 541, Invariant::Reporting),
        (LinkRule::MatchRejection, 163, Invariant::AtMostOnce),
    ];

    #[test]
    fn seeds_pass_and_cover_every_result() {
        let mut seen = Counts::new();
        for seed in 0..500 {
            seen.extend(run(seed, LinkRules::ALL, false).unwrap_or_else(|why| panic!("world {seed}: {why}")));
        }
        let evidence =
            ["disowned", "unreachable", "left_dns", "not_configured", "retired", "exited", "slept"];
        for word in ["served", "failed"].into_iter().chain(evidence) {
            assert!(seen.contains_key(word), "no world reaches {word}");
        }
    }

    #[test]
    fn disabling_any_rule_violates_an_invariant() {
        assert_eq!(MUTANTS.map(|(rule, ..)| rule), LinkRule::ALL);
        for (rule, seed, invariant) in MUTANTS {
            let violated = mutate(rule, seed..seed + 1).map(|(_, violation)| violation.invariant);
            assert_eq!(violated, Some(invariant), "{rule:?}");
        }
    }
}
