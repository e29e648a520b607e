//! Looks at the nodes of a running cluster, through their client ports and any admin port that answers.

use crate::admin::AdminClient;
use crate::timers::WATCH_TIMEOUT;
use anyhow::{Context, ensure};
use futures_util::future::{join_all, select_ok};
use hyper::Uri;
use ringway_admin_api::{ListedNode, NodeList};
use ringway_chaos::schedule::FaultKind;
use ringway_http::client::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tokio::time::timeout;

pub(super) struct WatchedNode {
    pub(super) listed: ListedNode,
    pub(super) origin: String,
    /// What keeps the node from serving, as far as that can be seen from outside.
    pub(super) fault: Option<FaultKind>,
}

pub(super) struct NodeWatch {
    given_admin: AdminClient,
    /// The admin port that has answered last.
    pub(super) admin: AdminClient,
    url_template: String,
    pub(super) nodes: BTreeMap<String, WatchedNode>,
}

impl NodeWatch {
    /// Fails unless every living node serves, and accepts a connection.
    pub(super) async fn start(admin: AdminClient, url_template: &str) -> anyhow::Result<Self> {
        let list = admin.node_list().await?;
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
        self.nodes.iter().filter(|(_, node)| node.fault.is_none())
    }

    /// Returns the nodes that have stopped serving since the last look.
    pub(super) async fn look(&mut self) -> Vec<(String, FaultKind)> {
        let before =
            Vec::from_iter(self.serving().map(|(name, node)| (name.clone(), node.listed.incarnation)));
        match timeout(WATCH_TIMEOUT, self.fetch_list()).await {
            Ok(Ok((admin, list))) => {
                self.admin = admin;
                self.apply(list);
            }
            Ok(Err(_)) => {}
            // A frozen process still accepts connections.
            Err(_) => {
                for node in self.nodes.values_mut().filter(|node| node.listed.is_self) {
                    node.fault.get_or_insert(FaultKind::Freeze);
                }
            }
        }
        join_all(self.nodes.values_mut().filter(|node| node.fault.is_none()).map(check_port)).await;

        let find_fault = |(name, incarnation): (String, u64)| {
            let node = &self.nodes[&name];
            let restart = (node.listed.incarnation != incarnation).then_some(FaultKind::Kill);
            Some((name, node.fault.or(restart)?))
        };
        before.into_iter().filter_map(find_fault).collect()
    }

    /// Keeps to one node while it answers, because the nodes learn of a change at different times.
    async fn fetch_list(&self) -> anyhow::Result<(AdminClient, NodeList)> {
        let mut fallback = None;
        if let Ok(Ok(list)) = timeout(WATCH_TIMEOUT / 2, self.admin.node_list()).await {
            if is_from_serving_node(&list) {
                return Ok((self.admin.clone(), list));
            }
            fallback = Some((self.admin.clone(), list));
        }

        let peers =
            self.serving().filter_map(|(_, node)| self.given_admin.at_peer(admin_address(&node.listed)?));
        let requests = peers.chain([self.given_admin.clone()]).map(|admin| {
            Box::pin(async move {
                let list = admin.node_list().await?;
                ensure!(is_from_serving_node(&list), "the node does not serve");
                Ok((admin, list))
            })
        });
        select_ok(requests).await.map(|(answer, _)| answer).or_else(|error| fallback.ok_or(error))
    }

    fn apply(&mut self, list: NodeList) {
        // A node that is cut off sees all others as silent.
        let knows_peers = is_from_serving_node(&list);
        for listed in list.nodes.into_iter().filter(|listed| knows_peers || listed.is_self) {
            if self.nodes.get(&listed.name).is_none_or(|known| known.listed.incarnation <= listed.incarnation)
            {
                let origin = fill_in(&self.url_template, &listed);
                self.nodes
                    .insert(listed.name.clone(), WatchedNode { origin, fault: fault_of(&listed), listed });
            }
        }
    }
}

/// Replaces the placeholders in a URL, or in one word of a command.
pub(super) fn fill_in(template: &str, node: &ListedNode) -> String {
    let host = node.peer.parse::<SocketAddr>().map(|peer| peer.ip().to_string()).unwrap_or_default();
    let listen = node.listen.parse::<SocketAddr>().map(|listen| listen.to_string()).unwrap_or_default();
    template.replace("{host}", &host).replace("{listen}", &listen).replace("{name}", &node.name)
}

fn fault_of(node: &ListedNode) -> Option<FaultKind> {
    if node.left || node.phase == "draining" {
        Some(FaultKind::Drain)
    } else if node.silent {
        Some(FaultKind::Freeze)
    } else if node.parked {
        Some(FaultKind::Partition)
    } else {
        (node.phase != "active").then_some(FaultKind::Kill)
    }
}

fn is_from_serving_node(list: &NodeList) -> bool {
    list.nodes.iter().any(|node| node.is_self && fault_of(node).is_none())
}

/// Returns `None` for the loopback address of another host.
fn admin_address(node: &ListedNode) -> Option<SocketAddr> {
    let mut admin: SocketAddr = node.admin.parse().ok()?;
    let peer: SocketAddr = node.peer.parse().ok()?;
    if admin.ip().is_unspecified() {
        admin.set_ip(peer.ip());
    }
    (peer.ip().is_loopback() || !admin.ip().is_loopback()).then_some(admin)
}

async fn check_port(node: &mut WatchedNode) {
    node.fault = match timeout(WATCH_TIMEOUT, connect(&node.origin)).await {
        Ok(Ok(())) => None,
        Ok(Err(_)) => Some(FaultKind::Kill),
        Err(_) => Some(FaultKind::Freeze),
    };
}

async fn connect(origin: &str) -> anyhow::Result<()> {
    Connection::open(&origin.parse::<Uri>()?, None).await?;
    Ok(())
}
