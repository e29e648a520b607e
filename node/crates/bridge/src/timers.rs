//! The timers of this crate, with their reasons.

use std::time::Duration;

// Sessions and their streams.

/// How long a notification may wait for its receiver to read.
pub(crate) const NOTIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the response head waits for the server to accept a call. Servers do so either within milliseconds or when
/// the tool finishes.
pub(crate) const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the response head of a call without events waits for a refusal. Shorter than the 5 s that an entry node
/// allows for a repeated attempt to resume.
pub(crate) const REFUSAL_WAIT: Duration = Duration::from_secs(3);
/// Timeout for the response to `initialize`. The members' own timeouts usually end it sooner.
pub const MERGED_START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an abandoned start is retained after its timeout. Clients retry within seconds.
pub(crate) const ABANDONED_START_GRACE: Duration = Duration::from_secs(60);
/// Idle time before a comment, as in rmcp's server. Proxies close idle connections after 60 s, Node's fetch after 300
/// s.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long the server may still respond after a cancellation.
pub(crate) const CANCEL_GRACE: Duration = Duration::from_secs(5);
/// A reader that is stalled for this long is disconnected if it blocks others. It can resume.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long requests wait for a client that has never opened the standalone stream. No message says that a client
/// won't open it; those that do, open it right after the handshake.
pub(crate) const LISTENER_TIMEOUT: Duration = Duration::from_secs(30);

// Clients without sessions.

/// How long the response head is delayed for the server's first message. An error within this time gets its own HTTP
/// status.
pub(crate) const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to cache that a caller's server needs sessions, instead of starting one to probe again. It expires since the
/// server may be replaced.
pub(crate) const NEEDS_SESSION_TTL: Duration = Duration::from_secs(600);

// Servers of the HTTP+SSE transport.

/// Timeout from the GET to the `endpoint` event, which servers send immediately.
pub(crate) const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long later messages wait for `notifications/initialized` to be accepted, since the server may reject them
/// before.
pub(crate) const INITIALIZED_TIMEOUT: Duration = Duration::from_secs(10);

// Servers without sessions.

/// The pause after a round without questions, with which a server postpones a call.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// How long the requests of a task may fail in a row, as while its server restarts.
pub(crate) const TASK_OUTAGE_MAX: Duration = Duration::from_secs(60);
pub(crate) const TASK_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for cancelling a task whose client has left.
pub(crate) const TASK_CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long calls may take to pass on the last responses of a server that has exited.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stream is read after its response. Only a stream that has ended leaves its connection reusable.
pub(crate) const STREAM_END_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client's request waits for the server's acknowledgement. The subscription continues either way.
pub(crate) const ACKNOWLEDGEMENT_WAIT: Duration = Duration::from_secs(1);
/// The longest pause between attempts to subscribe.
pub(crate) const LISTEN_PAUSE_MAX: Duration = Duration::from_secs(30);
