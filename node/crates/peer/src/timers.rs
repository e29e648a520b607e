//! The timers of this crate, with their reasons.

use std::time::Duration;

// QUIC connections.

/// The minimum idle timeout, the last resort for detecting a dead peer. Calls that a cut-off node has forwarded wait
/// this long.
pub(crate) const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(20);
/// Added to the tolerated silence to get a connection's idle timeout. On a flapping link, retransmissions that have
/// backed off may miss a moment in which beats get through.
pub(crate) const IDLE_MARGIN: Duration = Duration::from_secs(10);
/// The QUIC keep-alive interval. Also bounds how long a connection takes to resume after a silence, when
/// retransmissions have backed off to seconds. The [timer](super::runtime) adds up to 100 ms.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(900);
/// The dialling end sends its keep-alive first, which makes the other end's needless.
pub(crate) const DIALLER_KEEP_ALIVE: Duration = Duration::from_millis(800);
/// Timers that are further ahead fire together with the beats.
pub(crate) const EXACT_TIMER_MAX: Duration = Duration::from_millis(700);
/// The initial round-trip estimate, for nodes at one site. With quinn's default of 333 ms, losing a connection's first
/// packet would cost a second.
pub(crate) const INITIAL_RTT: Duration = Duration::from_millis(20);
/// Timeout for a handshake and greeting, at either end.
pub(crate) const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection may stay open after the peer's secret was removed, which usually means that the secret has
/// leaked. Entry nodes retry the in-flight requests over a trusted connection.
pub(crate) const REVOCATION_GRACE: Duration = Duration::from_secs(30);
/// How long a handshake over UDP may take before a tunnel is opened. Allows for three lost Initial packets.
pub(crate) const UDP_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a handshake may take before an echo tests its path.
pub(crate) const ECHO_AFTER: Duration = Duration::from_millis(50);
/// The least time between two echoes to one peer.
pub(crate) const ECHO_INTERVAL: Duration = Duration::from_millis(150);
/// The lateness of a node that has the CPU time it needs.
pub(crate) const USUAL_LATENESS: Duration = Duration::from_millis(20);
/// The longest wait of a late node for an echo. A handshake then still has time to use a tunnel.
pub(crate) const PATIENCE_MAX: Duration = Duration::from_millis(1_200);
/// How much shorter that wait becomes with each beat that is on time.
pub(crate) const PATIENCE_DECAY: Duration = Duration::from_millis(50);
/// How long an answered echo vouches for its path: as long as beats may be unanswered anyway.
pub(crate) const ECHO_VALID_FOR: Duration = Duration::from_millis(300);
/// An answer is awaited for as long as the tunnel that it would make needless.
pub(crate) const ECHO_FORGOTTEN_AFTER: Duration = TUNNEL_HANDSHAKE_TIMEOUT;
/// How often connections are checked and failed replacements are retried.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the requests that a peer serves from memory.
pub(crate) const RPC_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between the pings of a search for a path to a peer.
pub(crate) const PATH_SEARCH_INTERVAL: Duration = Duration::from_millis(200);

// TCP connections and tunnels.

/// Backoff after `accept` fails, usually for lack of file descriptors.
pub(crate) const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// TCP keep-alive settings. A failed host sends no FIN, and is detected after 5 + 3 x 2 s, about as late as by QUIC.
pub(crate) const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
pub(crate) const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout allows for two SYNs, which the kernel sends a second apart.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between attempts to open a tunnel to one peer.
pub(crate) const TUNNEL_RETRY: Duration = Duration::from_secs(1);
/// How often a tunnel's peer is probed, in case UDP works again.
pub(crate) const UDP_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A long handshake timeout, since a stopped process responds only when resumed, and would count abandoned connections
/// as unauthenticated.
pub(crate) const TUNNEL_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

// Lifelines.

/// The mean time between the lifelines that a new node of a large cluster gets.
pub(crate) const LIFELINE_SPACING: Duration = Duration::from_millis(200);
/// Refusals closer together than this count as one.
pub(crate) const REFUSAL_GAP_MIN: Duration = Duration::from_millis(10);
/// Bounds of the exponential backoff after the first delays.
pub(crate) const REDIAL_BACKOFF_MIN: Duration = Duration::from_millis(100);
pub(crate) const REDIAL_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A lifeline must last this long to reset the backoff, so that one that keeps closing is not redialled in a tight
/// loop.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(1);
/// How long requests are held back after a lifeline closes. Proving a death takes about 30 ms; this bounds the delay if
/// the lifeline closed for another reason.
pub(crate) const SUSPECT_FOR: Duration = Duration::from_millis(300);
/// Replaces [`SUSPECT_FOR`] behind a proxy, where only silence reveals a death. Lifelines cut by the proxy reconnect
/// sooner.
pub(crate) const SUSPECT_BEHIND_PROXY_FOR: Duration = Duration::from_secs(2);
