//! Opens sessions until each of the given nodes owns enough of them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, ensure};
use tokio::task::JoinSet;

use super::load;
use cluster_tests::real::cluster::Cluster;
use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::route::Route;

/// Number of connections that open sessions concurrently, the most that avoids queuing.
const CONCURRENCY: usize = 16;

/// A node's share of new sessions is at least the mean divided by this, as `ringway_decisions::ring` tests.
const SHARE_MIN: usize = 3;

/// Returns a route whose session limit and idle timeout the benchmark never reaches.
pub(super) fn route(upstream: &str) -> Route {
    Route::upstreams(&[upstream.to_owned()]).number("max_sessions", 1_000_000).text("idle_timeout", "2h")
}

/// Returns a node config with `routes` and without the session rate limit.
pub(super) fn config(routes: &impl Display) -> String {
    format!("new_sessions_per_second = 1000000\n{routes}")
}

/// Returns `count` session ids for each of `owners`, in that order.
pub(super) async fn sessions(
    cluster: &Cluster,
    owners: &[&str],
    count: usize,
) -> anyhow::Result<Vec<Vec<String>>> {
    let nodes = cluster.names().len();
    let opening = Arc::new(SessionQuota {
        owners: owners.iter().map(|&owner| owner.to_owned()).collect(),
        count,
        opened_max: count * nodes * SHARE_MIN + 400,
        opened: Mutex::default(),
    });
    let entries = cluster.listen_addrs();
    let mut running = JoinSet::new();
    // A node keeps most sessions opened through it, so use every node as an entry node.
    for turn in 0..CONCURRENCY.max(entries.len()) {
        let opening = opening.clone();
        let at = entries[turn % entries.len()];
        running.spawn(async move {
            let mut client = Client::connect(at).await?;
            let request = load::initialize(at);
            while opening.needs_more()? {
                let response = client.exchange(&request).await?;
                let owner = response.header("ringway-node").context("no owner named")?;
                let id = response.header("mcp-session-id").context("no session id")?;
                opening.record(owner, id);
            }
            anyhow::Ok(())
        });
    }
    while let Some(one) = running.join_next().await {
        one??;
    }
    let mut opened = opening.opened();
    let of = |owner: &&str| {
        let mut ids = opened.by_owner.remove(*owner).unwrap_or_default();
        ids.truncate(count);
        ids
    };
    Ok(owners.iter().map(of).collect())
}

/// The target and progress of opening sessions.
struct SessionQuota {
    owners: Vec<String>,
    count: usize,
    opened_max: usize,
    opened: Mutex<OpenedSessions>,
}

#[derive(Default)]
struct OpenedSessions {
    all: usize,
    by_owner: BTreeMap<String, Vec<String>>,
}

impl SessionQuota {
    fn needs_more(&self) -> anyhow::Result<bool> {
        let opened = self.opened();
        let has_enough = |owner: &String| opened.by_owner.get(owner).map_or(0, Vec::len) >= self.count;
        let is_wanted = !self.owners.iter().all(has_enough);
        ensure!(
            !is_wanted || opened.all < self.opened_max,
            "{} sessions, and too few of one node: {:?}",
            opened.all,
            opened.by_owner.iter().map(|(owner, ids)| (owner, ids.len())).collect::<Vec<_>>()
        );
        Ok(is_wanted)
    }

    fn record(&self, owner: &str, id: &str) {
        let mut opened = self.opened();
        opened.all += 1;
        opened.by_owner.entry(owner.to_owned()).or_default().push(id.to_owned());
    }

    fn opened(&self) -> MutexGuard<'_, OpenedSessions> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_sessions_until_every_owner_has_enough() {
        let opening = SessionQuota {
            owners: ["a", "b"].map(str::to_owned).to_vec(),
            count: 1,
            opened_max: 3,
            opened: Mutex::default(),
        };
        opening.record("a", "1");
        opening.record("c", "2");
        assert!(opening.needs_more().expect("two of three"));
        opening.record("b", "3");
        assert!(!opening.needs_more().expect("enough"), "both have one");
        let greedy = SessionQuota { count: 2, ..opening };
        assert!(greedy.needs_more().is_err(), "three are all that there may be");
    }
}
