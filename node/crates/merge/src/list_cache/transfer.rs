//! Copies entries between the caches of nodes. The format is JSON, so a new field needs `#[serde(default)]`.

use super::{Entry, ListCache, ListCacheKey};
use crate::encodings;
use crate::list_items::{ListItem, ListItems};
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// An item's key, and its JSON unless it is malformed.
type ItemCopy = (Box<str>, Option<String>);

#[derive(Serialize, Deserialize)]
struct EntryCopy {
    #[serde(rename = "audience")]
    cache_key: [u8; 32],
    age_max: Duration,
    /// The time since the last check. Clocks differ between nodes.
    age: Duration,
    /// The entry's version number. On import, the higher number wins.
    generation: u64,
    start_time: Duration,
    greeting: String,
    lists: [Option<Vec<ItemCopy>>; 4],
    is_doubtful: [bool; 4],
    /// The lists' digests, which stand for omitted `lists`.
    digests: [Option<[u8; 32]>; 4],
    #[serde(default, skip_serializing_if = "Option::is_none")]
    program: Option<u64>,
}

/// An entry to send to another node.
pub struct ExportedEntry(Entry);

impl ExportedEntry {
    /// Encodes the entry with only the digests of its lists. Most callers' lists equal some that the receiver has.
    pub fn brief(&self) -> Vec<u8> {
        encode(&self.0, |_| None)
    }

    pub fn whole(&self) -> Vec<u8> {
        let text = |json: &[u8]| String::from_utf8_lossy(json).into_owned();
        let copy_item = |item: &ListItem| (item.key.clone(), item.json.as_deref().map(text));
        encode(&self.0, |items| Some(items.iter().map(copy_item).collect()))
    }
}

impl ListCache {
    /// Returns a receiver of the number of this node's latest change.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.entries.locked().changes.subscribe()
    }

    /// Returns the entries that this node has changed `since` a change, or else all entries.
    pub fn export(&self, since: Option<u64>) -> impl Iterator<Item = ExportedEntry> + use<> {
        let mut entries: Vec<_> =
            self.entries.locked().by_key.iter().filter_map(|(_, (slot, _))| slot.entry()).collect();
        entries.retain(|entry| {
            let cached = entry.cached.borrow();
            cached.generation > 0 && since.is_none_or(|since| cached.change > since)
        });
        entries.into_iter().rev().map(ExportedEntry)
    }

    /// Stores another node's entry, unless this node has a later one.
    ///
    /// Returns `None` if `json` is not an encoded entry, or omits a list that this node lacks.
    pub fn import(&self, json: &[u8]) -> Option<()> {
        let copy: EntryCopy = serde_json::from_slice(json).ok()?;
        let (initialize_response, session_mode) = encodings::decode_greeting(copy.greeting);

        let mut lists = copy.lists.map(|items| items.map(decode_items));
        let mut entries = self.entries.locked();
        for (list, digest) in lists.iter_mut().zip(copy.digests) {
            if let (None, Some(digest)) = (&list, digest) {
                *list = Some(entries.by_digest.get(&blake3::Hash::from(digest))?.0.clone());
            }
        }

        let entry = entries.get_or_create(ListCacheKey {
            digest: copy.cache_key.into(),
            age_max: copy.age_max,
            program: copy.program,
        });
        entry.cached.send_if_modified(|cached| {
            let is_later = copy.generation > cached.generation;
            if is_later {
                cached.generation = copy.generation;
                cached.start_time = copy.start_time;
                (cached.initialize_response, cached.session_mode) = (initialize_response, session_mode);
                cached.checked = Instant::now().checked_sub(copy.age).unwrap_or(cached.checked);
            }
            let mut has_changed = false;
            for (index, items) in lists.into_iter().enumerate().filter(|(_, items)| items.is_some()) {
                if is_later || cached.lists[index].is_none() {
                    cached.is_doubtful[index] = copy.is_doubtful[index];
                    has_changed |= cached.lists[index].is_some() && cached.lists[index] != items;
                    cached.lists[index] = items;
                }
            }
            has_changed
        });
        entries.store(&entry);
        Some(())
    }
}

fn encode(entry: &Entry, copy_list: impl Fn(&ListItems) -> Option<Vec<ItemCopy>>) -> Vec<u8> {
    let cached = entry.cached.borrow();
    let copy = EntryCopy {
        cache_key: entry.cache_key.digest.into(),
        age_max: entry.cache_key.age_max,
        program: entry.cache_key.program,
        age: cached.checked.elapsed(),
        generation: cached.generation,
        start_time: cached.start_time,
        greeting: encodings::encode_greeting(&cached),
        lists: cached.lists.each_ref().map(|items| copy_list(items.as_ref()?)),
        digests: cached.lists.each_ref().map(|items| Some(items.as_ref()?.digest().into())),
        is_doubtful: cached.is_doubtful,
    };
    drop(cached);
    serde_json::to_vec(&copy).expect("an entry has no maps")
}

fn decode_items(items: Vec<ItemCopy>) -> ListItems {
    let items = items.into_iter().map(|(key, json)| ListItem::new(key, json.map(Into::into)));
    ListItems::new(items.collect(), true)
}
