//! The timers of this crate, with their reasons.

use proto::wire::Ms;
use socket2::TcpKeepalive;
use std::time::Duration;

// Finding and checking replicas.

/// Bounds for a DNS record's TTL. Querying early is cheap, since the network's resolver caches the record.
pub(crate) const TTL_MIN: Duration = Duration::from_secs(1);
pub(crate) const TTL_MAX: Duration = Duration::from_secs(5);
/// Ends a query to a name server that does not respond.
pub(crate) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a probe connection, which normally takes one round trip.
pub(crate) const ADDRESS_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time, A records alone suffice, since some name servers never respond to AAAA queries.
pub(crate) const AAAA_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for a name's first resolution.
pub(crate) const FIRST_RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a failed resolution. The previous addresses stay in use.
pub(crate) const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause between health checks, and the time that a server has for each.
pub(crate) const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a replica keeps its clients after its first unanswered check or connection, which has itself waited for 3 s or
/// more. HAProxy's default checks move the clients of a paused server after 10 to 12 s.
pub(crate) const PAUSE_TIME_MAX: proto::wire::Ms = 10_000;
/// The pause between two probes in that time, for attempts that fail at once.
pub(crate) const PAUSE_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often a replica that is no longer listed is probed.
pub(crate) const UNLISTED_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Probe timeout, long enough for one lost SYN.
pub(crate) const UNLISTED_PROBE_TIMEOUT: Duration = Duration::from_millis(1_250);
/// A server that loses two new sessions within this time counts as failing for as long again. No success can clear it,
/// because some requests reach the right worker process by chance.
pub(crate) const SESSION_LOSS_WINDOW: Ms = 60_000;
/// The time in which a server must answer beside idle connections. One that can't is blocked for this long.
pub(crate) const LIFELINE_TEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between connections to a server that bears no lifeline. Most servers take longer to restart.
pub(crate) const LIFELINE_PAUSE: Duration = Duration::from_millis(500);

// Connections.

/// Connect timeout. A listening server accepts within a round trip, while a dead host never responds.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keepalive, which preserves NAT entries and detects a dead host after 15 + 9 x 5 = 60 s.
pub(crate) const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(9);
/// Detects a dead host while data is unacknowledged, when TCP sends no keepalives.
pub(crate) const RETRANSMISSION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a forbidden tunnel is not tried again. The proxy may have blocked the host only temporarily.
pub(crate) const TUNNEL_RETRY_AFTER: Duration = Duration::from_secs(30);
/// Time between two runs, so that rejected requests can't flood a token's issuer.
pub(crate) const HEADERS_COMMAND_PAUSE: Duration = Duration::from_secs(1);
/// A connection with a login is closed after one to two times this idle time, and its client then logs in again. IIS
/// closes idle connections after 2 minutes.
pub(crate) const LOGIN_IDLE_TIME: Duration = Duration::from_secs(60);
/// How often an unused connection is checked, to measure the server's idle timeout.
pub(crate) const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Idle time after which a connection with streams gets a PING.
pub(crate) const PING_AFTER: Duration = Duration::from_secs(20);
/// Idle time between further PINGs until the next response. gRPC-style servers allow one per 5 minutes.
pub(crate) const PING_AGAIN_AFTER: Duration = Duration::from_secs(310);
/// Timeout for a PING's acknowledgement. It is long because a tool may block the server's event loop; TCP detects dead
/// hosts sooner.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(60);
/// Backoff between a request's attempts to get an HTTP/2 stream.
pub(crate) const STREAM_BACKOFF_MIN: Duration = Duration::from_millis(10);
pub(crate) const STREAM_BACKOFF_MAX: Duration = Duration::from_millis(320);
