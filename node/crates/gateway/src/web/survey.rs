//! Finds out whether any node reaches a replica that this node does not reach.
//!
//! A client that moves to another replica loses its session, so a failure at one node or at an earlier time decides nothing.
//! All nodes probe the replica instead. The requests that wait for one replica share a survey.

use crate::backends::Backends;
use crate::timers::REPLICA_CHECK_INTERVAL;
use lru::LruCache;
use proto::id::{NodeRef, ReplicaPlace, RouteId, UpstreamTag};
use proto::wire::{NodeInfo, Phase};
use ringway_cluster::queries::{NoAnswer, Nodes, Query, Responder, Wait};
use ringway_config::Route;
use ringway_runtime::MutexExt;
use ringway_upstream::ProbeResult;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::time::Instant;

/// Limit on the replicas whose last survey is remembered.
const REMEMBERED_MAX: usize = 1_024;

/// How a replica can be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// By this node, which may be a peer. That node knows the replica by this tag.
    By(NodeRef, UpstreamTag),
    Gone,
    /// Only nodes that have not answered may reach the replica.
    Unknown,
}

/// Asks a node to probe its replica at a place.
#[derive(Serialize, Deserialize)]
pub struct ProbeReplica {
    route: RouteId,
    replica: u64,
    server: u64,
}

impl Query for ProbeReplica {
    type Answer = Finding;
    const NAME: &'static str = "probe_replica";
}

/// One node's answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// Says how the node knows the replica.
    Answers {
        tag: u64,
        upstream: String,
        address: Option<SocketAddr>,
    },
    Refuses,
    Silent,
    NotConfigured,
}

#[derive(Debug)]
pub(super) struct Surveys {
    nodes: Nodes,
    backends: Arc<Backends>,
    by_place: Mutex<LruCache<(RouteId, ReplicaPlace), watch::Sender<SurveyState>>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SurveyState {
    is_running: bool,
    last: Option<(Instant, Reach)>,
}

impl Surveys {
    pub(super) fn new(nodes: Nodes, backends: Arc<Backends>) -> Self {
        Self { nodes, backends, by_place: Mutex::new(LruCache::unbounded()) }
    }

    /// Returns the result of a survey that ends after this call has begun.
    pub(super) async fn fresh(self: &Arc<Self>, route: &Arc<Route>, place: ReplicaPlace) -> Reach {
        let mut state = self.start(route, place);
        let ended = state.wait_for(|state| !state.is_running).await;
        ended.ok().and_then(|state| state.last).map_or(Reach::Unknown, |(_, reach)| reach)
    }

    /// Returns the last result without waiting, and renews an old one for later callers.
    pub(super) fn last(self: &Arc<Self>, route: &Arc<Route>, place: ReplicaPlace) -> Option<Reach> {
        let (ended_at, reach) = self.by_place.locked().get(&(route.id, place))?.borrow().last?;
        if ended_at.elapsed() >= REPLICA_CHECK_INTERVAL {
            self.start(route, place);
        }
        Some(reach)
    }

    /// Probes this node's own replica at `place`. Returns `None` if the probe shows nothing.
    async fn probe(&self, route: &Route, place: ReplicaPlace) -> Option<Finding> {
        let backend = self.backends.backend(route);
        backend.replicas.wait_resolved().await;
        let Some(replica) = backend.replicas.at_place(place) else { return Some(Finding::NotConfigured) };
        if backend.must_leave(&replica) {
            return Some(Finding::Refuses);
        }
        match replica.probe_through_pause().await {
            ProbeResult::Answers => Some(Finding::Answers {
                tag: replica.tag().0,
                upstream: replica.upstream.name().to_string(),
                address: replica.address,
            }),
            ProbeResult::Refuses => Some(Finding::Refuses),
            ProbeResult::Silent => Some(Finding::Silent),
            ProbeResult::Untested => None,
        }
    }

    /// Starts a survey, unless one is running. A task runs it, because an impatient client must not cancel it.
    fn start(self: &Arc<Self>, route: &Arc<Route>, place: ReplicaPlace) -> watch::Receiver<SurveyState> {
        let mut by_place = self.by_place.locked();
        let state = by_place.get_or_insert((route.id, place), watch::Sender::default).clone();
        if by_place.len() > REMEMBERED_MAX {
            by_place.pop_lru();
        }

        let receiver = state.subscribe();
        let is_first = state.send_if_modified(|state| !std::mem::replace(&mut state.is_running, true));
        if is_first {
            let (surveys, route) = (self.clone(), route.clone());
            ringway_runtime::spawn(async move {
                let reach = surveys.survey(&route, place).await;
                surveys.record(&route, place, reach);
                state.send_replace(SurveyState { is_running: false, last: Some((Instant::now(), reach)) });
            });
        }
        receiver
    }

    async fn survey(self: &Arc<Self>, route: &Arc<Route>, place: ReplicaPlace) -> Reach {
        let cluster = self.nodes.cluster();
        let topology = cluster.topology();
        let me = cluster.me();
        let may_reach = |info: &&NodeInfo| {
            info.phase != Phase::Dead && place.node.is_none_or(|node| node == info.node.tag)
        };
        let asked = topology.view.nodes().iter().filter(may_reach).map(|info| info.node);
        let query = ProbeReplica { route: route.id, replica: place.replica.0, server: place.server.0 };
        let mut replies = self.nodes.ask_each(asked, query, Wait::UntilJudged);
        if place.node.is_none_or(|node| node == me.tag) {
            // This node learns of its own path even if a peer answers first.
            let (surveys, route) = (self.clone(), route.clone());
            replies.add(me, async move { surveys.probe(&route, place).await.ok_or(NoAnswer::Failed) });
        }

        let mut findings = Vec::new();
        while let Some((node, reply)) = replies.next().await {
            let finding = reply.ok();
            if let Some(Finding::Answers { tag, upstream, address }) = finding {
                // The peer has watched an address since it left DNS. This node keeps it too, in case that peer stops.
                if address.is_some_and(|address| !address.ip().is_loopback()) {
                    self.backends.backend(route).replicas.find(&upstream, address);
                }
                return Reach::By(node, UpstreamTag(tag));
            }
            findings.push(finding);
        }
        let is_own_sidecar = place.node == Some(me.tag);
        judge_failure(&findings, is_own_sidecar || cluster.sees_cluster())
    }

    fn record(&self, route: &Route, place: ReplicaPlace, reach: Reach) {
        let me = self.nodes.cluster().me();
        match reach {
            // The usual path works again, so later requests need no survey.
            Reach::By(node, _) if node == me || place.node.is_some() => {
                self.by_place.locked().pop(&(route.id, place));
            }
            Reach::Gone if place.node.is_none_or(|node| node == me.tag) => {
                if let Some(replica) = self.backends.backend(route).replicas.at_place(place) {
                    replica.visitors.clear();
                }
            }
            Reach::By(..) | Reach::Gone | Reach::Unknown => {}
        }
    }
}

impl Responder<ProbeReplica> for Surveys {
    async fn respond(&self, query: ProbeReplica) -> Option<Finding> {
        let Some(route) = self.backends.current_route(query.route) else {
            return Some(Finding::NotConfigured);
        };
        let place = ReplicaPlace {
            replica: UpstreamTag(query.replica),
            server: UpstreamTag(query.server),
            node: None,
        };
        self.probe(&route, place).await
    }
}

/// Judges a replica that no node has reached. `has_asked_all` is whether no other node can have a path.
fn judge_failure(findings: &[Option<Finding>], has_asked_all: bool) -> Reach {
    let is_refused = findings.contains(&Some(Finding::Refuses));
    let is_unanimous = has_asked_all && !findings.contains(&None);
    if is_refused || is_unanimous { Reach::Gone } else { Reach::Unknown }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_a_loss_only_if_all_nodes_report_it() {
        let (refuses, silent) = (|| Some(Finding::Refuses), || Some(Finding::Silent));
        let lacks = || Some(Finding::NotConfigured);
        for (findings, has_asked_all, expected) in [
            (vec![silent(), lacks()], true, Reach::Gone),
            (vec![silent(), lacks()], false, Reach::Unknown),
            (vec![silent(), None], true, Reach::Unknown),
            (vec![lacks(), None], true, Reach::Unknown),
            (vec![refuses(), None], false, Reach::Gone),
            // The node of a sidecar has died, or this node does not know that node yet.
            (vec![], true, Reach::Gone),
            (vec![], false, Reach::Unknown),
        ] {
            assert_eq!(judge_failure(&findings, has_asked_all), expected, "{findings:?}");
        }
    }
}
