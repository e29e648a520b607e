//! Each node sends the changes of its cached lists to the others, and all its entries to a new node.
//!
//! This is no [`Table`](ringway_cluster::table::Table), because the list cache stores, merges and bounds the entries.

use crate::timers::{LIST_BATCH_WINDOW, LIST_RESEND_MAX, LIST_RESEND_MIN};
use proto::id::NodeRef;
use proto::wire::{FRAME_HEAD_LEN, FrameHead, FrameKind, ListsStored, Phase, StoreLists, codec};
use ringway_cluster::queries::{Channel, Nodes, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_merge::ListCache;
use ringway_runtime::Backoff;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Limit on attempts to send an entry, so that a rejected entry does not block the others.
const ATTEMPTS_MAX: usize = 8;

/// One entry of the list cache, in the merge crate's encoding.
#[derive(Serialize, Deserialize)]
pub struct StoreKnownLists(Vec<u8>);

impl Query for StoreKnownLists {
    type Answer = ListsStored;
    const NAME: &'static str = "StoreLists";
    const CHANNEL: Channel = Channel::Frames(FrameKind::StoreLists, StoreLists::TOTAL_LEN_MAX);

    fn encode(&self) -> Option<Vec<u8>> {
        let mut frames = Vec::new();
        let mut parts = self.0.chunks(StoreLists::PART_LEN_MAX).peekable();
        while let Some(part) = parts.next() {
            let message = StoreLists { part: part.to_vec(), has_more: parts.peek().is_some() };
            frames.extend(codec::encode_frame(&message).ok()?);
        }
        Some(frames)
    }

    fn decode(mut frames: &[u8]) -> Option<Self> {
        let mut entry = Vec::new();
        loop {
            let head = FrameHead::read(*frames.first_chunk()?).ok()?;
            let frame = frames.split_off(..FRAME_HEAD_LEN + head.len)?;
            let StoreLists { part, has_more } = codec::read(frame).ok()?;
            entry.extend(part);
            if !has_more {
                return Some(Self(entry));
            }
        }
    }

    fn encode_answer(answer: &ListsStored) -> Option<Vec<u8>> {
        codec::encode_frame(answer).ok()
    }

    fn decode_answer(bytes: &[u8]) -> Option<ListsStored> {
        codec::read(bytes).ok()
    }
}

pub struct ListCopies {
    pub nodes: Nodes,
    pub list_cache: Arc<ListCache>,
}

impl ListCopies {
    /// Runs a sender for each other node. Never returns.
    pub async fn run(self: Arc<Self>) {
        let cluster = self.nodes.cluster();
        let mut topologies = cluster.watch_topology();
        let mut senders = BTreeMap::new();
        loop {
            let topology = topologies.borrow_and_update().clone();
            let mut former = std::mem::take(&mut senders);
            for other in topology.view.nodes() {
                if other.node == cluster.me() || other.phase == Phase::Dead {
                    continue;
                }
                let sender = former.remove(&other.node).unwrap_or_else(|| {
                    let stop = CancellationToken::new();
                    ringway_runtime::spawn(
                        stop.clone().run_until_cancelled_owned(self.clone().send(other.node)),
                    );
                    stop.drop_guard()
                });
                senders.insert(other.node, sender);
            }
            drop(former);
            if topologies.changed().await.is_err() {
                return;
            }
        }
    }

    async fn send(self: Arc<Self>, to: NodeRef) {
        let mut changes = self.list_cache.watch();
        let mut sent = None;
        loop {
            let latest = *changes.borrow_and_update();
            for entry in self.list_cache.export(sent.replace(latest)) {
                let mut backoff = Backoff::new(LIST_RESEND_MIN, LIST_RESEND_MAX);
                for _ in 0..ATTEMPTS_MAX {
                    if self.store_at(to, entry.brief()).await || self.store_at(to, entry.whole()).await {
                        break;
                    }
                    sleep(backoff.next_delay()).await;
                }
            }
            if changes.changed().await.is_err() {
                return;
            }
            sleep(LIST_BATCH_WINDOW).await;
        }
    }

    async fn store_at(&self, node: NodeRef, entry: Vec<u8>) -> bool {
        self.nodes.ask(node, &StoreKnownLists(entry), Wait::AtMost(NODE_QUERY_TIMEOUT)).await.is_ok()
    }
}

impl Responder<StoreKnownLists> for ListCopies {
    async fn respond(&self, StoreKnownLists(entry): StoreKnownLists) -> Option<ListsStored> {
        self.list_cache.import(&entry)?;
        Some(ListsStored {})
    }
}

#[test]
fn long_entry_travels_in_parts() {
    let entry = Vec::from_iter((0..=u8::MAX).cycle().take(2 * StoreLists::PART_LEN_MAX + 1));
    let frames = StoreKnownLists(entry.clone()).encode().expect("each part fits a frame");
    assert_eq!(StoreKnownLists::decode(&frames).map(|query| query.0), Some(entry));
    assert!(StoreKnownLists::decode(&frames[..frames.len() - 1]).is_none());
}
