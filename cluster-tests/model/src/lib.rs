//! Checks the lease protocol with stateright: the production [`Lease`](ringway_decisions::lease::Lease) runs in every
//! schedule of faults within a [`Bound`].
//!
//! `process` stands in for the node around the lease, `world` runs the processes, `faults` lists what may go wrong, and
//! `invariants` states what must hold. docs/internals/testing.md gives the bounds and the assumptions.

mod faults;
mod invariants;
mod process;
#[cfg(test)]
mod tests;
mod world;

pub use faults::{Action, FaultKind};
pub use invariants::Invariant;

use ringway_decisions::lease::LeaseRules;
use stateright::{Checker, HasDiscoveries, Model, Property};
use world::World;

/// The schedules to explore.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    /// The rules of each node, which may stand for different versions.
    pub nodes: &'static [LeaseRules],
    /// How many of the nodes start only when the faults begin.
    pub newcomers: usize,
    /// How many further nodes start only by an [`Action::Start`]. They are the last of `nodes`.
    pub spares: usize,
    /// Whether the seeds' DNS name drops every node that does not answer, even one that is only cut off.
    pub withdraws_silent_nodes: bool,
    /// Whether the faults begin only after the cluster has formed.
    pub is_formed: bool,
    /// The actions that lead to the state from which the schedules begin.
    pub prelude: &'static [Action],
    pub kinds: &'static [FaultKind],
    /// The number of faults in a schedule. A repair, such as a start, counts too.
    pub faults: u8,
    /// How often a schedule has faults in the middle of the protocol. All other faults come at rest, or together with
    /// the previous one.
    pub interruptions: u8,
    /// Whether to explore schedules in which no protocol can be safe.
    pub lifts_assumptions: bool,
}

/// The result of a check.
#[derive(Debug)]
pub struct Report {
    pub states: usize,
    pub counterexample: Option<Counterexample>,
}

/// A schedule that violates an invariant.
#[derive(Debug)]
pub struct Counterexample {
    pub invariant: Invariant,
    /// The faults with their times, and the final state.
    pub story: String,
}

/// Explores all schedules within `bound`, until one violates one of the `invariants`.
pub fn check(bound: Bound, invariants: &'static [Invariant]) -> Report {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker = Protocol { bound, invariants }.checker().threads(threads);
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    let counterexample = checker.discoveries().into_values().next().and_then(|path| {
        let steps = path.into_vec();
        let (last, _) = steps.last()?;
        let faults = steps.iter().filter_map(|(world, action)| world.describe_action((*action)?));
        let story = Vec::from_iter(faults.chain([last.to_string()])).join("\n");
        Some(Counterexample { invariant: *last.violations.iter().find(|it| invariants.contains(it))?, story })
    });
    Report { states: checker.unique_state_count(), counterexample }
}

struct Protocol {
    bound: Bound,
    invariants: &'static [Invariant],
}

impl Model for Protocol {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(&self.bound)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend(world.actions(&self.bound));
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.apply(action);
        Some(next)
    }

    fn within_boundary(&self, world: &World) -> bool {
        self.bound.lifts_assumptions || !world.breaks_assumption
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let holds =
            |model: &Self, world: &World| !model.invariants.iter().any(|it| world.violations.contains(it));
        vec![Property::always("the invariants hold", holds)]
    }
}
