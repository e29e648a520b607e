//! The timers of this crate, with their reasons.

use std::time::Duration;

/// Timeout of a whole exchange with an issuer.
pub(crate) const FETCH_TIME_MAX: Duration = Duration::from_secs(5);
/// Bounds how long a revoked key stays valid. New keys are fetched on demand.
pub(crate) const FETCH_EVERY: Duration = Duration::from_secs(5 * 60);
/// Retry interval after a failed fetch.
pub(crate) const FETCH_RETRY: Duration = Duration::from_secs(10);
/// How often an unknown key may cause a fetch after the first burst.
pub(crate) const REFILL_EVERY: Duration = Duration::from_secs(10);
/// The issuer may have withdrawn a saved key meanwhile. Tokens from before an outage rarely last longer than this.
pub(crate) const SAVED_KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long an issuer's endpoints are cached. Issuers rarely move them.
pub(crate) const ENDPOINTS_TTL: Duration = Duration::from_secs(10 * 60);
/// Bounds how long a redirect URI stays valid after a client has removed it from its metadata document.
pub(crate) const CLIENT_DOCUMENT_TTL: Duration = Duration::from_secs(10 * 60);
