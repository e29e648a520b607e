//! The events of the month, and the steps that an operator takes for them behind any gateway.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;

use super::crowd::Crowd;
use super::customer::Sdk;
use super::entry::Entry;
use super::replica::{Hosts, Replica};
use super::report::{Event, Report};

/// After this time without a call, a gateway forgets a customer. It stands in for Ringway's default of 30 minutes,
/// because a replica is unused only that long after its last customer.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Only catches hangs. The longest wait is for customers to leave and be forgotten, which takes under half a minute.
pub(super) const DEADLINE: Duration = Duration::from_secs(120);

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];

pub(super) const DEFAULT_WEIGHT: u32 = 100;

/// Beside three other replicas, a canary gets a seventh of the new customers.
const CANARY_WEIGHT: u32 = 50;

const REPLICAS: usize = 3;

/// What an operator can do with three nodes of a gateway. Each step returns when all nodes have applied it.
pub(super) trait Gateway {
    async fn start(replicas: &[Replica]) -> Self;

    /// Returns the addresses that the nodes' common name leads to.
    fn addresses(&self) -> Vec<SocketAddr>;

    /// Changes the configuration file, so that it sends new customers to exactly these replicas.
    async fn configure(&mut self, replicas: &[Replica]);

    /// Keeps new customers away from a replica with a command.
    async fn retire(&self, replica: &Replica);

    /// Waits until the gateway says that nobody uses a replica that gets no new customers.
    async fn wait_until_unused(&self, replica: &Replica);

    async fn stop_node(&mut self, name: &str);

    async fn kill_node(&mut self, name: &str);

    async fn start_node(&mut self, name: &str);

    async fn introduce_new_secret(&mut self);

    /// Waits until the gateway says that nobody needs the former secret, and removes it.
    async fn remove_former_secret(&mut self);
}

/// Runs the month, during all of which customers are shopping.
pub(super) async fn live<G: Gateway>() -> Report {
    let mut shop = Shop::<G>::open().await;
    let mut report = Report::default();
    for event in Event::ALL {
        match event {
            Event::DeploymentByCommand => shop.deploy_by_command().await,
            Event::Canary => shop.add_canary().await,
            Event::Rollback => shop.remove_replica(shop.replicas.len() - 1).await,
            Event::DeploymentByFile => shop.deploy_by_file().await,
            Event::MoreReplicas => shop.add_replica(DEFAULT_WEIGHT).await,
            Event::FewerReplicas => shop.remove_replica(0).await,
            Event::RollingRestart => shop.restart_nodes().await,
            Event::LostHost => shop.lose_host(&mut report).await,
            Event::NewSecret => shop.change_secret().await,
        }
        report.events.push((event, shop.crowd.end_event().await));
    }
    report
}

struct Shop<G> {
    gateway: G,
    entry: Entry,
    hosts: Hosts,
    /// The replicas in the gateway's configuration file, oldest first.
    replicas: Vec<Replica>,
    crowd: Crowd,
}

impl<G: Gateway> Shop<G> {
    async fn open() -> Shop<G> {
        let mut hosts = Hosts::default();
        let replicas = hosts.start_replicas(REPLICAS).await;
        let gateway = G::start(&replicas).await;
        let entry = Entry::start(gateway.addresses()).await;
        let mut crowd = Crowd::start(&entry.url).await;
        crowd.admit_group().await;
        Shop { gateway, entry, hosts, replicas, crowd }
    }

    async fn deploy_by_command(&mut self) {
        self.replicas.extend(self.hosts.start_replicas(REPLICAS).await);
        self.gateway.configure(&self.replicas).await;

        let old: Vec<_> = self.replicas.drain(..REPLICAS).collect();
        for replica in &old {
            self.gateway.retire(replica).await;
        }
        self.stop_when_unused(old).await;
        self.gateway.configure(&self.replicas).await;
    }

    async fn deploy_by_file(&mut self) {
        let new = self.hosts.start_replicas(REPLICAS).await;
        let old = std::mem::replace(&mut self.replicas, new);
        self.gateway.configure(&self.replicas).await;
        self.stop_when_unused(old).await;
    }

    async fn add_canary(&mut self) {
        let earlier = self.crowd.len();
        self.add_replica(CANARY_WEIGHT).await;

        // By chance, a canary gets two thirds of twelve or more customers less than once in 10,000 runs.
        let newcomers = self.crowd.len() - earlier;
        let at_canary = self.crowd.at(self.replicas.last().unwrap()).len();
        assert!(at_canary * 3 < newcomers * 2, "the canary has {at_canary} of {newcomers} new customers");
    }

    async fn add_replica(&mut self, weight: u32) {
        let mut replica = self.hosts.start_replicas(1).await.remove(0);
        replica.weight = weight;
        self.replicas.push(replica);
        self.gateway.configure(&self.replicas).await;

        self.crowd.admit_group().await;
        self.crowd.admit_until_used(self.replicas.last().unwrap()).await;
    }

    async fn remove_replica(&mut self, index: usize) {
        let replica = self.replicas.remove(index);
        self.crowd.admit_until_used(&replica).await;
        self.gateway.configure(&self.replicas).await;
        self.stop_when_unused(vec![replica]).await;
    }

    async fn restart_nodes(&mut self) {
        for name in NODES {
            self.gateway.stop_node(name).await;
            self.crowd.wait_until_served().await;
            self.start_node(name).await;
        }
    }

    /// Kills a node together with a replica, and replaces both.
    async fn lose_host(&mut self, report: &mut Report) {
        let replica = self.replicas.remove(0);
        self.crowd.admit_until_used(&replica).await;
        report.at_lost_replica = self.crowd.at(&replica);

        drop(replica);
        self.gateway.kill_node(NODES[0]).await;
        self.crowd.wait_until_served().await;

        self.start_node(NODES[0]).await;
        self.add_replica(DEFAULT_WEIGHT).await;
    }

    /// Customers without a session stay from the first step to the last, because the operator doesn't wait for them.
    async fn change_secret(&mut self) {
        self.gateway.introduce_new_secret().await;
        tokio::join!(self.gateway.remove_former_secret(), self.crowd.turn_over(&[Sdk::TypeScript]));
    }

    async fn start_node(&mut self, name: &str) {
        self.gateway.start_node(name).await;
        self.entry.set_addresses(self.gateway.addresses());
        self.crowd.wait_until_served().await;
    }

    /// The operator believes the gateway, so a wait that ends too early costs carts.
    async fn stop_when_unused(&mut self, replicas: Vec<Replica>) {
        let stops = replicas.into_iter().map(async |replica| {
            self.gateway.wait_until_unused(&replica).await;
            drop(replica);
        });
        tokio::join!(join_all(stops), self.crowd.turn_over(&Sdk::ALL));
    }
}
