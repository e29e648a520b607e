//! Gossip about each node's configuration. Versions before 0.4.0 neither read nor announce these keys.

use super::nodes;
use chitchat::{Chitchat, NodeState};
use proto::id::{ClusterName, NodeRef};
use std::collections::BTreeMap;
use std::sync::Arc;

const PREFIX: &str = "fingerprint.";

/// A digest of each part of a node's configuration, by the part's name.
pub type Fingerprints = BTreeMap<String, String>;

pub(super) fn announce(own_state: &mut NodeState, own: &Fingerprints) {
    for (part, digest) in own {
        own_state.set(format!("{PREFIX}{part}"), digest);
    }
}

pub(super) fn collect_all(chitchat: &Chitchat, cluster: &ClusterName) -> Arc<[(NodeRef, Fingerprints)]> {
    let all = chitchat.node_states().iter().filter_map(|(id, state)| {
        let (info, _) = nodes::parse_node(cluster, id, state)?;
        let parts = state
            .key_values()
            .filter_map(|(key, digest)| Some((key.strip_prefix(PREFIX)?.to_owned(), digest.to_owned())));
        let parts: Fingerprints = parts.collect();
        (!parts.is_empty()).then_some((info.node, parts))
    });
    all.collect()
}
