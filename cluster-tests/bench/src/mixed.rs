//! A load on a whole cluster, with equally many calls for each pair of entry node and owner, like random balancing.

use std::net::SocketAddr;

use tokio::task::JoinSet;

use super::load::{self, Expect, Load, Outcome, Pace};

/// One load per entry node.
pub(super) struct ClusterLoad(Vec<Load>);

/// A node's client address and the sessions that it owns.
pub(super) type Owner = (SocketAddr, Vec<String>);

impl ClusterLoad {
    /// Spreads `connections` evenly over the entry nodes. Each connection calls the owners that `include` accepts in turn.
    pub(super) fn new(
        owners: &[Owner],
        connections: usize,
        include: fn(SocketAddr, SocketAddr) -> bool,
    ) -> ClusterLoad {
        let pairs = |entry: SocketAddr| owners.iter().filter(move |(owner, _)| include(entry, *owner));
        let count: usize = owners.iter().map(|(entry, _)| pairs(*entry).count()).sum();
        let each = connections / count.max(1);
        let load = |at: SocketAddr| Load {
            at,
            trust: None,
            requests: (0..each)
                .flat_map(|turn| {
                    pairs(at).map(move |(_, sessions)| load::call(at, &sessions[turn % sessions.len()]))
                })
                .collect(),
            rotates: true,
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

/// Accepts every pair of entry node and owner.
pub(super) fn all_pairs(_: SocketAddr, _: SocketAddr) -> bool {
    true
}

/// Accepts the pairs that need a hop.
pub(super) fn forwarded_pairs(entry: SocketAddr, owner: SocketAddr) -> bool {
    entry != owner
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_calls_the_owners_equally_often() {
        let owner = |port| (SocketAddr::from(([127, 0, 0, 1], port)), vec![format!("s{port}")]);
        let owners = [owner(1), owner(2), owner(3)];
        let counts = |include| -> Vec<usize> {
            ClusterLoad::new(&owners, 18, include).0.iter().map(|load| load.requests.len()).collect()
        };
        assert_eq!(counts(all_pairs), [6, 6, 6]);
        assert_eq!(counts(forwarded_pairs), [6, 6, 6]);
        let load = &ClusterLoad::new(&owners, 18, all_pairs).0[0];
        for connection in 0..6 {
            let sent: Vec<_> = load.requests_of(connection).take(9).collect();
            let whose =
                |id: &str| sent.iter().filter(|text| String::from_utf8_lossy(text).contains(id)).count();
            assert_eq!(["s1\r", "s2\r", "s3\r"].map(whose), [3, 3, 3]);
        }
    }
}
