//! Nodes in one process, for tests of queries and tables on a paused clock.

use crate::queries::{Channel, Nodes, Transport};
use crate::{Cluster, Services};
use proto::id::{DEVELOPMENT_SECRET, Incarnation, NodeRef, SealKeys, Tag};
use proto::wire::{NodeInfo, Phase};
use ringway_gossip::Absences;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

#[derive(Debug, Default)]
pub struct Network(Mutex<BTreeMap<NodeRef, Member>>);

#[derive(Debug)]
struct Member {
    info: NodeInfo,
    cluster: Arc<Cluster>,
    services: Arc<Services>,
    is_frozen: bool,
    is_delayed: bool,
    queries: usize,
}

pub fn node(number: u32) -> NodeRef {
    NodeRef { tag: Tag(number), inc: Incarnation(1) }
}

impl Network {
    /// Starts a node with the services that `offer` adds, and shows it to all nodes.
    pub fn join<T>(self: &Arc<Self>, number: u32, offer: impl FnOnce(Nodes, &mut Services) -> T) -> T {
        let name = format!("n{number}").parse().expect("a plain name");
        let info = NodeInfo::at(name, node(number), Phase::Active, ([127, 0, 0, 1], 0).into());
        let cluster = Arc::new(Cluster::new(&info, SealKeys::new(&[DEVELOPMENT_SECRET], "ringway")));
        let mut services = Services::default();
        let offered = offer(Nodes::new(cluster.clone(), self.clone()), &mut services);

        let services = Arc::new(services);
        tokio::spawn(services.clone().keep_copies());
        self.0.locked().insert(
            info.node,
            Member { info, cluster, services, is_frozen: false, is_delayed: false, queries: 0 },
        );
        self.update_views();
        offered
    }

    pub fn set_phase(&self, number: u32, phase: Phase) {
        self.with(number, |member| {
            member.info.phase = phase;
            member.cluster.set_phase(phase);
        });
        self.update_views();
    }

    pub fn set_version(&self, number: u32, version: &str) {
        self.with(number, |member| member.info.version = version.to_owned());
        self.update_views();
    }

    /// A frozen node never answers a query that it gets meanwhile.
    pub fn set_frozen(&self, number: u32, is_frozen: bool) {
        self.with(number, |member| member.is_frozen = is_frozen);
    }

    /// A delayed node answers after all others.
    pub fn set_delayed(&self, number: u32, is_delayed: bool) {
        self.with(number, |member| member.is_delayed = is_delayed);
    }

    /// Lets all nodes' gossip report these nodes as silent.
    pub fn report_silent(&self, numbers: &[u32]) {
        let absences =
            Absences { silent: numbers.iter().copied().map(node).collect(), ..Absences::default() };
        for member in self.0.locked().values() {
            member.cluster.board().set_absences(absences.clone());
        }
    }

    pub fn queries_to(&self, number: u32) -> usize {
        self.with(number, |member| member.queries)
    }

    pub fn services(&self, number: u32) -> Arc<Services> {
        self.with(number, |member| member.services.clone())
    }

    fn with<T>(&self, number: u32, change: impl FnOnce(&mut Member) -> T) -> T {
        change(self.0.locked().get_mut(&node(number)).expect("the node has joined"))
    }

    fn update_views(&self) {
        let members = self.0.locked();
        for member in members.values() {
            // A dead node sends nothing.
            let is_known = |other: &&Member| member.info.phase != Phase::Dead || other.info == member.info;
            let known = members.values().filter(is_known);
            member.cluster.update_view(known.map(|other| (other.info.clone(), 0)).collect());
        }
    }
}

impl Transport for Network {
    fn exchange<'a>(
        &'a self,
        to: &'a NodeInfo,
        channel: Channel,
        query: Vec<u8>,
    ) -> BoxFuture<'a, Option<Vec<u8>>> {
        let (services, is_frozen, is_delayed) = self.with(to.node.tag.0, |member| {
            member.queries += 1;
            (member.services.clone(), member.is_frozen, member.is_delayed)
        });
        boxed(async move {
            if is_frozen {
                std::future::pending::<()>().await;
            }
            if is_delayed {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            services.respond(channel, &query)?.await
        })
    }
}
