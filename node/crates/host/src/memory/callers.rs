//! The memory that callers without sessions have used.
//!
//! Such a caller has no owner, so every node keeps all entries, and the later of two entries wins. An entry changes once
//! for each process, and is renewed while its caller is active. A new incarnation copies the entries from its disk and from its peers, so they outlast a rollout.

use crate::timers::{CALLER_RECORD_WAIT, CALLER_RECORDS_WRITE_PAUSE_MAX, WRITE_PAUSE_PER_CALLER_RECORD};
use proto::id::{Principal, RouteId, Tag};
use proto::wire::MemoryUse;
use ringway_cluster::queries::{Channel, Nodes, Query};
use ringway_cluster::table::{Entry, Message, Place, Request, Table};
use ringway_decisions::ring::Position;
use ringway_mcp::memory::MemoryRecord;
use ringway_runtime::awake::timeout;
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::Store;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// How often an active caller's entry is renewed within its lifetime. An entry outlives that by one such interval.
const RENEWALS: u64 = 8;

/// A hash of a route and a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CallerKey(u64);

impl CallerKey {
    /// Returns the key of the entry that names the process that a caller has used.
    pub(crate) fn new(state_name: RouteId, caller: Principal) -> Self {
        Self::hash(state_name, caller, [0; 16])
    }

    /// Returns the key of the entry that names the node with a caller's unsaved home.
    pub(super) fn of_home(route: RouteId, caller: Principal) -> Self {
        Self::hash(route, caller, [0xff; 16])
    }

    /// Returns the key of the entry that names the node of an affinity key.
    pub(super) fn of_position(route: RouteId, position: Position) -> Self {
        Self::hash(route, Principal(u128::from(position.0).to_le_bytes()), [0xfe; 16])
    }

    fn hash(route: RouteId, caller: Principal, kind: [u8; 16]) -> Self {
        let hash = blake3::hash(&[&route.0.to_le_bytes()[..], &caller.0, &kind].concat());
        Self(u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes")))
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CallerUse {
    key: CallerKey,
    /// Unix time in milliseconds, raised above the previous entry's if necessary.
    version: u64,
    used: MemoryUse,
}

impl Entry for CallerUse {
    type Message = CallerMemoryRequest;
    const NAME: &'static str = "CallerMemory";
    const PLACE: Place = Place::Everywhere;
    /// An entry takes about 150 bytes.
    const LEN_MAX: usize = 100_000;

    fn key(&self) -> u64 {
        self.key.0
    }

    fn time(&self) -> u64 {
        self.version
    }
}

/// The table's messages, as 0.8.0 sends and expects them.
#[derive(Serialize, Deserialize)]
pub enum CallerMemoryRequest {
    Get(u64),
    Put(CallerUse),
    List { after: Option<u64> },
}

impl Query for CallerMemoryRequest {
    type Answer = Vec<CallerUse>;
    const NAME: &'static str = CallerUse::NAME;
    const CHANNEL: Channel = Channel::Link;
}

impl Message<CallerUse> for CallerMemoryRequest {
    const ENTRIES_MAX: usize = 1;

    fn from_request(request: Request<CallerUse>) -> Option<Self> {
        Some(match request {
            Request::Find(key) => Self::Get(key),
            Request::Store(entries) => Self::Put(*entries.first()?),
            Request::List { after } => Self::List { after },
        })
    }

    fn into_request(self) -> Request<CallerUse> {
        match self {
            Self::Get(key) => Request::Find(key),
            Self::Put(entry) => Request::Store(vec![entry]),
            Self::List { after } => Request::List { after },
        }
    }
}

#[derive(Debug)]
pub(crate) struct CallerMemory {
    /// Inactive until the node has a stdio route.
    pub(crate) table: Arc<Table<CallerUse>>,
    /// Set once the file has been read. Locked during a write.
    file: Mutex<Option<Arc<Path>>>,
}

impl CallerMemory {
    pub(crate) fn new(nodes: Nodes) -> Self {
        Self { table: Table::inactive(nodes), file: Mutex::default() }
    }

    /// Returns a caller's record, which is forgotten once the caller has been away for `lifetime`.
    pub(crate) fn record(&self, key: CallerKey, lifetime: Duration) -> Box<dyn MemoryRecord> {
        Box::new(self.caller_record(key, lifetime))
    }

    pub(super) fn caller_record(&self, key: CallerKey, lifetime: Duration) -> CallerRecord {
        let lifetime_ms = lifetime.as_millis().try_into().unwrap_or(u64::MAX);
        CallerRecord { table: self.table.clone(), key, lifetime_ms, renew_at_ms: AtomicU64::new(0) }
    }

    pub(super) fn known_node(&self, key: CallerKey) -> Option<Tag> {
        self.table.get(key.0).first()?.used.node
    }

    /// Keeps the entries across restarts. Returns only if there is no disk.
    pub(crate) async fn keep_on_disk(&self, store: &Store, cluster: &str) {
        if store.is_volatile {
            return;
        }
        let path = Arc::<Path>::from(store.root().join(file_name(cluster)));
        let file = path.clone();
        if let Ok(Ok(json)) = spawn_blocking(move || fs::read(file)).await {
            self.table.merge(serde_json::from_slice(&json).unwrap_or_default());
        }
        *self.file.lock().await = Some(path);
        loop {
            self.table.changed().await;
            let pause = WRITE_PAUSE_PER_CALLER_RECORD * self.save().await;
            tokio::time::sleep(pause.min(CALLER_RECORDS_WRITE_PAUSE_MAX)).await;
        }
    }

    /// Writes all entries to disk, and returns their number. A node without such callers creates no file.
    pub(crate) async fn save(&self) -> u32 {
        let file = self.file.lock().await;
        let (entries, Some(path)) = (self.table.all(), file.clone()) else { return 0 };
        let count = entries.len() as u32;
        if count > 0
            && let Ok(Err(error)) = spawn_blocking(move || write(&path, &entries)).await
        {
            tracing::info!(%error, "can't record in state_dir which servers the callers have used");
        }
        count
    }
}

fn file_name(cluster: &str) -> String {
    format!("caller-memory-{:.8}.json", blake3::hash(cluster.as_bytes()).to_hex().as_str())
}

/// Several nodes of a cluster may share the file, so each process has its own temporary one.
fn write(path: &Path, entries: &[CallerUse]) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).recursive(true).create(path.with_file_name(""))?;
    let temporary = path.with_extension(std::process::id().to_string());
    fs::write(&temporary, serde_json::to_vec(entries)?)?;
    fs::rename(temporary, path)
}

pub(super) struct CallerRecord {
    table: Arc<Table<CallerUse>>,
    key: CallerKey,
    lifetime_ms: u64,
    renew_at_ms: AtomicU64,
}

impl CallerRecord {
    fn entry(&self) -> Option<CallerUse> {
        let entry = *self.table.get(self.key.0).first()?;
        entry.is_alive(self.lifetime_ms, now_ms()).then_some(entry)
    }

    pub(super) fn known(&self) -> MemoryUse {
        self.entry().map(|entry| entry.used).unwrap_or_default()
    }

    fn next_entry(&self, known: Option<&CallerUse>, used: MemoryUse) -> CallerUse {
        let version = now_ms().max(known.map_or(0, |known| known.version + 1));
        CallerUse { key: self.key, version, used }
    }
}

impl CallerUse {
    fn is_alive(&self, lifetime_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.version) <= lifetime_ms.saturating_add(lifetime_ms / RENEWALS)
    }
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

impl MemoryRecord for CallerRecord {
    fn load(&self, current: MemoryUse) -> BoxFuture<'_, MemoryUse> {
        boxed(async move {
            // The previous process's node may not have known this node yet.
            if self.known().generation != current.generation {
                let _ = Box::pin(timeout(CALLER_RECORD_WAIT, self.table.refresh(self.key.0))).await;
            }
            self.known()
        })
    }

    fn peek(&self) -> Option<MemoryUse> {
        Some(self.known())
    }

    fn store(&self, used: MemoryUse) -> BoxFuture<'_, ()> {
        boxed(async move {
            if self.known().is_equivalent(used) {
                return;
            }
            let confirmations = self.table.update(self.key.0, |known| Some(self.next_entry(known, used)));
            let _ = timeout(CALLER_RECORD_WAIT, confirmations.all()).await;
        })
    }

    fn keep_alive(&self) {
        let (now_ms, interval_ms) = (now_ms(), self.lifetime_ms / RENEWALS);
        if now_ms < self.renew_at_ms.load(Relaxed) {
            return;
        }
        let mut written_ms =
            self.entry().filter(|entry| entry.used.is_used()).map_or(now_ms, |entry| entry.version);
        if now_ms.saturating_sub(written_ms) >= interval_ms {
            self.table.update(self.key.0, |known| Some(self.next_entry(known, known?.used)));
            written_ms = now_ms;
        }
        self.renew_at_ms.store(written_ms.saturating_add(interval_ms), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_entry_wins_and_keeps_its_stored_form() {
        let json = r#"[{"key":7,"version":2,"used":{"generation":5,"node":1,"loss":"Everything","has_helpers":false}}]"#;
        let stored: Vec<CallerUse> = serde_json::from_str(json).expect("entries");
        let earlier = CallerUse { version: 1, used: MemoryUse::default(), ..stored[0] };
        assert!(stored[0].replaces(&earlier) && !earlier.replaces(&stored[0]));
        assert_eq!(serde_json::to_string(&stored).expect("JSON"), json);
    }

    /// After a change, nodes would not find the entries that 0.7.0 has stored.
    #[test]
    fn file_and_keys_keep_their_names() {
        let (route, caller) = (RouteId(4), Principal([1; 16]));
        assert_eq!(file_name("ringway"), "caller-memory-8397ea79.json");
        assert_eq!(CallerKey::new(route, caller), CallerKey(0x442f_548c_712a_16ae));
        assert_eq!(CallerKey::of_home(route, caller), CallerKey(0x6c29_3b0c_250a_acd1));
    }
}
