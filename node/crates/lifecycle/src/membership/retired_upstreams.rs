//! The cluster-wide set of upstreams that operators have taken out of service. Every node re-announces the whole set,
//! so it is lost only if all nodes stop at once.

use super::retirements::{RETIRED_LEN_MAX, Retirements};
use crate::timers::GOSSIP_SYNC_INTERVAL;
use ringway_cluster::Cluster;
use ringway_gateway::backends::{Backends, RetiredUpstream};
use ringway_gateway::events::now_ms;
use ringway_runtime::periodic;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug, Default)]
pub struct RetiredUpstreams {
    known: watch::Sender<Retirements>,
}

/// Error: another entry would exceed the size limit of the gossip value.
#[derive(Debug)]
pub struct TooManyRetired;

impl RetiredUpstreams {
    pub fn snapshot(&self) -> BTreeSet<RetiredUpstream> {
        retired_upstreams(&self.known.borrow())
    }

    /// Takes an upstream, or its replica at one address, out of service. Returns `false` if it was already retired.
    ///
    /// A deadline replaces the present one, which otherwise remains.
    pub fn retire(&self, entry: RetiredUpstream) -> Result<bool, TooManyRetired> {
        let RetiredUpstream { url, address, deadline_ms } = entry;
        let is_new = !self.snapshot().iter().any(|known| known.url == url && known.address == address);
        if !is_new && deadline_ms.is_none() {
            return Ok(false);
        }
        let mut next = self.known.borrow().clone();
        next.retire((url, address), deadline_ms, now_ms());
        if next.announced_len() > RETIRED_LEN_MAX {
            return Err(TooManyRetired);
        }
        self.known.send_if_modified(|known| known.merge(next, now_ms()));
        Ok(is_new)
    }

    /// Puts an upstream with all its addresses, or one address, back into service. Returns `false` if none was retired.
    pub fn restore(&self, upstream: &str, address: Option<SocketAddr>) -> bool {
        let all = self.snapshot().into_iter();
        let restored: Vec<_> = all
            .filter(|entry| &*entry.url == upstream && (address.is_none() || entry.address == address))
            .map(|entry| (entry.url, entry.address))
            .collect();
        let has_restored = !restored.is_empty();
        self.known.send_modify(|known| {
            for key in restored {
                known.restore(key, now_ms());
            }
        });
        has_restored
    }

    /// Synchronizes the set with the other nodes, and applies it to this node's backends.
    pub async fn sync(self: Arc<Self>, cluster: Arc<Cluster>, backends: Arc<Backends>) -> anyhow::Result<()> {
        let mut changes = self.known.subscribe();
        loop {
            changes.mark_unchanged();
            self.exchange(&cluster, &backends);
            let _ = periodic::timeout(GOSSIP_SYNC_INTERVAL, changes.changed()).await;
        }
    }

    /// One step of [`Self::sync`].
    pub(super) fn exchange(&self, cluster: &Cluster, backends: &Backends) {
        let mut announced = Retirements::default();
        for (_, retirements) in cluster.announced() {
            announced.merge(retirements, now_ms());
        }
        self.known.send_if_modified(|known| known.merge(announced, now_ms()));
        backends.set_retired(self.snapshot());
        let known = self.known.borrow().clone();
        if known != Retirements::default() {
            cluster.announce(&known);
        }
    }
}

fn retired_upstreams(known: &Retirements) -> BTreeSet<RetiredUpstream> {
    let entries = known.retired();
    entries
        .map(|((url, address), deadline_ms)| RetiredUpstream {
            url: url.clone(),
            address: *address,
            deadline_ms,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(url: &str, address: Option<SocketAddr>) -> RetiredUpstream {
        RetiredUpstream { url: url.into(), address, deadline_ms: None }
    }

    #[test]
    fn deadline_lasts_until_it_is_replaced_or_undone() {
        let upstreams = RetiredUpstreams::default();
        let retire = |deadline_ms| {
            upstreams.retire(RetiredUpstream { deadline_ms, ..entry("u", None) }).expect("there is room");
            upstreams.snapshot().first().and_then(|entry| entry.deadline_ms)
        };
        assert_eq!([None, Some(9), None, Some(5)].map(retire), [None, Some(9), Some(9), Some(5)]);
        upstreams.restore("u", None);
        assert_eq!(retire(None), None);
    }

    #[test]
    fn restores_one_address_or_whole_upstream() {
        let upstreams = RetiredUpstreams::default();
        let [one, other] = [1, 2].map(|last| Some(SocketAddr::from(([10, 0, 0, last], 80))));
        for address in [one, other, None] {
            assert!(upstreams.retire(entry("http://u/", address)).expect("there is room"));
            assert!(!upstreams.retire(entry("http://u/", address)).expect("a repeated retirement"));
        }
        assert!(upstreams.restore("http://u/", one) && !upstreams.restore("http://u/", one));
        assert_eq!(upstreams.snapshot().len(), 2);
        assert!(!upstreams.restore("http://other/", None));
        assert!(upstreams.restore("http://u/", None) && upstreams.snapshot().is_empty());
    }

    #[test]
    fn retirements_are_limited_by_gossip_value_size() {
        let upstreams = RetiredUpstreams::default();
        let retire =
            |number| upstreams.retire(entry(&format!("http://{number}.example/{}", "x".repeat(500)), None));
        let count = (0..).take_while(|number| retire(*number).is_ok()).count();
        assert!((10..20).contains(&count), "{count}");
        assert_eq!(upstreams.snapshot().len(), count);
    }
}
