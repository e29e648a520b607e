//! Limits and counts unauthenticated connections, which get nothing but a handshake.

use quinn::Incoming;
use ringway_http::{CountMap, client_network};
use ringway_runtime::MutexExt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Limit on QUIC connections that have not greeted yet. Each lasts at most 2 s and takes about 50 KB, 13 MB in total.
const PENDING_MAX: usize = 256;
/// The limit per address, so that one client can't use all slots. A node dials three lanes at a time.
const PENDING_PER_ADDRESS_MAX: usize = 64;
/// From this many pending handshakes on, clients must validate their address first (RFC 9000, 8.1.2), so that spoofed
/// addresses cost nothing. That adds one round trip for a peer.
const RETRY_THRESHOLD: usize = 64;

/// The channel on which an authentication failure occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerChannel {
    Datagram,
    Connection,
    Lifeline,
}

impl PeerChannel {
    pub const ALL: [Self; 3] = [Self::Datagram, Self::Connection, Self::Lifeline];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Datagram => "datagram",
            Self::Connection => "connection",
            Self::Lifeline => "lifeline",
        }
    }
}

/// Counts failed attempts, among them those of nodes whose secret file is outdated.
#[derive(Debug, Default)]
pub struct UnauthenticatedPeers {
    failures: [AtomicU64; PeerChannel::ALL.len()],
    last_source: Mutex<Option<SocketAddr>>,
    /// The last address that has offered only other wire versions. Any program can do that.
    pub(super) other_wire_version: watch::Sender<Option<SocketAddr>>,
    pending: Mutex<PendingHandshakes>,
}

#[derive(Debug, Default)]
struct PendingHandshakes {
    all: usize,
    by_address: CountMap<IpAddr>,
}

/// A permit for one unauthenticated connection; released on drop.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    tracker: Arc<UnauthenticatedPeers>,
    address: IpAddr,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut pending = self.tracker.pending.locked();
        pending.all -= 1;
        pending.by_address.decrement(&self.address);
    }
}

impl UnauthenticatedPeers {
    /// Returns the number of authentication failures on this channel.
    pub fn failures(&self, channel: PeerChannel) -> u64 {
        self.failures[channel as usize].load(Ordering::Relaxed)
    }

    pub fn last_source(&self) -> Option<SocketAddr> {
        *self.last_source.locked()
    }

    pub(super) fn record_failure(&self, channel: PeerChannel, from: SocketAddr) {
        self.failures[channel as usize].fetch_add(1, Ordering::Relaxed);
        *self.last_source.locked() = Some(from);
    }

    /// Admits a connection to the handshake, requests address validation, or ignores it. An ignored peer retransmits
    /// its first packet after 60 ms, and so on until a slot is free.
    pub(super) fn admit(self: &Arc<Self>, incoming: Incoming) -> Option<(Incoming, ConnectionSlot)> {
        let address = client_network(incoming.remote_address().ip());
        let is_validated = incoming.remote_address_validated() || !incoming.may_retry();
        match self.try_acquire(address, is_validated) {
            Ok(slot) => Some((incoming, slot)),
            Err(HandshakeRejection::NeedsValidation) => {
                let _ = incoming.retry(); // can't fail: checked above that a retry is allowed
                None
            }
            Err(HandshakeRejection::Full) => {
                incoming.ignore();
                None
            }
        }
    }

    fn try_acquire(
        self: &Arc<Self>,
        address: IpAddr,
        is_validated: bool,
    ) -> Result<ConnectionSlot, HandshakeRejection> {
        let mut pending = self.pending.locked();
        if pending.all >= RETRY_THRESHOLD && !is_validated {
            return Err(HandshakeRejection::NeedsValidation);
        }
        if pending.all >= PENDING_MAX || pending.by_address.get(&address) >= PENDING_PER_ADDRESS_MAX {
            return Err(HandshakeRejection::Full);
        }
        pending.all += 1;
        pending.by_address.increment(address);
        Ok(ConnectionSlot { tracker: self.clone(), address })
    }
}

#[derive(Debug, PartialEq, Eq)]
enum HandshakeRejection {
    NeedsValidation,
    Full,
}

#[cfg(test)]
mod tests;
