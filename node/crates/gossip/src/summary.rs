//! The datagram that nodes send in place of chitchat's digest: two fingerprints, and one byte for each listed node.
//!
//! Heartbeats follow a common logical clock, so a byte can hold how far a node's heartbeat lags behind the sender's. A
//! late or replayed summary thus repeats old values, and is no sign of life.

use chitchat::{Deserializable, Serializable};
use std::net::SocketAddr;

/// No other control datagram starts with this byte.
const SUMMARY_BYTE: u8 = 0xfe;
/// Keeps a summary within one datagram. Larger clusters send several.
pub(super) const LAGS_MAX: usize = 1_024;
/// Stands for a lag that does not fit.
pub(super) const NO_LAG: u8 = u8::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ViewFingerprint {
    /// Of the listed nodes' ids.
    pub(super) nodes: u64,
    /// Of the versions of their states.
    pub(super) states: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Summary<'a> {
    /// The advertised address.
    pub(super) sender: SocketAddr,
    pub(super) fingerprint: ViewFingerprint,
    pub(super) heartbeat: u64,
    /// The number of listed nodes before the first one in `lags`.
    pub(super) offset: u16,
    pub(super) lags: &'a [u8],
}

impl<'a> Summary<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64 + self.lags.len());
        bytes.push(SUMMARY_BYTE);
        self.sender.serialize(&mut bytes);
        for number in [self.fingerprint.nodes, self.fingerprint.states, self.heartbeat] {
            number.serialize(&mut bytes);
        }
        self.offset.serialize(&mut bytes);
        bytes.extend(self.lags);
        bytes
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let bytes = &mut bytes.strip_prefix(&[SUMMARY_BYTE])?;
        let sender = SocketAddr::deserialize(bytes).ok()?;
        let mut next = || u64::deserialize(bytes).ok();
        let fingerprint = ViewFingerprint { nodes: next()?, states: next()? };
        let heartbeat = next()?;
        let offset = u16::deserialize(bytes).ok()?;
        Some(Self { sender, fingerprint, heartbeat, offset, lags: bytes })
    }
}

#[test]
fn format_is_stable_and_damage_is_harmless() {
    let fingerprint = ViewFingerprint { nodes: 1, states: 2 };
    let summary =
        Summary { sender: ([10, 0, 0, 1], 7).into(), fingerprint, heartbeat: 3, offset: 4, lags: &[5] };
    let numbers = [1, 2, 3].map(u64::to_le_bytes).concat();
    let bytes = [&[0xfe, 4, 10, 0, 0, 1, 7, 0][..], &numbers, &[4, 0, 5]].concat();
    assert_eq!(summary.encode(), bytes);
    assert_eq!(Summary::decode(&bytes), Some(summary));

    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..10_000 {
        let mut damaged = bytes.clone();
        damaged[random.usize(..bytes.len())] = random.u8(..);
        damaged.truncate(random.usize(..=bytes.len()));
        assert!(Summary::decode(&damaged).is_none_or(|summary| summary.encode() == damaged));
    }
}
