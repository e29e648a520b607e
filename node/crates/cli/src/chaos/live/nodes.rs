//! Looks at the nodes of a running cluster, through their client ports and any admin port that answers.

use super::node::{AdminPort, Service, WatchedNode, admin_address, connect, fault_of};
use crate::admin::AdminClient;
use crate::timers::{WATCH_EVERY, WATCH_TIMEOUT};
use anyhow::{Context, ensure};
use futures_util::future::{join_all, select_ok};
use ringway_admin_api::{ListedNode, NodeList};
use ringway_chaos::schedule::FaultKind;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tokio::time::{Instant, sleep, timeout};

pub(super) struct NodeWatch {
    given_admin: AdminClient,
    /// The admin port that has answered last.
    pub(super) admin: AdminClient,
    url_template: String,
    pub(super) nodes: BTreeMap<String, WatchedNode>,
}

/// A node's state before a look.
struct Before {
    name: String,
    incarnation: u64,
    fault: Option<FaultKind>,
    service: Service,
}

impl NodeWatch {
    /// Fails unless every living node serves, and accepts a connection.
    pub(super) async fn start(admin: AdminClient, url_template: &str) -> anyhow::Result<Self> {
        let list = settled_list(&admin).await?;
        let url_template = url_template.trim_end_matches('/').to_owned();
        let mut watch = Self { given_admin: admin.clone(), admin, url_template, nodes: BTreeMap::new() };
        watch.apply(list);
        for (name, node) in watch.nodes.iter().filter(|(_, node)| node.listed.phase != "dead") {
            ensure!(node.fault.is_none(), "{name} does not serve at present; see `ringway status`");
            let connected =
                timeout(WATCH_TIMEOUT, connect(&node.origin)).await.unwrap_or_else(|late| Err(late.into()));
            connected.with_context(|| {
                format!("can't reach {name} at {}; --node-url sets the address", node.origin)
            })?;
        }
        Ok(watch)
    }

    pub(super) fn serving(&self) -> impl Iterator<Item = (&String, &WatchedNode)> {
        self.nodes.iter().filter(|(_, node)| node.service == Service::Ready)
    }

    /// Returns the origins of the nodes that get requests, by name. If no node is ready, only the answers of the unready
    /// ones can show whether clients are served.
    pub(super) fn rotation(&self) -> BTreeMap<String, String> {
        let wanted = if self.serving().next().is_some() { Service::Ready } else { Service::Unready };
        let nodes = self.nodes.iter().filter(|(_, node)| node.service == wanted);
        nodes.map(|(name, node)| (name.clone(), node.origin.clone())).collect()
    }

    /// Returns the faults that have begun since the last look.
    pub(super) async fn look(&mut self) -> Vec<(String, FaultKind)> {
        let before = Vec::from_iter(self.nodes.values().map(Before::of));
        let mut has_quorum = false;
        if let Ok(Ok((admin, list))) = timeout(WATCH_TIMEOUT, self.fetch_list()).await {
            has_quorum = is_from_quorum(&list);
            self.admin = admin;
            self.apply(list);
        }
        join_all(self.nodes.values_mut().map(|node| node.examine(has_quorum, &self.given_admin))).await;
        self.mark_partitions();

        let find_fault = |before: Before| {
            let fault = before.new_fault(&self.nodes[&before.name])?;
            Some((before.name, fault))
        };
        before.into_iter().filter_map(find_fault).collect()
    }

    /// A parked node is cut off, unless it merely waits for peers that are down.
    fn mark_partitions(&mut self) {
        let running =
            self.nodes.iter().filter(|(_, node)| node.service != Service::Down || node.listed.parked);
        let running = running.filter(|(_, node)| matches!(node.fault, None | Some(FaultKind::Partition)));
        let running = BTreeSet::from_iter(running.map(|(name, _)| name.clone()));
        for node in self.nodes.values_mut().filter(|node| node.listed.parked) {
            if node.missed.iter().any(|peer| running.contains(peer)) {
                node.fault.get_or_insert(FaultKind::Partition);
            }
        }
    }

    /// Keeps to one node while it answers, because the nodes learn of a change at different times.
    async fn fetch_list(&self) -> anyhow::Result<(AdminClient, NodeList)> {
        let mut fallback = None;
        if let Ok(Ok(list)) = timeout(WATCH_TIMEOUT / 2, self.admin.node_list()).await {
            if is_from_quorum(&list) {
                return Ok((self.admin.clone(), list));
            }
            fallback = Some((self.admin.clone(), list));
        }

        let running = self.nodes.values().filter(|node| node.service != Service::Down);
        let peers = running.filter_map(|node| self.given_admin.at_peer(admin_address(&node.listed)?));
        let requests = peers.chain([self.given_admin.clone()]).map(|admin| {
            Box::pin(async move {
                let list = admin.node_list().await?;
                ensure!(is_from_quorum(&list), "the node has no quorum");
                Ok((admin, list))
            })
        });
        select_ok(requests).await.map(|(answer, _)| answer).or_else(|error| fallback.ok_or(error))
    }

    /// Applies a list that has come from `self.admin`.
    fn apply(&mut self, list: NodeList) {
        // A node that is cut off sees all others as silent.
        let knows_peers = is_from_quorum(&list);
        for listed in list.nodes.into_iter().filter(|listed| knows_peers || listed.is_self) {
            let name = listed.name.clone();
            let is_author = listed.is_self;
            let origin = fill_in(&self.url_template, &listed);
            match self.nodes.get_mut(&name) {
                Some(known) if known.listed.incarnation > listed.incarnation => continue,
                Some(known) => {
                    if admin_address(&known.listed) != admin_address(&listed) {
                        known.admin = AdminPort::Untried;
                    }
                    known.listed = listed;
                    known.origin = origin;
                }
                None => drop(self.nodes.insert(name.clone(), WatchedNode::new(listed, origin))),
            }
            if is_author && let Some(author) = self.nodes.get_mut(&name) {
                author.admin = AdminPort::Reachable(self.admin.clone());
            }
        }
    }
}

impl Before {
    fn of(node: &WatchedNode) -> Self {
        let WatchedNode { listed, fault, service, .. } = node;
        Self { name: listed.name.clone(), incarnation: listed.incarnation, fault: *fault, service: *service }
    }

    fn new_fault(&self, node: &WatchedNode) -> Option<FaultKind> {
        if self.fault.is_none() {
            let restart = (node.listed.incarnation != self.incarnation).then_some(FaultKind::Kill);
            return node.fault.or(restart);
        }
        // A node that serves despite one fault can suffer another. A partition only closes the port late.
        let has_stopped = self.service == Service::Ready && node.service == Service::Down;
        node.fault.filter(|fault| has_stopped && *fault != FaultKind::Partition)
    }
}

/// Returns the list of nodes. Peers list a node as active a little after it reports ready, so a joining node gets some time.
async fn settled_list(admin: &AdminClient) -> anyhow::Result<NodeList> {
    let deadline = Instant::now() + WATCH_TIMEOUT;
    loop {
        let list = admin.node_list().await?;
        let is_settled = list.nodes.iter().all(|node| node.phase == "dead" || fault_of(node).is_none());
        if is_settled || Instant::now() >= deadline {
            return Ok(list);
        }
        sleep(WATCH_EVERY).await;
    }
}

/// Replaces the placeholders in a URL, or in one word of a command.
pub(super) fn fill_in(template: &str, node: &ListedNode) -> String {
    let host = node.peer.parse::<SocketAddr>().map(|peer| peer.ip().to_string()).unwrap_or_default();
    let listen = node.listen.parse::<SocketAddr>().map(|listen| listen.to_string()).unwrap_or_default();
    template.replace("{host}", &host).replace("{listen}", &listen).replace("{name}", &node.name)
}

fn is_from_quorum(list: &NodeList) -> bool {
    list.nodes.iter().any(|node| node.is_self && fault_of(node).is_none())
}
