//! The callers that operators have blocked.
//!
//! Every node has the whole [table](Table), in memory and in a file. A lifted block stays in it, so that a node which was
//! absent meanwhile does not bring the block back.

use crate::events::now_ms;
use crate::timers::FIRST_BLOCKS_WAIT;
use anyhow::Context;
use foldhash::HashSet;
use proto::id::Principal;
use ringway_cluster::Services;
use ringway_cluster::queries::{Answers, Nodes, Query, Responder, Wait};
use ringway_cluster::table::{Entry, Place, Request, Table};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_cluster::version::Feature;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, SetOnce, watch};
use tokio::task::spawn_blocking;

/// The callers that this node refuses.
pub type BlockedCallers = watch::Receiver<Arc<HashSet<Principal>>>;

/// An operator's latest decision about one caller. This is also the format of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub caller: Principal,
    /// No node may remember the name of a caller whose requests are refused.
    pub name: Option<String>,
    pub is_lifted: bool,
    /// Unix time.
    pub at_ms: u64,
}

impl Entry for Block {
    type Message = Request<Self>;
    const NAME: &'static str = "blocks";
    const SINCE: Feature = Feature::since(0, 9);
    const PLACE: Place = Place::Everywhere;
    const LEN_MAX: usize = 100_000;

    fn key(&self) -> u64 {
        key_of(self.caller)
    }

    fn time(&self) -> u64 {
        self.at_ms
    }

    fn replaces(&self, known: &Self) -> bool {
        (self.at_ms, !self.is_lifted) > (known.at_ms, !known.is_lifted)
    }

    fn is_unused(&self) -> bool {
        self.is_lifted
    }
}

fn key_of(caller: Principal) -> u64 {
    u64::from_le_bytes(*caller.0.first_chunk().expect("16 bytes"))
}

#[derive(Debug)]
pub struct Blocks {
    nodes: Nodes,
    table: Arc<Table<Block>>,
    blocked: watch::Sender<Arc<HashSet<Principal>>>,
    /// Set when a starting node has asked its peers for the blocks that it has missed.
    pub caught_up: Arc<SetOnce<()>>,
    /// `None` if the node has no usable `state_dir`. Locked during a write.
    file: Arc<Mutex<Option<PathBuf>>>,
}

impl Blocks {
    /// # Errors
    /// If the file exists, but can't be read. A node must not start by admitting blocked users.
    pub fn load(nodes: Nodes, file: Option<PathBuf>) -> anyhow::Result<Arc<Self>> {
        let table = Table::new(nodes.clone());
        if let Some(file) = &file {
            table.merge(read_file(file)?);
        }
        let blocks = Self {
            nodes,
            table,
            blocked: watch::Sender::default(),
            caught_up: Arc::default(),
            file: Arc::new(file.into()),
        };
        blocks.apply();
        Ok(blocks.into())
    }

    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add_table(&self.table);
        services.add::<SaveBlock>(self);
    }

    pub fn subscribe(&self) -> BlockedCallers {
        self.blocked.subscribe()
    }

    pub fn is_blocked(&self, caller: Principal) -> bool {
        self.blocked.borrow().contains(&caller)
    }

    /// Returns the blocks in force.
    pub fn list(&self) -> Vec<Block> {
        self.table.all().into_iter().filter(|block| !block.is_lifted).collect()
    }

    /// Blocks a caller at all nodes, or lifts the block. Each node answers whether the change is also on its disk.
    pub async fn set(&self, caller: Principal, name: Option<String>, is_lifted: bool) -> Answers<bool> {
        // The decision must replace the last one, even if another node's clock has dated that too late.
        let earliest_ms = self.table.get(key_of(caller)).first().map_or(0, |known| known.at_ms + 1);
        let block = Block { caller, name, is_lifted, at_ms: now_ms().max(earliest_ms) };
        self.table.put(block.clone()); // keeps sending to the nodes that don't answer now
        self.nodes.ask_all(self, SaveBlock(block), Wait::AtMost(NODE_QUERY_TIMEOUT)).await
    }

    /// Follows the entries that arrive from other nodes. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut changes = self.blocked.subscribe();
        // Apart, so that a disk that hangs delays no block.
        let applying = async {
            loop {
                self.table.changed().await;
                self.apply();
            }
        };
        let saving = async {
            while changes.changed().await.is_ok() {
                self.save().await;
            }
        };
        let catching_up = async {
            if tokio::time::timeout(FIRST_BLOCKS_WAIT, self.table.fetched()).await.is_err() {
                tracing::warn!("no peer has sent the blocked users yet; this node goes by its own list");
            }
            self.apply();
            let _ = self.caught_up.set(());
        };
        tokio::join!(catching_up, applying, saving);
    }

    fn apply(&self) {
        // The table is read under the channel's lock, so that an older list never replaces a newer one.
        self.blocked.send_modify(|blocked| {
            *blocked = Arc::new(self.list().into_iter().map(|block| block.caller).collect());
        });
    }

    /// Returns whether the file has the table.
    async fn save(&self) -> bool {
        let file = self.file.clone().lock_owned().await;
        let blocks = self.table.all();
        let write = move || match &*file {
            // Most clusters have no blocks, and need no file.
            Some(_) if blocks.is_empty() => Ok(true),
            Some(path) => ringway_os::replace_file(path, &serde_json::to_vec(&blocks)?).map(|()| true),
            None => Ok(false),
        };
        let written = spawn_blocking(write).await.map_err(io::Error::other).flatten();
        written.unwrap_or_else(|error| {
            tracing::warn!(%error, "can't store the blocked users in state_dir");
            false
        })
    }
}

/// Returns the path of a node's file.
pub fn file_of(config: &ringway_config::Config) -> PathBuf {
    config.state_folders.parent.join(format!("blocked-{}-{}.json", config.cluster, config.name))
}

pub fn read_file(path: &Path) -> anyhow::Result<Vec<Block>> {
    let read = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.and_then(|json| Ok(serde_json::from_slice(&json)?)),
    };
    read.with_context(|| {
        format!(
            "can't read the blocked users in {}; without that file, only peers tell of them",
            path.display()
        )
    })
}

/// Lets a node apply a decision at once. Answered with whether the node has also written it to disk.
#[derive(Clone, Serialize, Deserialize)]
pub struct SaveBlock(Block);

impl Query for SaveBlock {
    type Answer = bool;
    const NAME: &'static str = "save_block";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Responder<SaveBlock> for Blocks {
    async fn respond(&self, SaveBlock(block): SaveBlock) -> Option<bool> {
        self.table.merge(vec![block]);
        self.apply();
        Some(self.save().await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(is_lifted: bool, at_ms: u64) -> Block {
        Block { caller: Principal([1; 16]), name: Some("ann".into()), is_lifted, at_ms }
    }

    #[test]
    fn later_decision_wins_and_a_block_wins_a_tie() {
        assert!(block(true, 2).replaces(&block(false, 1)) && !block(false, 1).replaces(&block(true, 2)));
        assert!(block(false, 2).replaces(&block(true, 2)) && !block(true, 2).replaces(&block(false, 2)));
    }

    #[test]
    fn stored_format_is_unchanged() {
        let stored =
            r#"[{"caller":[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],"name":"ann","is_lifted":false,"at_ms":7}]"#;
        assert_eq!(serde_json::from_str::<Vec<Block>>(stored).expect("a list"), [block(false, 7)]);
    }
}
