//! Moves a draining node's results to a node that stays. That node reads them as a client's node would.

use super::fetch::Holder;
use super::log::{LogEnd, ResponseLog};
use super::store::Finished;
use super::{CallKey, Delivery, KeptCalls, User};
use futures_util::{StreamExt, stream};
use proto::id::Tag;
use ringway_cluster::queries::{Query, Responder, Wait};
use ringway_cluster::version::Feature;
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// This many offers fit into a query.
const OFFERS_MAX: usize = 256;
const CONCURRENT_READS_MAX: usize = 32;

/// Asks a node to fetch and keep the results of the node `from`. The answer is whether it has them all.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdoptResults {
    from: Tag,
    offers: Vec<Offer>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Offer {
    key: CallKey,
    user: User,
    age: Duration,
    delivery: Delivery,
    /// The offset of the first byte that is kept.
    start: u64,
}

impl Query for AdoptResults {
    type Answer = bool;
    const NAME: &'static str = "adopt_results";
    const SINCE: Feature = Feature::since(0, 9);
}

impl KeptCalls {
    /// Gives the results to the active nodes, beginning with those that clients wait for. Repeating this is cheap.
    pub async fn hand_over(&self) {
        let from = self.nodes.cluster().me().tag;
        for offers in self.offers().chunks(OFFERS_MAX) {
            let query = AdoptResults { from, offers: offers.to_vec() };
            if !self.find_heir(&query).await {
                let unsent = offers.iter().filter(|offer| offer.delivery == Delivery::Unsent).count();
                if unsent > 0 {
                    tracing::warn!(
                        results = unsent,
                        "no node has taken the results that clients have yet to fetch"
                    );
                }
            }
        }
    }

    /// Returns whether one of the active nodes has adopted the results.
    async fn find_heir(&self, query: &AdoptResults) -> bool {
        let topology = self.nodes.cluster().topology();
        for heir in topology.view.active().filter(|info| info.node.tag != query.from) {
            if self.nodes.ask(heir.node, query, Wait::UntilJudged).await == Ok(true) {
                return true;
            }
        }
        false
    }

    fn offers(&self) -> Vec<Offer> {
        let store = self.store.locked();
        let offers = store.finished().filter_map(|(key, Finished { user, since, delivery, .. }, log)| {
            Some(Offer { key, user, age: since.elapsed(), delivery, start: log.start_of_result()? })
        });
        let mut offers = Vec::from_iter(offers);
        offers.sort_by_key(|offer| (offer.delivery == Delivery::Sent, offer.age));
        offers
    }

    async fn adopt(&self, from: Tag, Offer { key, user, age, delivery, start }: Offer) -> Option<()> {
        let since = Instant::now().checked_sub(age).unwrap_or_else(Instant::now);
        if self.store.locked().log(key).is_some_and(|own| own.may_deliver(start)) {
            return Some(());
        }

        let holder = Holder::Only(from);
        let (_, head) = self.read_head(holder, key, start).await.ok()?;
        let log = ResponseLog::default();
        log.begin(head, start, false);
        let mut offset = start;
        while let Some(chunk) = self.read_body(holder, key, offset).await.ok()? {
            offset += chunk.len() as u64;
            log.append(chunk, false);
        }
        log.finish(LogEnd::Complete);

        let finished = Finished { user, since, delivery, size: log.size() };
        self.store.locked().adopt(key, Arc::new(log), finished);
        Some(())
    }
}

impl Responder<AdoptResults> for KeptCalls {
    async fn respond(&self, AdoptResults { from, offers }: AdoptResults) -> Option<bool> {
        let adopting = stream::iter(offers).map(|offer| self.adopt(from, offer));
        let failures = adopting
            .buffer_unordered(CONCURRENT_READS_MAX)
            .filter(|adopted| std::future::ready(adopted.is_none()));
        Some(failures.count().await == 0)
    }
}
