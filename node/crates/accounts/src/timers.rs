//! The durations of accounts, with their reasons.

use std::time::Duration;

/// How long a node uses an account without reading it again. Changes are announced, so this read only records the use.
pub(crate) const CACHE_TIME: Duration = Duration::from_secs(3_600);
/// How long a change is announced to a silent node, so that the node stops the account's servers. Gossip alone keeps its
/// calls from using the former account.
pub(crate) const ANNOUNCE_TIME: Duration = Duration::from_secs(60);
/// The pause between attempts to announce a change, to save a refresh's result, or to seal accounts again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How long a node keeps a refresh's result that it can't save: enough to repair a cluster.
pub(crate) const SETTLE_TIME_MAX: Duration = Duration::from_secs(3_600);
/// Limit on each of a vendor's name lookup, connection and response. Long, since a refresh without a response costs the
/// user a new login.
pub(crate) const VENDOR_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a writer waits for an account's owner, which may be waiting for the vendor.
pub(crate) const OWNER_WAIT: Duration = VENDOR_TIMEOUT.saturating_mul(4);
/// The pause after a vendor's first failure, which doubles with each further one.
pub(crate) const BACKOFF_MIN_MS: u64 = 1_000;
/// How long users may have to wait after a vendor has recovered.
pub(crate) const BACKOFF_MAX_MS: u64 = 60_000;
/// Limit on a vendor's `Retry-After`, so that a wrong value does not disable an account for good.
pub(crate) const RETRY_AFTER_MAX_MS: u64 = 3_600_000;
/// How long a disconnected account's token is kept for its revocation: enough for a fault on a weekend.
pub(crate) const REVOKE_TIME_MAX_MS: u64 = 3 * 24 * 3_600_000;
/// How long a drain waits for the saves of accounts, after the vendors have answered.
pub(crate) const DRAIN_SAVE_TIME: Duration = Duration::from_secs(20);
/// How long a request waits for a refresh, which then continues alone. Below the SDKs' timeout of a minute.
pub(crate) const RENEWAL_WAIT: Duration = Duration::from_secs(45);
/// A token is refreshed this long before it expires, or after four fifths of a shorter life.
pub(crate) const RENEWAL_LEAD_MS: u64 = 60_000;
/// How often the use of an account is saved, which keeps the account from expiring.
pub(crate) const TOUCH_EVERY_S: u64 = 24 * 3_600;
/// How long a browser stays signed in at the page: enough to create tokens at several vendors.
pub(crate) const VISIT_TIME_S: u64 = 30 * 60;
