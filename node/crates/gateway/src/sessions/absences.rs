//! Tracks when a node was out of contact. That node may have [stood in](super::stand_in) for this one, so a session that
//! looks idle here may be in use.

use super::deps::SessionDeps;
use super::table::live::now_ms;
use proto::id::{NodeName, NodeRef};
use proto::wire::{Ms, Phase};
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub(super) struct Absences(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The silent nodes whose processes may still run. Gossip drops them sooner than sessions expire.
    silent: BTreeMap<NodeName, NodeRef>,
    /// When the latest absence ended, by [`now_ms`]; the maximum during an absence.
    until: Ms,
}

impl Absences {
    /// Looks for absent nodes, and returns until when there were any.
    pub(super) fn update(&self, SessionDeps { cluster, states, .. }: &SessionDeps) -> Ms {
        let topology = cluster.topology();
        let missed = states.missed_nodes();
        let mut state = self.0.locked();
        let dead = topology.view.nodes().iter().filter(|info| info.phase == Phase::Dead);
        state.silent.extend(dead.map(|info| (info.name.clone(), info.node)));
        state.silent.retain(|name, node| missed.contains(name) && !cluster.is_gone(*node));

        let has_unavailable = topology.view.active().any(|info| cluster.is_unavailable(info.node));
        let is_ongoing = has_unavailable || !state.silent.is_empty();
        state.until = if is_ongoing { Ms::MAX } else { state.until.min(now_ms()) };
        state.until
    }
}
