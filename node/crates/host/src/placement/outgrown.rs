//! Remembers the states whose latest server at this node was killed because the node ran out of memory.

use crate::Overrun;
use proto::wire::StateId;
use std::sync::{Arc, OnceLock};

/// The oldest kills beyond this number are forgotten, which costs each of those states one more kill.
const KILLS_MAX: usize = 1_024;

/// The running and the killed servers, in the order of their starts.
#[derive(Debug, Default)]
pub(super) struct OutgrownStates(Vec<(StateId, Arc<OnceLock<Overrun>>)>);

impl OutgrownStates {
    /// Follows the state's new server instead of its previous one.
    pub(super) fn record_start(&mut self, id: StateId, overrun: Arc<OnceLock<Overrun>>) {
        let is_running = |overrun: &Arc<_>| Arc::strong_count(overrun) > 1;
        self.0.retain(|(known, overrun)| *known != id && (is_running(overrun) || is_kill(overrun)));
        if self.0.iter().filter(|(_, overrun)| is_kill(overrun)).count() > KILLS_MAX
            && let Some(oldest) = self.0.iter().position(|(_, overrun)| is_kill(overrun))
        {
            self.0.remove(oldest);
        }
        self.0.push((id, overrun));
    }

    pub(super) fn contains(&self, id: StateId) -> bool {
        self.0.iter().any(|(known, overrun)| *known == id && is_kill(overrun))
    }
}

fn is_kill(overrun: &OnceLock<Overrun>) -> bool {
    matches!(overrun.get(), Some(Overrun::NodeMemory { .. } | Overrun::NodeShortage { .. }))
}
