//! Keeps the entries at their holders while nodes join, die and leave.
//!
//! On the ring, the nodes that have an entry send it to its new holders. A new node of a table that is everywhere would
//! get each entry from every peer that way, so it fetches the entries itself.

use super::entries::{Id, PAGE_LEN, id_of};
use super::{Confirmations, Entry, Loss, Place, Request, Table, holders};
use crate::queries::{NoAnswer, Wait};
use crate::timers::{COPY_RETRY, NODE_QUERY_TIMEOUT};
use proto::id::NodeRef;
use proto::wire::Phase;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::sync::Arc;

/// How many peers a new incarnation fetches from. One of them may be new too.
const SOURCES_MAX: usize = 3;

/// A [`Table`] without the type of its entries.
pub(crate) trait AnyTable: Send + Sync {
    /// Never returns.
    fn keep_copies(self: Arc<Self>) -> BoxFuture<'static, ()>;

    fn hand_over(self: Arc<Self>) -> BoxFuture<'static, ()>;
}

impl<E: Entry> AnyTable for Table<E> {
    fn keep_copies(self: Arc<Self>) -> BoxFuture<'static, ()> {
        boxed(async move {
            let _ = self.is_active.subscribe().wait_for(|is_active| *is_active).await;
            match E::PLACE {
                Place::Ring(_) => self.follow_ring().await,
                Place::Everywhere => self.fetch_for_each_incarnation().await,
            }
        })
    }

    fn hand_over(self: Arc<Self>) -> BoxFuture<'static, ()> {
        boxed(async move {
            if E::PLACE != Place::Everywhere && !self.send_all().await {
                E::report(Loss::UnconfirmedHandover);
            }
        })
    }
}

impl<E: Entry> Table<E> {
    async fn follow_ring(&self) {
        let mut topology_rx = self.nodes.cluster().watch_topology();
        let mut before = topology_rx.borrow_and_update().clone();
        while topology_rx.changed().await.is_ok() {
            let now = topology_rx.borrow_and_update().clone();
            if now.ring.nodes() == before.ring.nodes() {
                continue;
            }
            self.for_each_id(|id| {
                let former = holders::<E>(&before, id.key);
                for holder in self.other_holders(&now, id.key) {
                    if !former.contains(&holder) {
                        self.send_later(holder, id);
                    }
                }
            })
            .await;
            before = now;
        }
    }

    /// Sends each entry to all its holders. Returns whether all have confirmed.
    async fn send_all(&self) -> bool {
        let topology = self.nodes.cluster().topology();
        let mut confirmations = Confirmations::default();
        let mut has_entries = false;
        self.for_each_id(|id| {
            has_entries = true;
            for holder in self.other_holders(&topology, id.key) {
                self.send_awaited(holder, id, &mut confirmations);
            }
        })
        .await;

        let is_last_node = topology.ring.nodes().is_empty();
        confirmations.all().await && !(has_entries && is_last_node)
    }

    /// Lets the core serve calls between pages.
    async fn for_each_id(&self, mut visit: impl FnMut(Id)) {
        let mut after = None;
        loop {
            let page = self.entries.locked().page(after);
            let Some(last) = page.last() else { return };
            after = Some(last.key());
            for entry in &page {
                visit(id_of(entry));
            }
            tokio::task::yield_now().await;
        }
    }

    /// A reborn node has missed entries, like a new one.
    async fn fetch_for_each_incarnation(&self) {
        let cluster = self.nodes.cluster();
        let mut incarnation = cluster.me();
        let mut sources = Vec::new();
        loop {
            let changed = cluster.changed(); // registers before the view is read
            if incarnation != cluster.me() {
                incarnation = cluster.me();
                sources.clear();
            }

            let mut has_failed = false;
            let has_joined = cluster.phase() != Phase::Joining;
            let active = Vec::from_iter(cluster.topology().view.active().map(|info| info.node));
            for node in active {
                if node.tag == incarnation.tag || sources.len() == SOURCES_MAX || sources.contains(&node) {
                    continue;
                }
                match self.fetch_from(node).await {
                    Ok(()) => sources.push(node),
                    Err(NoAnswer::Older) => {}
                    Err(NoAnswer::Unavailable | NoAnswer::Silent | NoAnswer::Failed | NoAnswer::TooLarge) => {
                        has_failed = true
                    }
                }
            }
            if !sources.is_empty() || (has_joined && !has_failed) {
                let _ = self.first_fetch.set(());
            }

            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep(COPY_RETRY), if has_failed => {}
            }
        }
    }

    async fn fetch_from(&self, source: NodeRef) -> Result<(), NoAnswer> {
        let mut after = None;
        loop {
            let page =
                self.request(source, Request::List { after }, Wait::AtMost(NODE_QUERY_TIMEOUT)).await?;
            let is_last = page.len() < PAGE_LEN;
            after = page.last().map(E::key);
            self.merge(page);
            if is_last {
                return Ok(());
            }
        }
    }
}
