//! The durations of this crate, with their reasons.

use std::time::Duration;

/// Backoff after `accept` fails, as it does while the process is out of file descriptors.
pub(crate) const DNS_ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Timeout for receiving one query and sending its response.
pub(crate) const DNS_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often heartbeats are read for DNS answers: twice per gossip round.
pub(crate) const DNS_ROSTER_POLL: Duration = Duration::from_millis(100);
