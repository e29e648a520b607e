//! Encodes chitchat's messages with the [table](NodeTable)'s heartbeats in their digests.
//!
//! chitchat counts a node's silence from when it first hears of the node, so each newcomer would list the departed
//! nodes for another full period, and pass them on to the next newcomer. A message therefore ends with the silence of
//! each node in its digest.

use crate::table::NodeTable;
use crate::timers::LISTED_FOR;
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Encodes a message without the nodes that have been silent for too long.
pub(super) fn encode(mut message: ChitchatMessage, table: &mut NodeTable) -> anyhow::Result<Vec<u8>> {
    let (ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. }) = &mut message else {
        return Ok(message.serialize_to_vec());
    };
    let now = Instant::now();
    let mut entries = read_digest(digest)?;
    let mut silences_s = Vec::with_capacity(entries.len());
    entries.retain(|id, entry| {
        let heartbeat = table.heartbeat_mut(id, now);
        entry.heartbeat = heartbeat.value();
        let silence = heartbeat.silence(now);
        let is_listed = silence < LISTED_FOR;
        silences_s.extend(is_listed.then_some(silence.as_secs() as u16));
        is_listed
    });
    *digest = write_digest(&entries)?;

    let mut bytes = message.serialize_to_vec();
    if silences_s.iter().any(|silence_s| *silence_s > 0) {
        bytes.extend(silences_s.into_iter().flat_map(u16::to_le_bytes));
    }
    Ok(bytes)
}

/// Encodes a `Syn` that lists no node. A node answers it, and learns nothing of the sender's cluster.
pub(super) fn encode_anonymous(cluster_id: String) -> anyhow::Result<Vec<u8>> {
    Ok(ChitchatMessage::Syn { cluster_id, digest: write_digest(&BTreeMap::new())? }.serialize_to_vec())
}

pub(super) fn processes(digest: &impl Serializable) -> anyhow::Result<Vec<ChitchatId>> {
    Ok(read_digest(digest)?.into_keys().collect())
}

/// Adds a received message's heartbeats to the table. `trailer` has the bytes that follow the message.
pub(super) fn observe(
    mut message: ChitchatMessage,
    trailer: &[u8],
    table: &mut NodeTable,
) -> anyhow::Result<ChitchatMessage> {
    let (ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. }) = &mut message else {
        return Ok(message);
    };
    let now = Instant::now();
    let mut entries = read_digest(digest)?;
    let mut silences_s = trailer.as_chunks().0.iter().copied().map(u16::from_le_bytes);
    for (id, entry) in &entries {
        let silence = Duration::from_secs(silences_s.next().unwrap_or(0).into());
        table.heartbeat_mut(id, now).observe(entry.heartbeat, silence, now);
    }

    // chitchat would respond with the whole state of each node that the peer has stopped listing.
    let listed_count = entries.len();
    for (id, _) in table.heartbeats().filter(|(_, heartbeat)| heartbeat.silence(now) >= LISTED_FOR) {
        entries.entry(id.clone()).or_insert(DigestEntry::UP_TO_DATE);
    }
    if entries.len() > listed_count {
        *digest = write_digest(&entries)?;
    }
    Ok(message)
}

/// Returns a message that only tells chitchat the table's heartbeats.
pub(super) fn heartbeat_report(table: &NodeTable) -> anyhow::Result<ChitchatMessage> {
    let entries = table.heartbeats().map(|(id, heartbeat)| {
        (id.clone(), DigestEntry { heartbeat: heartbeat.value(), ..DigestEntry::UP_TO_DATE })
    });
    Ok(ChitchatMessage::SynAck { digest: write_digest(&entries.collect())?, delta: Default::default() })
}

/// A node in chitchat's digest, which is accessible only through its encoding.
struct DigestEntry {
    heartbeat: u64,
    last_gc_version: u64,
    max_version: u64,
}

impl DigestEntry {
    /// Is no sign of life, and asks for no changes.
    const UP_TO_DATE: Self = Self { heartbeat: 0, last_gc_version: 0, max_version: u64::MAX };
}

fn read_digest(digest: &impl Serializable) -> anyhow::Result<BTreeMap<ChitchatId, DigestEntry>> {
    let bytes = digest.serialize_to_vec();
    let bytes = &mut bytes.as_slice();
    let mut entries = BTreeMap::new();
    for _ in 0..u16::deserialize(bytes)? {
        let id = ChitchatId::deserialize(bytes)?;
        let mut next = || u64::deserialize(bytes);
        entries
            .insert(id, DigestEntry { heartbeat: next()?, last_gc_version: next()?, max_version: next()? });
    }
    Ok(entries)
}

fn write_digest<D: Deserializable>(entries: &BTreeMap<ChitchatId, DigestEntry>) -> anyhow::Result<D> {
    let mut bytes = u16::try_from(entries.len())?.serialize_to_vec();
    for (id, entry) in entries {
        id.serialize(&mut bytes);
        for number in [entry.heartbeat, entry.last_gc_version, entry.max_version] {
            number.serialize(&mut bytes);
        }
    }
    D::deserialize(&mut bytes.as_slice())
}

#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn repeated_heartbeat_does_not_restart_the_silence() {
    let id = |port| ChitchatId::new("node", 1, ([127, 0, 0, 1], port).into());
    let syn = |heartbeat| {
        let entry = DigestEntry { heartbeat, last_gc_version: 0, max_version: 1 };
        let digest = write_digest(&[(id(1), entry)].into()).expect("a digest");
        ChitchatMessage::Syn { cluster_id: String::new(), digest }
    };
    let mut table = NodeTable::new(id(2));
    for (heartbeat, is_listed) in [(5, true), (5, true), (5, false), (6, true)] {
        let received = observe(syn(heartbeat), &[], &mut table).expect("a message");
        let sent = encode(received, &mut table).expect("a message");
        assert_eq!(sent.starts_with(&syn(heartbeat).serialize_to_vec()), is_listed);
        table.advance_own_heartbeat();
        tokio::time::sleep(LISTED_FOR / 2).await;
    }
}
