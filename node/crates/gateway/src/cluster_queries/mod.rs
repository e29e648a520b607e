//! Operator queries across all nodes: list sessions, end a session, and collect load and [`upstreams`]. Results name
//! the nodes that did not respond.

pub mod groups;
pub mod replica_users;
mod service;
pub mod upstreams;
pub mod usage;

use crate::backends::Backends;
use crate::events::{Event, Events};
use crate::sessions::SessionDirectory;
use crate::timers::RELIST_PAUSE;
use crate::web::Web;
use futures_util::future::join_all;
use proto::id::{Birth, NodeName, NodeRef, Nonce, short_id};
use proto::protocol::FORWARDS_MAX;
use proto::wire::{
    EndOutcome, EndSession, ForwardReport, GetHistory, GetLoad, GetRouteCalls, GetStderr, GetUsage,
    HistoryLine, ListSessions, LoadReport, Phase, SessionReport, SessionRole, SessionsListed,
};
use ringway_cluster::queries::{NoAnswer, Nodes, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_cluster::{Cluster, Services};
use ringway_decisions::ring::Position;
use ringway_host::Host;
use ringway_metrics::{ForwardStatus, Metrics};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const WAIT: Wait = Wait::AtMost(NODE_QUERY_TIMEOUT);
/// The maximum number of sessions per page.
pub const PAGE_LEN_MAX: usize = 1_000;
/// How many times the nodes are queried while a session is moving between owners, which takes milliseconds.
const ROUNDS_MAX: usize = 10;
/// How many nodes a request to end a session tries: the owner by the verdicts, then each node it was handed to.
const END_HOPS_MAX: usize = FORWARDS_MAX;

#[derive(Debug)]
pub struct SessionPage {
    /// The sessions with their owners, sorted by nonce.
    pub sessions: Vec<(NodeRef, SessionReport)>,
    /// Whether more sessions follow this page.
    pub more: bool,
    /// Nodes that did not respond, and dead nodes whose heirs are not settled.
    pub unreachable: BTreeSet<NodeName>,
}

#[derive(Debug)]
pub struct ClusterQueries {
    pub cluster: Arc<Cluster>,
    pub directory: Arc<SessionDirectory>,
    pub backends: Arc<Backends>,
    pub metrics: Arc<Metrics>,
    pub events: Arc<Events>,
    pub nodes: Nodes,
    pub host: Arc<Host>,
    pub web: Arc<Web>,
}

impl ClusterQueries {
    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add::<GetLoad>(self);
        services.add::<GetRouteCalls>(self);
        services.add::<GetStderr>(self);
        services.add::<GetUsage>(self);
        services.add::<replica_users::ListReplicaUsers>(self);
    }

    /// Lists the sessions that this node owns.
    pub fn own_sessions(&self, from: Nonce, limit: usize) -> SessionPage {
        let me = self.cluster.me();
        let mut sessions = Vec::new();
        let mut next = Some(from);
        let mut more = true;
        // Repeats if some of the listed sessions were handed to other nodes.
        while let Some(from) = next.filter(|_| more && sessions.len() < limit) {
            let listed = self.directory.list(list_request(from, limit - sessions.len()));
            next = listed.sessions.last().and_then(|last| last.nonce.next());
            more = listed.more;
            sessions.extend(
                listed
                    .sessions
                    .into_iter()
                    .filter(|entry| entry.role == SessionRole::Own)
                    .map(|entry| (me, entry)),
            );
        }
        SessionPage { sessions, more, unreachable: BTreeSet::new() }
    }

    /// Lists the sessions of all nodes. A session that moves meanwhile appears once.
    pub async fn query_sessions(&self, from: Nonce, limit: usize) -> SessionPage {
        let mut silent = BTreeSet::new();
        let mut round = 0;
        loop {
            round += 1;
            let (page, is_settled) = self.query_round(from, limit, &mut silent).await;
            if is_settled || round == ROUNDS_MAX {
                return page;
            }
            tokio::time::sleep(RELIST_PAUSE).await;
        }
    }

    /// Queries all nodes once, except those in `silent`. Also returns whether the result is consistent.
    async fn query_round(
        &self,
        from: Nonce,
        limit: usize,
        silent: &mut BTreeSet<NodeRef>,
    ) -> (SessionPage, bool) {
        let me = self.cluster.me();
        let topology = self.cluster.topology();
        let mut unreachable = BTreeSet::new();
        let mut asked = Vec::new();
        for (index, info) in topology.view.nodes().iter().enumerate().filter(|(_, info)| info.node != me) {
            let node = info.node;
            let is_gone = info.phase == Phase::Dead || self.cluster.is_gone(node);
            let owned_nothing = topology.owns_nothing(node) || topology.session_count(index) == 0;
            if owned_nothing && is_gone {
                continue; // its heirs own and list its sessions
            }
            if is_gone || silent.contains(&node) {
                unreachable.insert(info.name.clone());
                continue;
            }
            asked.push(info);
        }

        let own = self.local_sessions(from, limit);
        let mut is_settled = own.digest == topology.succession.digest();
        let mut merged = MergedListing::default();
        merged.add(me, own);
        let replies = join_all(asked.iter().map(|info| self.fetch_sessions(info.node, from, limit))).await;
        for (info, reply) in asked.into_iter().zip(replies) {
            match reply {
                Ok(listed) => {
                    is_settled &= listed.digest == topology.succession.digest();
                    merged.add(info.node, listed);
                }
                Err(_) => {
                    silent.insert(info.node);
                    unreachable.insert(info.name.clone());
                }
            }
        }
        let (sessions, more, all_found) = merged.into_page(limit);
        (SessionPage { sessions, more, unreachable }, is_settled && all_found)
    }

    /// Fetches up to `limit` sessions of a node, page by page. Keeps the first page's digest: all pages include the
    /// sessions that the node had inherited by then.
    async fn fetch_sessions(
        &self,
        node: NodeRef,
        from: Nonce,
        limit: usize,
    ) -> Result<SessionsListed, NoAnswer> {
        let mut all = self.nodes.ask(node, &list_request(from, limit), WAIT).await?;
        while let Some(from) = next_page_start(&all, limit) {
            let next = self.nodes.ask(node, &list_request(from, limit - all.sessions.len()), WAIT).await?;
            all.more = next.more;
            all.sessions.extend(next.sessions);
        }
        Ok(all)
    }

    fn local_sessions(&self, from: Nonce, limit: usize) -> SessionsListed {
        let mut all = self.directory.list(list_request(from, limit));
        while let Some(from) = next_page_start(&all, limit) {
            let next = self.directory.list(list_request(from, limit - all.sessions.len()));
            all.more = next.more;
            all.sessions.extend(next.sessions);
        }
        all
    }

    /// Finds a session by its nonce. Also returns the nodes that did not respond.
    pub async fn find_session(&self, nonce: Nonce) -> (Option<Birth>, BTreeSet<NodeName>) {
        let page = self.query_sessions(nonce, 1).await;
        let found = page.sessions.into_iter().find(|(_, entry)| entry.nonce == nonce);
        (found.map(|(_, entry)| entry.birth), page.unreachable)
    }

    /// Returns what one node reports of a session.
    pub async fn session_at(&self, node: NodeRef, nonce: Nonce) -> Option<SessionReport> {
        let listed = if node == self.cluster.me() {
            self.local_sessions(nonce, 1)
        } else {
            self.fetch_sessions(node, nonce, 1).await.ok()?
        };
        listed.sessions.into_iter().find(|report| report.nonce == nonce)
    }

    /// Like [`Self::end_session`], and reports the operator's act.
    pub async fn end_for_operator(&self, nonce: Nonce, birth: &Birth) -> Option<EndOutcome> {
        let route = self.backends.route_path(birth.route).unwrap_or_default();
        let outcome = self.end_session(nonce, birth).await;
        if outcome == Some(EndOutcome::Ended) {
            let id = self.cluster.seal_keys().seal(nonce, birth);
            let session = id.map(|id| short_id(&id).to_owned()).unwrap_or_default();
            self.events.emit(Event::SessionEnded { session, route });
        }
        outcome
    }

    /// Ends a session on whichever node owns it.
    pub async fn end_session(&self, nonce: Nonce, birth: &Birth) -> Option<EndOutcome> {
        let me = self.cluster.me();
        let topology = self.cluster.topology();
        let mut owner = topology.succession.owner(birth.opener, Position::for_session(nonce)).node;
        let mut outcome = None;
        for _ in 0..END_HOPS_MAX {
            outcome = if owner == me {
                Some(self.directory.end_by_operator(nonce, birth.clone()).await)
            } else {
                let end = EndSession { nonce, birth: birth.clone() };
                self.nodes.ask(owner, &end, WAIT).await.ok().map(|response| response.outcome)
            };
            let Some(EndOutcome::Elsewhere(Some(next))) = outcome else { break };
            if next == owner {
                break;
            }
            owner = next;
        }
        outcome
    }

    /// Returns the load of every node, and the nodes that did not respond.
    pub async fn query_traffic(&self) -> (Vec<(NodeName, LoadReport)>, BTreeSet<NodeName>) {
        self.nodes.ask_all(self, GetLoad {}, WAIT).await.into_parts()
    }

    /// Returns all nodes' log lines about a session, sorted by timestamp, and the nodes that did not respond.
    pub async fn query_history(&self, nonce: Nonce) -> (Vec<(NodeName, HistoryLine)>, BTreeSet<NodeName>) {
        let (histories, unreachable) =
            self.nodes.ask_all(&*self.directory, GetHistory { nonce }, WAIT).await.into_parts();
        let mut lines = Vec::new();
        for (name, history) in histories {
            lines.extend(history.lines.into_iter().map(|line| (name.clone(), line)));
        }
        lines.sort_by_key(|(_, line)| line.at_ms);
        (lines, unreachable)
    }
}

impl Responder<GetLoad> for ClusterQueries {
    /// Reads the counters of /metrics.
    async fn respond(&self, _: GetLoad) -> Option<LoadReport> {
        let (live, idle) = self.directory.session_counts();
        let metrics = &self.metrics;
        let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let topology = self.cluster.topology();
        let others = topology.view.nodes().iter().filter(|info| info.node.tag != self.cluster.me().tag);
        Some(LoadReport {
            phase: self.cluster.phase(),
            is_leased: self.cluster.is_leased(),
            live: to_u32(live),
            idle: to_u32(idle),
            streams: u32::try_from(metrics.streams.get()).unwrap_or(0),
            children: to_u32(self.host.children.count()),
            requests: metrics.all_requests(),
            forwards: others.map(|info| forward_counts(metrics, &info.name)).collect(),
        })
    }
}

fn list_request(from: Nonce, limit: usize) -> ListSessions {
    ListSessions { from, limit: u16::try_from(limit).unwrap_or(u16::MAX) }
}

/// Returns the nonce at which the next page starts, if one is needed.
fn next_page_start(listed: &SessionsListed, limit: usize) -> Option<Nonce> {
    let last = listed.sessions.last().filter(|_| listed.more && listed.sessions.len() < limit)?;
    last.nonce.next()
}

/// The session lists of several nodes, merged by nonce.
#[derive(Debug, Default)]
struct MergedListing {
    sessions: BTreeMap<Nonce, (NodeRef, SessionReport)>,
    /// The last nonce up to which every node's list is complete.
    until: Option<Nonce>,
}

impl MergedListing {
    fn add(&mut self, node: NodeRef, listed: SessionsListed) {
        if let Some(last) = listed.sessions.last().filter(|_| listed.more) {
            self.until = Some(self.until.map_or(last.nonce, |until| until.min(last.nonce)));
        }
        for entry in listed.sessions {
            // The highest epoch wins; then the owner, then a node that handed the session over, then a standby.
            let rank = |entry: &SessionReport| (entry.epoch, Reverse(entry.role));
            let known = self.sessions.get(&entry.nonce);
            if known.is_none_or(|(_, known)| rank(known) < rank(&entry)) {
                self.sessions.insert(entry.nonce, (node, entry));
            }
        }
    }

    /// Returns the first `limit` sessions, whether there are more, and whether each was listed by its owner or a
    /// standby.
    fn into_page(self, limit: usize) -> (Vec<(NodeRef, SessionReport)>, bool, bool) {
        let Self { sessions, until } = self;
        let known = |nonce: Nonce| until.is_none_or(|until| nonce <= until);
        let all = sessions.len();
        let page: Vec<_> =
            sessions.into_values().filter(|(_, entry)| known(entry.nonce)).take(limit).collect();
        let more = until.is_some() || page.len() < all;
        let all_found = !page.iter().any(|(_, entry)| matches!(entry.role, SessionRole::Given { .. }));
        let at_owners = page.into_iter().map(|(node, entry)| match entry.role {
            SessionRole::Own => (node, entry),
            SessionRole::Given { to: owner } | SessionRole::Kept { owner } => (owner, entry),
        });
        (at_owners.collect(), more, all_found)
    }
}

fn forward_counts(metrics: &Metrics, to: &NodeName) -> ForwardReport {
    let count = |status| metrics.forwarded(to.as_str(), status);
    ForwardReport {
        to: to.clone(),
        answered: count(ForwardStatus::Answered),
        refused: count(ForwardStatus::Refused),
        not_here: count(ForwardStatus::NotHere),
        unsent: count(ForwardStatus::Unsent),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Principal, RouteId, Tag};

    pub(super) fn node(tag: u32) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(1) }
    }

    pub(super) fn entry(nonce: u8, epoch: u32, whose: SessionRole) -> SessionReport {
        let route = RouteId(1);
        let principal = Principal::ANYONE;
        SessionReport {
            nonce: Nonce([nonce; 12]),
            birth: Birth { principal, ..Birth::new(0, node(1), route) },
            epoch,
            role: whose,
            is_idle: false,
            idle_s: 0,
            streams: 0,
            client: None,
            protocol: None,
            server: Default::default(),
            members: Vec::new(),
            replica: None,
        }
    }

    fn merged(answers: Vec<(u32, Vec<SessionReport>, bool)>) -> MergedListing {
        let mut merged = MergedListing::default();
        for (by, sessions, more) in answers {
            merged.add(node(by), SessionsListed { digest: 0, sessions, more });
        }
        merged
    }

    fn page(merged: MergedListing, limit: usize) -> (Vec<(u8, u32)>, bool, bool) {
        let (sessions, more, all_found) = merged.into_page(limit);
        (sessions.iter().map(|(owner, entry)| (entry.nonce.0[0], owner.tag.0)).collect(), more, all_found)
    }

    #[test]
    fn moving_session_is_listed_once_at_new_owner() {
        let moved = merged(vec![
            (2, vec![entry(7, 2, SessionRole::Own)], false),
            (1, vec![entry(7, 1, SessionRole::Own)], false),
        ]);
        assert_eq!(page(moved, 9), (vec![(7, 2)], false, true));

        let given = entry(7, 2, SessionRole::Given { to: node(2) });
        let taken =
            merged(vec![(1, vec![given.clone()], false), (2, vec![entry(7, 2, SessionRole::Own)], false)]);
        assert_eq!(page(taken, 9), (vec![(7, 2)], false, true));
        let kept = entry(7, 2, SessionRole::Kept { owner: node(2) });
        let known =
            merged(vec![(3, vec![kept.clone()], false), (2, vec![entry(7, 2, SessionRole::Own)], false)]);
        assert_eq!(page(known, 9), (vec![(7, 2)], false, true));
        assert_eq!(page(merged(vec![(3, vec![kept], false)]), 9), (vec![(7, 2)], false, true));
        // The next owner was queried before it received the session.
        let between = merged(vec![(2, vec![], false), (1, vec![given], false)]);
        assert_eq!(page(between, 9), (vec![(7, 2)], false, false));
    }

    #[test]
    fn page_ends_at_first_truncated_node_list() {
        let all = || {
            let one = vec![entry(1, 1, SessionRole::Own), entry(4, 1, SessionRole::Own)];
            merged(vec![
                (1, one, true),
                (2, vec![entry(2, 1, SessionRole::Own), entry(6, 1, SessionRole::Own)], false),
            ])
        };
        assert_eq!(page(all(), 9), (vec![(1, 1), (2, 2), (4, 1)], true, true));
        assert_eq!(page(all(), 2), (vec![(1, 1), (2, 2)], true, true));

        let whole = merged(vec![
            (1, vec![entry(1, 1, SessionRole::Own)], false),
            (2, vec![entry(2, 1, SessionRole::Own)], false),
        ]);
        assert_eq!(page(whole, 2), (vec![(1, 1), (2, 2)], false, true));
    }
}
