//! The memory that callers without sessions have used.
//!
//! Such a caller has no owner, so every node keeps all entries, and the later of two entries wins. An entry changes once
//! for each process. A new incarnation copies the entries from its disk and from its peers, so they outlast a rollout.

use crate::remote::{self, RemoteRequest};
use crate::timers::{CALLER_RECORD_WAIT, CALLER_RECORDS_WRITE_PAUSE};
use proto::id::{NodeRef, Principal, RouteId, Tag};
use proto::wire::{MemoryUse, StateId};
use ringway_mcp::memory::MemoryRecord;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use ringway_state::States;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;
use std::{fs, io};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

/// Beyond this many entries, of about 80 bytes each, the oldest tenth is dropped.
const ENTRIES_MAX: usize = 100_000;
/// The entries in one answer, at about 160 bytes of JSON each.
const PAGE_LEN: usize = 256;
/// How many peers a new incarnation copies from. One of them may be new too.
const SOURCES_MAX: usize = 3;

/// A hash of a route and a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CallerKey(u64);

impl CallerKey {
    pub(crate) fn new(state_name: RouteId, caller: Principal, session: Option<StateId>) -> Self {
        let session = session.map_or([0; 16], |id| id.0);
        let hash = blake3::hash(&[&state_name.0.to_le_bytes()[..], &caller.0, &session].concat());
        Self(u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes")))
    }

    /// Returns the key of the entry that names the node with a caller's unsaved home.
    pub(super) fn of_home(route: RouteId, caller: Principal) -> Self {
        Self::new(route, caller, Some(StateId([0xff; 16])))
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    key: CallerKey,
    /// Unix time in milliseconds, raised above the previous entry's if necessary.
    version: u64,
    used: MemoryUse,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Get(CallerKey),
    Put(Entry),
    List { after: Option<CallerKey> },
}

#[derive(Debug)]
pub(crate) struct CallerMemory {
    states: Arc<States>,
    entries: Mutex<BTreeMap<CallerKey, Entry>>,
    changed: Notify,
}

impl CallerMemory {
    pub(crate) fn new(states: &Arc<States>) -> Arc<Self> {
        Arc::new(Self { states: states.clone(), entries: Mutex::default(), changed: Notify::new() })
    }

    /// Returns a caller's record, which holds `assumed` until a use is stored.
    pub(super) fn record(self: &Arc<Self>, key: CallerKey, assumed: MemoryUse) -> Box<dyn MemoryRecord> {
        Box::new(CallerRecord { table: self.clone(), key, assumed })
    }

    pub(super) fn known_node(&self, key: CallerKey) -> Option<Tag> {
        self.get(key)?.used.node
    }

    pub(crate) fn answer(&self, request: Request) -> Vec<Entry> {
        match request {
            Request::Get(key) => Vec::from_iter(self.get(key)),
            Request::Put(entry) => {
                self.merge([entry]);
                Vec::new()
            }
            Request::List { after } => {
                let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
                self.entries.locked().range(range).take(PAGE_LEN).map(|(_, entry)| *entry).collect()
            }
        }
    }

    /// Keeps the entries across restarts. Never returns.
    pub(crate) async fn run(&self, cluster: &str) {
        let path = self.states.store().root().join(file_name(cluster));
        tokio::join!(self.keep_on_disk(path.into()), self.copy_from_peers());
    }

    async fn keep_on_disk(&self, path: Arc<Path>) {
        if self.states.store().is_volatile {
            return;
        }
        let file = path.clone();
        if let Ok(Ok(json)) = spawn_blocking(move || fs::read(file)).await {
            self.merge(serde_json::from_slice::<Vec<Entry>>(&json).unwrap_or_default());
        }
        loop {
            self.changed.notified().await;
            let entries = Vec::from_iter(self.entries.locked().values().copied());
            let file = path.clone();
            if let Ok(Err(error)) = spawn_blocking(move || write(&file, &entries)).await {
                tracing::info!(%error, "can't record in state_dir which servers the callers have used");
            }
            tokio::time::sleep(CALLER_RECORDS_WRITE_PAUSE).await;
        }
    }

    pub(crate) async fn copy_from_peers(&self) {
        let network = self.states.network();
        let mut incarnation = network.me().node;
        let mut sources = Vec::new();
        loop {
            let changed = network.changed();
            if incarnation != network.me().node {
                incarnation = network.me().node;
                sources.clear();
            }
            for peer in network.others() {
                let is_needed =
                    sources.len() < SOURCES_MAX && peer.is_active && !sources.contains(&peer.node);
                if is_needed && self.copy_from(peer.node).await.is_some() {
                    sources.push(peer.node);
                }
            }
            changed.await;
        }
    }

    async fn copy_from(&self, peer: NodeRef) -> Option<()> {
        let mut after = None;
        loop {
            let request = RemoteRequest::CallerMemory(Request::List { after });
            let page: Vec<Entry> = remote::ask(&self.states, peer, &request).await?;
            after = page.get(PAGE_LEN - 1).map(|last| last.key);
            self.merge(page);
            if after.is_none() {
                return Some(());
            }
        }
    }

    async fn exchange(&self, request: Request) {
        let answers = remote::ask_all::<Vec<Entry>>(
            &self.states,
            RemoteRequest::CallerMemory(request),
            CALLER_RECORD_WAIT,
        )
        .await;
        self.merge(answers.into_iter().flat_map(|(_, entries)| entries));
    }

    fn get(&self, key: CallerKey) -> Option<Entry> {
        self.entries.locked().get(&key).copied()
    }

    fn merge(&self, received: impl IntoIterator<Item = Entry>) {
        let mut entries = self.entries.locked();
        for entry in received {
            if entries.get(&entry.key).is_none_or(|known| known.version < entry.version) {
                entries.insert(entry.key, entry);
                self.changed.notify_one();
            }
        }
        if entries.len() > ENTRIES_MAX {
            let mut versions = Vec::from_iter(entries.values().map(|entry| entry.version));
            let (_, oldest_kept, _) = versions.select_nth_unstable(ENTRIES_MAX / 10);
            entries.retain(|_, entry| entry.version >= *oldest_kept);
        }
    }
}

fn file_name(cluster: &str) -> String {
    format!("caller-memory-{:.8}.json", blake3::hash(cluster.as_bytes()).to_hex().as_str())
}

/// Several nodes of a cluster may share the file, so each process has its own temporary one.
fn write(path: &Path, entries: &[Entry]) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).recursive(true).create(path.with_file_name(""))?;
    let temporary = path.with_extension(std::process::id().to_string());
    fs::write(&temporary, serde_json::to_vec(entries)?)?;
    fs::rename(temporary, path)
}

struct CallerRecord {
    table: Arc<CallerMemory>,
    key: CallerKey,
    assumed: MemoryUse,
}

impl CallerRecord {
    fn known(&self) -> MemoryUse {
        self.table.get(self.key).map_or(self.assumed, |entry| entry.used)
    }
}

impl MemoryRecord for CallerRecord {
    fn load(&self, current: MemoryUse) -> BoxFuture<'_, MemoryUse> {
        boxed(async move {
            // The previous process's node may not have known this node yet.
            if self.known().generation != current.generation {
                Box::pin(self.table.exchange(Request::Get(self.key))).await;
            }
            self.known()
        })
    }

    fn store(&self, used: MemoryUse) -> BoxFuture<'_, ()> {
        boxed(async move {
            if self.known().is_equivalent(used) {
                return;
            }
            let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
            let version = self.table.get(self.key).map_or(now_ms, |known| now_ms.max(known.version + 1));
            let entry = Entry { key: self.key, version, used };
            self.table.merge([entry]);
            Box::pin(self.table.exchange(Request::Put(entry))).await;
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_state::test_util::dummy_states;

    #[tokio::test]
    async fn later_entry_wins_and_keeps_its_stored_form() {
        let json = r#"[{"key":7,"version":2,"used":{"generation":5,"node":1,"loss":"Everything","has_helpers":false}}]"#;
        let stored: Vec<Entry> = serde_json::from_str(json).expect("entries");
        let table = CallerMemory::new(&dummy_states());
        table.merge([stored[0], Entry { version: 1, used: MemoryUse::default(), ..stored[0] }]);
        assert_eq!(serde_json::to_string(&table.answer(Request::List { after: None })).expect("JSON"), json);
    }

    /// After a change, nodes would not find the entries that 0.7.0 has stored.
    #[test]
    fn file_and_keys_keep_their_names() {
        let (route, caller) = (RouteId(4), Principal([1; 16]));
        assert_eq!(file_name("ringway"), "caller-memory-8397ea79.json");
        assert_eq!(CallerKey::new(route, caller, None), CallerKey(0x442f_548c_712a_16ae));
        assert_eq!(CallerKey::of_home(route, caller), CallerKey(0x6c29_3b0c_250a_acd1));
    }

    #[tokio::test]
    async fn full_table_drops_its_oldest_entries() {
        let table = CallerMemory::new(&dummy_states());
        let last = ENTRIES_MAX as u64;
        table.merge((0..=last).map(|version| Entry {
            key: CallerKey(version),
            version,
            used: MemoryUse::default(),
        }));
        assert_eq!([0, last / 2, last].map(|key| table.get(CallerKey(key)).is_some()), [false, true, true]);
    }
}
