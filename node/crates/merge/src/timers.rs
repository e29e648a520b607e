//! Every duration of this crate, with its reason.

use std::time::Duration;

// Waiting for members.

/// Some clients list tools only once, so the default is most of the 10 s that the least patient of them allow.
pub(crate) const LIST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(8);
/// How long a stalled member is waited for, in case it has recovered.
pub(crate) const STALLED_WAIT: Duration = Duration::from_millis(50);
/// How long a request waits for a member that may own its name or URI. Most clients give up after a minute.
pub(crate) const OWNER_TIMEOUT: Duration = Duration::from_secs(30);
/// Ends a fetch for which no request waits any longer. A member's process may have to start first.
pub(crate) const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a result waits for the members' resource lists, which may show that its links need no mark.
pub(crate) const LISTS_WAIT: Duration = Duration::from_millis(250);
/// How long a request waits for a repeated `server/discover` of a known member.
pub(crate) const RECHECK_WAIT: Duration = Duration::from_millis(500);
/// Timeout for one `server/discover`. The member's `start_timeout` usually ends an attempt sooner.
pub(crate) const DISCOVER_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait for a JSON result. After this time the response becomes an event stream, whose comments keep
/// proxies from closing the connection.
pub(crate) const JSON_WAIT: Duration = Duration::from_secs(15);

// Ages of cached data. Members need not announce changes, and a closed member can't.

/// How long a member's capabilities, lists and stalls count without asking the member again.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(60);
/// The age for the lists of a closed stdio member, since asking starts a process.
pub(crate) const STDIO_AGE_MAX: Duration = Duration::from_secs(3_600);
/// How long caller-independent information about a member is cached.
pub(crate) const FACT_AGE_MAX: Duration = Duration::from_secs(600);
/// When a failed and a successful prefetch are repeated. Each starts two processes.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(3_600);
pub(crate) const RENEW_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// How long a node keeps the lists of a caller without a session, who never says that it has left.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(600);

// A member's session.

/// Ends the prefetch of a list that waits for input from a client.
pub(crate) const PREFETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a prefetch may delay the member's first use.
pub(crate) const PREFETCH_WAIT: Duration = Duration::from_secs(1);
/// How long the first call waits for the member to ask for roots, for the client to answer, and for the member to apply
/// the answer. MCP has no message that says when a server is ready.
pub(crate) const ROOTS_REQUEST_WAIT: Duration = Duration::from_millis(500);
pub(crate) const ROOTS_ANSWER_WAIT: Duration = Duration::from_secs(3);
pub(crate) const ROOTS_APPLY_WAIT: Duration = Duration::from_millis(200);
/// Backoff between attempts to open a member. A request that needs the member starts the next attempt at once.
pub(crate) const OPEN_PAUSE_MIN: Duration = Duration::from_secs(1);
pub(crate) const OPEN_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Backoff between attempts to open a member's stream.
pub(crate) const LISTEN_PAUSE_MIN: Duration = Duration::from_millis(250);
pub(crate) const LISTEN_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A session or stream that lasted this long resets its backoff.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Timeout for a message that needs no work from the member's server.
pub(crate) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause between the pings that keep a member without a stream alive.
pub(crate) const PING_PAUSE_MAX: Duration = Duration::from_secs(300);
/// How long the running calls of a removed member may take.
pub(crate) const REMOVAL_WAIT: Duration = Duration::from_secs(600);
/// How long a member's calls and notifications may be delayed by a log level or a pong that is sent to it.
pub(crate) const BLOCKING_MESSAGE_WAIT: Duration = Duration::from_secs(5);
/// How long `logging/setLevel` waits for the members. Slower members still receive the request.
pub(crate) const SET_LEVEL_WAIT: Duration = Duration::from_secs(1);

// Calls.

/// Backoff between attempts to resume the stream of a call.
pub(crate) const RESUME_PAUSE_MIN: Duration = Duration::from_millis(100);
pub(crate) const RESUME_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a call may stay silent before it gets a ticket for resuming it. Faster calls need no ticket.
pub(crate) const SILENT_AFTER: Duration = Duration::from_millis(50);
/// How long a stream is read after its response. A stream that is read to its end leaves a reusable connection.
pub(crate) const LINGER_TIME: Duration = Duration::from_secs(1);
/// How long a member may still respond to a cancelled request.
pub(crate) const CANCEL_GRACE: Duration = Duration::from_secs(5);
