//! Simulates a load balancer without affinity in front of the nodes: tracks their readiness and picks one per request.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::dice::SeededRng;
use crate::real::http;

/// The interval and timeout of readiness checks. More frequent than in most balancers, so that the configured linger
/// time is accurate.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// A node to send a request to.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) listen: SocketAddr,
    pub(super) admin: SocketAddr,
    health: Health,
}

/// A node's readiness as seen by the balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Ready,
    /// The node stopped being ready at this time, and still gets requests during the linger time.
    Unready(Instant),
    /// The node has just started, or has refused a connection.
    Out,
}

impl Target {
    /// Creates a target that gets no requests until it reports ready.
    pub(super) fn new(name: &str, listen: SocketAddr, admin: SocketAddr) -> Target {
        Target { name: name.to_owned(), listen, admin, health: Health::Out }
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}/mcp", self.listen)
    }
}

impl Health {
    fn after_check(self, is_ready: bool, now: Instant) -> Health {
        match (self, is_ready) {
            (_, true) => Health::Ready,
            (Health::Ready, false) => Health::Unready(now),
            (Health::Unready(_) | Health::Out, false) => self,
        }
    }

    fn is_in_rotation(self, linger: Duration, now: Instant) -> bool {
        match self {
            Health::Ready => true,
            Health::Unready(since) => now < since + linger,
            Health::Out => false,
        }
    }
}

/// The nodes behind the simulated balancer.
#[derive(Debug)]
pub(super) struct Targets {
    nodes: Mutex<(BTreeMap<String, Target>, SeededRng)>,
    /// How long requests still go to a node that is no longer ready.
    linger: Duration,
}

impl Targets {
    pub(super) fn new(seed: u64, linger: Duration) -> Targets {
        Targets { nodes: Mutex::new((BTreeMap::new(), SeededRng::new(seed))), linger }
    }

    /// Adds a node, or replaces it after a restart.
    pub(super) fn set(&self, target: Target) {
        self.lock().0.insert(target.name.clone(), target);
    }

    pub(super) fn remove(&self, name: &str) {
        self.lock().0.remove(name);
    }

    /// Takes a node out of rotation until its next successful readiness check.
    pub(super) fn record_refusal(&self, name: &str) {
        if let Some(node) = self.lock().0.get_mut(name) {
            node.health = Health::Out;
        }
    }

    /// Picks a random node in rotation, or any node if there is none. Excludes those in `without`.
    pub(super) fn pick(&self, without: &[String]) -> Option<Target> {
        let now = Instant::now();
        let (nodes, rng) = &mut *self.lock();
        let open: Vec<&Target> = nodes.values().filter(|node| !without.contains(&node.name)).collect();
        let used: Vec<&Target> =
            open.iter().filter(|node| node.health.is_in_rotation(self.linger, now)).copied().collect();
        let candidates = if used.is_empty() { open } else { used };
        candidates.get(rng.below(candidates.len())).map(|node| (*node).clone())
    }

    /// Checks every node's readiness periodically until the future is dropped.
    pub(super) async fn run_health_checks(&self) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            let nodes: Vec<Target> = self.lock().0.values().cloned().collect();
            let mut checks = JoinSet::new();
            for node in nodes {
                checks.spawn(async move {
                    let url = format!("http://{}/readyz", node.admin);
                    let response = tokio::time::timeout(CHECK_TIMEOUT, http::get(&url)).await;
                    (node.name, matches!(response, Ok(Ok(answer)) if answer.status == 200))
                });
            }
            while let Some(response) = checks.join_next().await {
                if let Ok((name, is_ready)) = response {
                    self.record_check(&name, is_ready);
                }
            }
        }
    }

    fn record_check(&self, name: &str, is_ready: bool) {
        if let Some(node) = self.lock().0.get_mut(name) {
            node.health = node.health.after_check(is_ready, Instant::now());
        }
    }

    fn lock(&self) -> MutexGuard<'_, (BTreeMap<String, Target>, SeededRng)> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // setup failures should fail the test
    use super::*;

    fn ready(names: &[&str], linger: Duration) -> Targets {
        let targets = Targets::new(1, linger);
        let address = "127.0.0.1:1".parse().unwrap();
        for name in names {
            targets.set(Target::new(name, address, address));
            targets.record_check(name, true);
        }
        targets
    }

    fn picked(targets: &Targets, without: &[String]) -> std::collections::BTreeSet<String> {
        (0..50).filter_map(|_| targets.pick(without)).map(|target| target.name).collect()
    }

    #[test]
    fn picks_unready_node_only_if_none_is_ready() {
        assert!(ready(&[], Duration::ZERO).pick(&[]).is_none());
        let targets = ready(&["a", "b", "c"], Duration::ZERO);
        targets.record_refusal("b");
        assert_eq!(picked(&targets, &[]), ["a", "c"].map(str::to_owned).into());
        assert_eq!(picked(&targets, &["a".to_owned(), "c".to_owned()]), ["b".to_owned()].into());
        targets.record_check("b", true);
        assert_eq!(picked(&targets, &[]).len(), 3);
    }

    #[test]
    fn unready_node_is_used_until_linger_expires() {
        let start = Instant::now();
        let linger = Duration::from_secs(1);
        let after = |ms| start + Duration::from_millis(ms);
        // A second failed check does not extend the linger time.
        let draining = Health::Ready.after_check(false, start).after_check(false, after(900));
        assert!(draining.is_in_rotation(linger, after(999)));
        assert!(!draining.is_in_rotation(linger, after(1_000)));
        assert!(!draining.is_in_rotation(Duration::ZERO, start));
    }

    #[test]
    fn restarted_node_is_used_once_ready() {
        let targets = ready(&["a", "b"], Duration::from_secs(1));
        let address = "127.0.0.1:2".parse().unwrap();
        targets.set(Target::new("a", address, address));
        targets.record_check("a", false);
        assert_eq!(picked(&targets, &[]), ["b".to_owned()].into());
        targets.record_check("a", true);
        assert_eq!(picked(&targets, &[]).len(), 2);
    }
}
