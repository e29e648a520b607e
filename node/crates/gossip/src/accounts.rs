//! Gossip about each node's latest change of an account. Versions before 0.6.0 only pass this key on.

use chitchat::{Chitchat, NodeState};

const LAST_CHANGE: &str = "account_change";

pub(super) fn announce(own_state: &mut NodeState, change: u64) {
    own_state.set(LAST_CHANGE, change);
}

pub(super) fn collect_all(chitchat: &Chitchat) -> Vec<u64> {
    chitchat.node_states().values().filter_map(|state| state.get(LAST_CHANGE)?.parse().ok()).collect()
}
