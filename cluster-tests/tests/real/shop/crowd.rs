//! The customers who are in the shop. They arrive and leave when the month says so, and shop by themselves in between.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;

use super::customer::{Customer, Driver, Name, Sdk};
use super::replica::Replica;
use super::report::Tally;

/// How many customers of each SDK arrive together.
const GROUP: usize = 6;

/// How long customers go on after a change. A gateway that moves them, or that takes a pause for their departure, needs
/// time to do so; Ringway looks at its sessions every 5 s. Well below `IDLE_TIMEOUT`, so that nobody is forgotten.
const STAY: Duration = Duration::from_secs(6);

/// A canary with a share of a seventh misses this many customers once in five million runs.
const ARRIVALS_MAX: usize = 100;

pub(super) struct Crowd {
    drivers: Vec<Driver>,
    customers: Vec<Customer>,
    arrivals: usize,
    /// The findings of the current event.
    tally: Rc<RefCell<Tally>>,
}

impl Crowd {
    pub(super) async fn start(url: &str) -> Crowd {
        let drivers = join_all(Sdk::ALL.map(|sdk| Driver::start(sdk, url))).await;
        Crowd { drivers, customers: Vec::new(), arrivals: 0, tally: Rc::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.customers.len()
    }

    /// Returns the customers whose carts are at a replica.
    pub(super) fn at(&self, replica: &Replica) -> BTreeSet<Name> {
        let is_there = |customer: &&Customer| customer.replica().as_deref() == Some(replica.url());
        self.customers.iter().filter(is_there).map(|customer| customer.name).collect()
    }

    pub(super) async fn admit_group(&mut self) {
        self.admit(&Sdk::ALL.repeat(GROUP)).await;
    }

    /// Lets customers arrive until a replica has carts of both SDKs.
    pub(super) async fn admit_until_used(&mut self, replica: &Replica) {
        for _ in 0..ARRIVALS_MAX {
            let present = self.at(replica);
            let mut missing = Sdk::ALL.to_vec();
            missing.retain(|sdk| present.iter().all(|name| name.sdk != *sdk));
            if missing.is_empty() {
                return;
            }
            self.admit(&missing).await;
        }
        panic!("{} has only got {:?}", replica.url(), self.at(replica));
    }

    /// Replaces the customers of these SDKs with new ones. Before they leave, half of them pause, and the others shop.
    pub(super) async fn turn_over(&mut self, sdks: &[Sdk]) {
        let leaving: Vec<_> =
            self.customers.extract_if(.., |customer| sdks.contains(&customer.name.sdk)).collect();
        let stay = async {
            let pausing = &leaving[..leaving.len() / 2];
            pausing.iter().for_each(|customer| customer.set_pausing(true));
            tokio::time::sleep(STAY).await;
            pausing.iter().for_each(|customer| customer.set_pausing(false));
        };
        let newcomers = sdks.repeat(GROUP);
        tokio::join!(stay, self.admit(&newcomers));
        join_all(leaving.into_iter().map(Customer::leave)).await;
    }

    pub(super) async fn wait_until_served(&self) {
        join_all(self.customers.iter().map(Customer::wait_until_served)).await;
    }

    /// Returns the findings since the previous event, once everybody has seen their cart again.
    pub(super) async fn end_event(&self) -> Tally {
        self.wait_until_served().await;
        self.tally.take()
    }

    /// Lets one customer arrive for each of `sdks`, and waits until they have carts.
    async fn admit(&mut self, sdks: &[Sdk]) {
        let earlier = self.customers.len();
        for sdk in sdks {
            let driver = self.drivers.iter().find(|driver| driver.sdk == *sdk).unwrap();
            self.arrivals += 1;
            self.customers.push(Customer::arrive(driver, self.arrivals, self.tally.clone()));
        }
        join_all(self.customers[earlier..].iter().map(Customer::wait_for_cart)).await;
    }
}
