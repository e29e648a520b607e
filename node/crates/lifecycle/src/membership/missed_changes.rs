//! Keeps cached accounts correct when the announcement of a change does not arrive.

use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_accounts::Accounts;
use ringway_cluster::Cluster;
use ringway_gossip::Gossip;

/// What the cached accounts rest on. Gossip tells of a change by any path, unless its node dies first.
#[derive(Default)]
pub(super) struct MissedChanges {
    changes: Vec<u64>,
    nodes: Vec<(NodeRef, Phase)>,
}

impl MissedChanges {
    pub(super) async fn sync(&mut self, gossip: &Gossip, cluster: &Cluster, accounts: &Accounts) {
        if let Some(change) = accounts.last_change() {
            gossip.announce_account_change(change).await;
        }
        let nodes = cluster.topology().view.nodes().iter().map(|info| (info.node, info.phase)).collect();
        let current = Self { changes: gossip.account_changes().await, nodes };
        if self.nodes != current.nodes {
            accounts.recheck_all(); // nobody repeats an announcement from or to a dead node
        } else if self.changes != current.changes {
            accounts.doubt_all();
        }
        *self = current;
    }
}
