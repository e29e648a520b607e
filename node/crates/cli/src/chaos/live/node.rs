//! Finds out whether one node of a running cluster serves, and what has happened to it.

use crate::admin::AdminClient;
use crate::timers::WATCH_TIMEOUT;
use hyper::{Method, Uri};
use ringway_admin_api::{ListedNode, NodeList};
use ringway_chaos::schedule::FaultKind;
use ringway_http::client::Connection;
use std::net::SocketAddr;
use tokio::time::timeout;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Ready,
    /// The node accepts connections, but balancers would avoid it.
    Unready,
    Down,
}

pub(super) struct WatchedNode {
    pub(super) listed: ListedNode,
    pub(super) origin: String,
    /// Lasts until a quorum lists the node as active. A node with a fault may serve: one that is cut off needs no peer
    /// for a shared server.
    pub(super) fault: Option<FaultKind>,
    pub(super) service: Service,
    /// The peers without which this node has no lease.
    pub(super) missed: Vec<String>,
    pub(super) admin: AdminPort,
}

/// Whether the node itself can be asked. A firewall or a loopback address often prevents that.
pub(super) enum AdminPort {
    Untried,
    Unreachable,
    Reachable(AdminClient),
}

/// What a node says about itself.
enum OwnReport {
    Given {
        list: Box<NodeList>,
        is_ready: bool,
    },
    /// The node has just learned that its peers have declared it dead. It lists no entry as its own until it rejoins.
    Reborn,
    /// The admin port has answered before, but now hangs.
    Overdue,
    Unavailable,
}

impl WatchedNode {
    pub(super) fn new(listed: ListedNode, origin: String) -> Self {
        let fault = fault_of(&listed);
        let service = if fault.is_none() { Service::Ready } else { Service::Down };
        Self { listed, origin, fault, service, missed: Vec::new(), admin: AdminPort::Untried }
    }

    /// `has_quorum` tells whether `listed` has just come from a node with a quorum.
    pub(super) async fn examine(&mut self, has_quorum: bool, given_admin: &AdminClient) {
        let listed_fault = fault_of(&self.listed);
        if has_quorum && listed_fault.is_none() {
            self.fault = check_port(&self.origin).await;
            self.service = if self.fault.is_none() { Service::Ready } else { Service::Down };
            if self.service == Service::Ready && matches!(self.admin, AdminPort::Untried) {
                self.admin = self.try_admin_port(given_admin).await;
            }
        } else if has_quorum && listed_fault == Some(FaultKind::Drain) {
            self.fault = listed_fault;
            self.service = Service::Down;
        } else if self.service != Service::Down || (!has_quorum && self.has_returned().await) {
            // Its peers can't tell a node that is cut off from a dead one.
            let (port_fault, report) = tokio::join!(check_port(&self.origin), self.ask());
            self.conclude(port_fault, report);
        }
    }

    fn conclude(&mut self, port_fault: Option<FaultKind>, report: OwnReport) {
        let fault = match report {
            OwnReport::Given { list, is_ready } => return self.adopt(*list, is_ready, port_fault.is_none()),
            OwnReport::Reborn => Some(FaultKind::Partition),
            OwnReport::Overdue => port_fault.or(Some(FaultKind::Freeze)),
            // A process that accepts connections was not killed, even if its peers have declared it dead.
            OwnReport::Unavailable if self.listed.phase == "dead" => port_fault.or(Some(FaultKind::Freeze)),
            OwnReport::Unavailable => port_fault.or(fault_of(&self.listed)),
        };
        let Some(fault) = fault else { return };
        self.fault = Some(fault);
        self.service = if fault == FaultKind::Partition { Service::Unready } else { Service::Down };
    }

    /// Takes the node's own word. Whether a parked node has a fault depends on its peers, so that is left open.
    fn adopt(&mut self, list: NodeList, is_ready: bool, is_port_open: bool) {
        self.missed = list.waits_for;
        for listed in list.nodes {
            if listed.is_self {
                self.listed = listed;
            } else if listed.silent {
                self.missed.push(listed.name);
            }
        }

        let own_fault = fault_of(&self.listed).filter(|fault| *fault != FaultKind::Partition);
        self.fault = self.fault.or(own_fault);
        self.service = if !is_port_open || own_fault == Some(FaultKind::Drain) {
            Service::Down
        } else if is_ready {
            Service::Ready
        } else {
            Service::Unready
        };
    }

    async fn ask(&self) -> OwnReport {
        let AdminPort::Reachable(admin) = &self.admin else { return OwnReport::Unavailable };
        let answers = async { tokio::join!(admin.node_list(), is_ready(admin)) };
        match timeout(WATCH_TIMEOUT, answers).await {
            Ok((Ok(list), is_ready)) if self.is_author_of(&list) => {
                OwnReport::Given { list: Box::new(list), is_ready }
            }
            Ok((Ok(list), _)) if list.nodes.iter().all(|node| !node.is_self) => OwnReport::Reborn,
            Ok(_) => OwnReport::Unavailable,
            Err(_) => OwnReport::Overdue,
        }
    }

    /// Sends no token, because a lost node's address may have gone to another program.
    async fn has_returned(&self) -> bool {
        let AdminPort::Reachable(admin) = &self.admin else { return false };
        timeout(WATCH_TIMEOUT, is_ready(&admin.anonymous())).await.unwrap_or(false)
    }

    async fn try_admin_port(&self, given_admin: &AdminClient) -> AdminPort {
        let Some(admin) = admin_address(&self.listed).and_then(|address| given_admin.at_peer(address)) else {
            return AdminPort::Unreachable;
        };
        match timeout(WATCH_TIMEOUT, admin.node_list()).await {
            Ok(Ok(list)) if self.is_author_of(&list) => AdminPort::Reachable(admin),
            Ok(_) | Err(_) => AdminPort::Unreachable,
        }
    }

    fn is_author_of(&self, list: &NodeList) -> bool {
        list.nodes.iter().any(|node| node.is_self && node.name == self.listed.name)
    }
}

/// Returns the fault that a node's entry in a list suggests.
pub(super) fn fault_of(node: &ListedNode) -> Option<FaultKind> {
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

/// Returns `None` for the loopback address of another host.
pub(super) fn admin_address(node: &ListedNode) -> Option<SocketAddr> {
    let mut admin: SocketAddr = node.admin.parse().ok()?;
    let peer: SocketAddr = node.peer.parse().ok()?;
    if admin.ip().is_unspecified() {
        admin.set_ip(peer.ip());
    }
    (peer.ip().is_loopback() || !admin.ip().is_loopback()).then_some(admin)
}

pub(super) async fn connect(origin: &str) -> anyhow::Result<()> {
    Connection::open(&origin.parse::<Uri>()?, None).await?;
    Ok(())
}

async fn check_port(origin: &str) -> Option<FaultKind> {
    match timeout(WATCH_TIMEOUT, connect(origin)).await {
        Ok(Ok(())) => None,
        Ok(Err(_)) => Some(FaultKind::Kill),
        Err(_) => Some(FaultKind::Freeze),
    }
}

async fn is_ready(admin: &AdminClient) -> bool {
    admin.request(Method::GET, "/readyz", String::new()).await.is_ok_and(|(status, _)| status.is_success())
}
