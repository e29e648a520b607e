//! The timers of this crate, with their reasons.

use std::time::Duration;

// Requests to a store.

/// Timeout for a connection, for a response's head, and for each part of its body.
pub(crate) const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// S3 closes a connection after about 20 idle seconds, and a NAT may forget one without notice.
pub(crate) const IDLE_TIME_MAX: Duration = Duration::from_secs(15);
/// Backoff between the attempts of one request.
pub(crate) const REQUEST_RETRY_MIN: Duration = Duration::from_millis(50);
pub(crate) const REQUEST_RETRY_MAX: Duration = Duration::from_secs(2);

// Deciding which cluster writes.

/// How often a node looks for a new claim.
pub(crate) const CLAIM_POLL: Duration = Duration::from_secs(4);
/// How long a claim waits for an objection: each running node polls twice in this time.
pub(crate) const OBJECTION_TIME: Duration = Duration::from_secs(10);
/// How long a poll proves that no other cluster has begun to write.
pub(crate) const POLL_VALIDITY: Duration = Duration::from_secs(8);
/// How often the register's objects are listed. Asking for the next number misses a record that something else has removed.
pub(crate) const LIST_INTERVAL: Duration = Duration::from_secs(60);

// Uploads.

/// The minimum time before a commit is deleted. If a writer has seen the tip within this time, a successful write
/// proves that its commit is the new tip, and the writer needs no list request.
pub(crate) const COMMIT_LIFETIME_MIN: Duration = Duration::from_secs(30);
/// How often a node looks for due uploads, normally and while a flush waits for them.
pub(crate) const SCAN_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const FLUSH_SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node checks that its earlier uploads have not vanished with their bucket.
pub(crate) const IDENTITY_INTERVAL: Duration = Duration::from_secs(60);
/// Backoff after a failure of the whole store, and of one state's upload. A repair must show within a minute.
pub(crate) const UPLOAD_RETRY_MIN: Duration = Duration::from_millis(500);
pub(crate) const STORE_RETRY_MAX: Duration = Duration::from_secs(4);
pub(crate) const STATE_RETRY_MAX: Duration = Duration::from_secs(45);
/// How often a state is checked while an alert is due for it, since an operator may remove the cause elsewhere.
pub(crate) const ALERT_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// How often a state's snapshots are checked for lost objects.
pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
