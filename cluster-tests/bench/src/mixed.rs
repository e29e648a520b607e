//! A load on a whole cluster, with equally many calls for each pair of entry node and owner, like random balancing.

use std::net::SocketAddr;

use tokio::task::JoinSet;

use super::load::{self, Expect, Load, Order, Outcome, Pace};
use super::owned;
use cluster_tests::real::Cluster;

const SESSIONS_PER_NODE: usize = 40;

/// One load per entry node.
pub(super) struct ClusterLoad(Vec<Load>);

/// A node's client address and the sessions that it owns.
pub(super) type Owner = (SocketAddr, Vec<String>);

impl ClusterLoad {
    /// Spreads `connections` evenly over the entry nodes. Each connection calls all owners in turn.
    pub(super) fn new(owners: &[Owner], connections: usize) -> ClusterLoad {
        let each = connections / owners.len().pow(2);
        let load = |at: SocketAddr| Load {
            at,
            requests: (0..each)
                .flat_map(|turn| {
                    owners.iter().map(move |(_, sessions)| load::call(at, &sessions[turn % sessions.len()]))
                })
                .collect(),
            tls: None,
            order: Order::InTurn { connections: each * owners.len() },
            expect: Expect::AnyCallResult,
        };
        ClusterLoad(owners.iter().map(|(entry, _)| load(*entry)).collect())
    }

    pub(super) async fn run(&self, pace: Pace) -> anyhow::Result<Outcome> {
        let mut running = JoinSet::new();
        for load in self.0.clone() {
            running.spawn(async move { load.run(pace).await });
        }
        Outcome::combine(running).await
    }
}

/// Opens sessions on every node and returns them by owner.
pub(super) async fn owners(cluster: &Cluster) -> anyhow::Result<Vec<Owner>> {
    let names = cluster.names();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let sessions = owned::sessions(cluster, &names, SESSIONS_PER_NODE).await?;
    Ok(cluster.listen_addrs().into_iter().zip(sessions).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_calls_the_owners_equally_often() {
        let owner = |port| (SocketAddr::from(([127, 0, 0, 1], port)), vec![format!("s{port}")]);
        let owners = [owner(1), owner(2), owner(3)];
        let ClusterLoad(loads) = ClusterLoad::new(&owners, 18);
        let counts: Vec<_> = loads.iter().map(|load| load.requests.len()).collect();
        assert_eq!(counts, [6, 6, 6]);
        let load = &loads[0];
        for connection in 0..6 {
            let sent: Vec<_> = load.requests_of(connection).take(9).collect();
            let whose =
                |id: &str| sent.iter().filter(|text| String::from_utf8_lossy(text).contains(id)).count();
            assert_eq!(["s1\r", "s2\r", "s3\r"].map(whose), [3, 3, 3]);
        }
    }
}
