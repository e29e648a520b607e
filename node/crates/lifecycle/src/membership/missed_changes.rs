//! Keeps cached accounts correct when the announcement of a change does not arrive.

use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_accounts::Accounts;
use ringway_cluster::Cluster;
use ringway_cluster::announcements::{Announcement, Values};

/// The id of a node's latest change of an account.
#[derive(PartialEq, Eq)]
struct LastChange(u64);

impl Announcement for LastChange {
    fn write(&self, values: &mut Values) {
        values.set("account_change", self.0);
    }

    fn read(values: &Values) -> Option<Self> {
        values.parse("account_change").map(Self)
    }
}

/// What the cached accounts rest on. Gossip tells of a change by any path, unless its node dies first.
#[derive(Default)]
pub(super) struct MissedChanges {
    changes: Vec<(NodeRef, LastChange)>,
    nodes: Vec<(NodeRef, Phase)>,
}

impl MissedChanges {
    pub(super) fn sync(&mut self, cluster: &Cluster, accounts: &Accounts) {
        if let Some(change) = accounts.last_change() {
            cluster.announce(&LastChange(change));
        }
        let nodes = cluster.topology().view.nodes().iter().map(|info| (info.node, info.phase)).collect();
        let current = Self { changes: cluster.announced(), nodes };
        if self.nodes != current.nodes {
            accounts.recheck_all(); // nobody repeats an announcement from or to a dead node
        } else if self.changes != current.changes {
            accounts.doubt_all();
        }
        *self = current;
    }
}
