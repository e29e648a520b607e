//! Collects who uses each replica, so that an operator knows when a retired one can stop.

use super::{ClusterQueries, WAIT};
use crate::events::now_ms;
use crate::sessions::table::in_use::SessionInUse;
use crate::web::callers::{BoundCaller, CallerId};
use crate::web::census;
use proto::id::{NodeName, Principal, RouteId};
use proto::wire::{Phase, ReplicaKey};
use ringway_cluster::queries::{NoAnswer, Query, Responder};
use ringway_cluster::version::Feature;
use ringway_config::Route;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// Limit on the users that are named for one replica.
const NAMED_MAX: usize = 20;

/// Asks a node for the users of its replicas.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ListReplicaUsers {
    /// Whether to visit all sessions, which takes a while.
    pub with_sessions: bool,
}

impl Query for ListReplicaUsers {
    type Answer = NodeUsers;
    const NAME: &'static str = "list_replica_users";
    const SINCE: Feature = Feature::since(0, 9);
}

type TaggedReplica = (RouteId, u64);

/// One node's answer.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NodeUsers {
    replicas: Vec<(ReplicaKey, ReplicaUsers)>,
    /// The callers, by their replicas' tags. A node that has a caller's binding may lack its replica.
    callers: Vec<(TaggedReplica, ReplicaUsers)>,
    /// The replicas that keep their callers.
    tags: Vec<(TaggedReplica, ReplicaKey)>,
    /// Whether the node has sessions that it can't attribute to a replica yet.
    is_unsettled: bool,
    /// The time since the cluster has forgotten sessions, as far as the node knows.
    since_forgotten: Duration,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ReplicaUsers {
    /// `None` if the replica is a former one.
    pub weight: Option<u16>,
    pub sessions_in_use: u32,
    /// The running calls without a session.
    pub calls: u32,
    /// A [sample](census) of the callers without a session.
    callers: Vec<u64>,
    /// The most recently active users.
    pub named: Vec<ReplicaUser>,
}

/// A session, or a caller without one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaUser {
    pub idle_s: u32,
    /// The short id.
    pub session: Option<String>,
    /// The key of a caller without a session.
    pub key: Option<u64>,
    pub caller: Option<Principal>,
    /// The client's address, if nothing else identifies the caller.
    pub address: Option<IpAddr>,
}

/// The users of all replicas in the cluster.
#[derive(Debug, Default)]
pub struct ClusterUsers {
    /// Includes the former replicas.
    pub replicas: BTreeMap<ReplicaKey, ReplicaUsers>,
    /// The nodes whose version can't tell which of its sessions are in use.
    pub older: BTreeSet<NodeName>,
    pub unreachable: BTreeSet<NodeName>,
    /// Whether sessions may be missing, because they are moving between nodes.
    pub is_unsettled: bool,
    since_forgotten: Duration,
}

impl ReplicaUsers {
    pub fn callers(&self) -> u32 {
        census::count_distinct([self.callers.as_slice()].into_iter())
    }

    pub fn is_empty(&self) -> bool {
        self.sessions_in_use == 0 && self.calls == 0 && self.callers.is_empty()
    }

    fn of_callers(callers: &[BoundCaller]) -> Self {
        let user = |caller: &BoundCaller| ReplicaUser {
            idle_s: u32::try_from(caller.idle_time.as_secs()).unwrap_or(u32::MAX),
            session: None,
            key: Some(caller.key),
            caller: if let CallerId::Principal(principal) = caller.id { Some(principal) } else { None },
            address: if let CallerId::Address(address) = caller.id { Some(address) } else { None },
        };
        let mut users = Self {
            callers: census::sample(callers.iter().map(|caller| caller.key).collect()),
            named: callers.iter().map(user).collect(),
            ..Self::default()
        };
        users.keep_most_recent();
        users
    }

    fn merge(&mut self, other: Self) {
        self.weight = self.weight.or(other.weight);
        self.sessions_in_use = self.sessions_in_use.saturating_add(other.sessions_in_use);
        self.calls = self.calls.saturating_add(other.calls);
        self.callers.extend(other.callers);
        self.named.extend(other.named);
        self.keep_most_recent();
    }

    /// Several nodes may know a caller, with different times.
    fn keep_most_recent(&mut self) {
        self.named.sort_unstable();
        let mut seen = BTreeSet::new();
        self.named.retain(|user| seen.len() < NAMED_MAX && seen.insert((user.session.clone(), user.key)));
    }
}

impl ClusterUsers {
    /// Returns how long a route may still have sessions that no node knows. After a restart of all nodes, a session exists
    /// only in its id, until its client returns.
    pub fn sessions_unknown_for(&self, route: &Route) -> Duration {
        route.idle_timeout.saturating_sub(self.since_forgotten)
    }

    fn of_nodes(nodes: Vec<NodeUsers>) -> Self {
        let mut all = Self { since_forgotten: Duration::MAX, ..Self::default() };
        let keys = HashMap::<_, _>::from_iter(nodes.iter().flat_map(|node| node.tags.clone()));
        for node in nodes {
            let callers =
                node.callers.into_iter().filter_map(|(tag, users)| Some((keys.get(&tag)?.clone(), users)));
            for (key, users) in node.replicas.into_iter().chain(callers) {
                all.replicas.entry(key).or_default().merge(users);
            }
            all.is_unsettled |= node.is_unsettled;
            all.since_forgotten = all.since_forgotten.min(node.since_forgotten);
        }
        all
    }
}

impl ClusterQueries {
    pub async fn own_replica_users(&self, query: ListReplicaUsers) -> ClusterUsers {
        ClusterUsers::of_nodes(vec![self.node_users(query).await])
    }

    pub async fn query_replica_users(&self, query: ListReplicaUsers) -> ClusterUsers {
        let view = self.cluster.topology().view.fingerprint();
        let ask = async |node| match self.nodes.ask(node, &query, WAIT).await {
            Err(NoAnswer::Older) => Ok(None),
            answer => answer.map(Some),
        };
        let (own, answers) = tokio::join!(self.node_users(query), self.nodes.gather(ask));

        let (answers, unreachable) = answers.into_parts();
        let older =
            answers.iter().filter(|(_, users)| users.is_none()).map(|(name, _)| name.clone()).collect();
        let nodes = answers.into_iter().filter_map(|(_, users)| users).chain([own]).collect();
        let mut all = ClusterUsers { older, unreachable, ..ClusterUsers::of_nodes(nodes) };

        // A session that changes its owner between two nodes' answers is in neither.
        let topology = self.cluster.topology();
        all.is_unsettled |= topology.view.fingerprint() != view;
        all.is_unsettled |= topology.view.nodes().iter().any(|info| info.phase == Phase::Draining);
        all
    }

    async fn node_users(&self, query: ListReplicaUsers) -> NodeUsers {
        let mut replicas = BTreeMap::<ReplicaKey, ReplicaUsers>::new();
        let mut tags = Vec::new();
        for route in self.backends.served_routes().iter() {
            let backend = self.backends.backend(route);
            let current = backend.replicas.current();
            let former = backend.replicas.former();
            for replica in current.iter().chain(&former).filter(|replica| replica.http().is_some()) {
                let key: ReplicaKey =
                    (route.path.as_str().into(), replica.upstream.display_name(), replica.address);
                if !backend.must_leave(replica) {
                    tags.push(((route.id, replica.tag().0), key.clone()));
                }

                let users = replicas.entry(key).or_default();
                if current.iter().any(|other| Arc::ptr_eq(other, replica)) {
                    users.weight = Some(replica.weight());
                }
                // On a plain HTTP route, the clients with open responses count as sessions.
                if route.speaks_mcp() {
                    users.calls += u32::try_from(replica.visitors.open_responses()).unwrap_or(0);
                }
            }
        }

        let mut is_unsettled = self.directory.has_backlog();
        if query.with_sessions {
            for session in self.directory.in_use().await {
                match self.backends.display_name(&session.route, &session.url) {
                    Some(name) => self.add_session(&mut replicas, name, &session),
                    None => is_unsettled = true,
                }
            }
        }
        for users in replicas.values_mut() {
            users.keep_most_recent();
        }
        let since_forgotten = self.backends.time_since_forgotten_sessions();
        let callers = self.web.callers.by_replica().into_iter();
        let callers = callers
            .map(|((route, tag), callers)| ((route, tag.0), ReplicaUsers::of_callers(&callers)))
            .collect();
        NodeUsers { replicas: replicas.into_iter().collect(), callers, tags, is_unsettled, since_forgotten }
    }

    fn add_session(
        &self,
        replicas: &mut BTreeMap<ReplicaKey, ReplicaUsers>,
        name: Arc<str>,
        session: &SessionInUse,
    ) {
        let SessionInUse { nonce, caller, ref route, address, is_detached, idle_s, .. } = *session;
        if is_detached {
            let retirement = self.backends.backend(route).replicas.retirement_at(&name, address);
            if retirement.and_then(|entry| entry.deadline_ms).is_some_and(|deadline| deadline <= now_ms()) {
                return; // its next request moves it
            }
        }

        let users = replicas.entry((route.path.as_str().into(), name, address)).or_default();
        users.sessions_in_use += 1;
        users.named.push(ReplicaUser {
            idle_s,
            session: Some(self.cluster.seal_keys().short_id(nonce)),
            key: None,
            address: None,
            caller: Some(caller).filter(|caller| *caller != Principal::ANYONE),
        });
    }
}

impl Responder<ListReplicaUsers> for ClusterQueries {
    async fn respond(&self, query: ListReplicaUsers) -> Option<NodeUsers> {
        Some(self.node_users(query).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn callers(keys: impl Iterator<Item = u64>, idle_s: u32) -> ReplicaUsers {
        let callers = Vec::from_iter(keys);
        let user =
            |key: &u64| ReplicaUser { idle_s, session: None, key: Some(*key), caller: None, address: None };
        ReplicaUsers { named: callers.iter().map(user).collect(), callers, ..ReplicaUsers::default() }
    }

    #[test]
    fn caller_of_several_nodes_counts_once_with_its_last_call() {
        let mut all = callers(0..30, 9);
        all.merge(callers(29..31, 2));
        assert_eq!((all.callers(), all.named.len()), (31, NAMED_MAX));
        let first = Vec::from_iter(all.named[..3].iter().map(|user| (user.key, user.idle_s)));
        assert_eq!(first, [(Some(29), 2), (Some(30), 2), (Some(0), 9)]);
    }
}
