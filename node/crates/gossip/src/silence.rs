//! Makes all nodes stop listing a departed node at the same time.
//!
//! chitchat counts a node's silence from when it first hears of the node, so each newcomer would list the departed
//! nodes for another full period, and pass them on to the next newcomer. A message therefore ends with the silence of
//! each node in its digest. Versions before 0.5.0 ignore these bytes.

use crate::timers::LISTED_FOR;
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Encodes and decodes gossip messages, and tracks how long each node in them has been silent.
#[derive(Default)]
pub(super) struct SilenceCodec {
    nodes: BTreeMap<ChitchatId, Listing>,
}

struct Listing {
    heartbeat: u64,
    /// When the node stops being listed, unless its heartbeat advances.
    until: Instant,
}

impl SilenceCodec {
    /// Encodes a message without the nodes that have been silent for too long.
    pub(super) fn encode(&mut self, mut message: ChitchatMessage) -> anyhow::Result<Vec<u8>> {
        let (ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. }) = &mut message
        else {
            return Ok(message.serialize_to_vec());
        };
        let now = Instant::now();
        let mut entries = read_digest(digest)?;
        self.nodes.retain(|id, _| entries.contains_key(id));

        let mut silences_s = Vec::with_capacity(entries.len());
        entries.retain(|id, entry| {
            let silence = self.observe(id, entry.heartbeat, Duration::ZERO, now);
            let is_listed = silence < LISTED_FOR;
            silences_s.extend(is_listed.then_some(silence.as_secs() as u16));
            is_listed
        });
        if entries.len() < self.nodes.len() {
            *digest = write_digest(&entries)?;
        }

        let mut bytes = message.serialize_to_vec();
        if silences_s.iter().any(|silence_s| *silence_s > 0) {
            bytes.extend(silences_s.into_iter().flat_map(u16::to_le_bytes));
        }
        Ok(bytes)
    }

    pub(super) fn decode(&mut self, mut bytes: &[u8]) -> anyhow::Result<ChitchatMessage> {
        let mut message = ChitchatMessage::deserialize(&mut bytes)?;
        let (ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. }) = &mut message
        else {
            return Ok(message);
        };
        let now = Instant::now();
        let mut entries = read_digest(digest)?;
        let mut silences_s = bytes.as_chunks().0.iter().copied().map(u16::from_le_bytes);
        for (id, entry) in &entries {
            let silence = Duration::from_secs(silences_s.next().unwrap_or(0).into());
            self.observe(id, entry.heartbeat, silence, now);
        }

        // chitchat would respond with the whole state of each node that the peer has stopped listing.
        let listed_count = entries.len();
        for (id, _) in self.nodes.iter().filter(|(_, listing)| listing.until <= now) {
            entries.entry(id.clone()).or_insert(DigestEntry::UP_TO_DATE);
        }
        if entries.len() > listed_count {
            *digest = write_digest(&entries)?;
        }
        Ok(message)
    }

    /// Records that `heartbeat` is at least `age` old. Returns the node's silence, up to [`LISTED_FOR`].
    fn observe(&mut self, id: &ChitchatId, heartbeat: u64, age: Duration, now: Instant) -> Duration {
        let until = now + LISTED_FOR.saturating_sub(age);
        let listing = self.nodes.entry(id.clone()).or_insert(Listing { heartbeat, until });
        if heartbeat > listing.heartbeat || (heartbeat == listing.heartbeat && until < listing.until) {
            *listing = Listing { heartbeat, until };
        }
        LISTED_FOR.saturating_sub(listing.until.saturating_duration_since(now))
    }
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
mod tests;
