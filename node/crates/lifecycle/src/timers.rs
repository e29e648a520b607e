//! The durations of this crate, with their reasons.

use std::time::Duration;

// Saved states.

/// How long a start waits for a store that does not respond.
pub(crate) const BACKUP_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

// Joining.

/// Timeout for resolving this host's name. DNS may list a new container late, and cache the negative result for 30 s.
pub(crate) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const RESOLVE_RETRY: Duration = Duration::from_millis(500);
/// Timeout for resolving the seeds, which is needed when this host has several addresses.
pub(crate) const SEEDS_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between probes of the seeds; shorter than `VIEW_SETTLED_AFTER`.
pub(crate) const SEED_POLL: Duration = Duration::from_secs(2);
/// The shorter poll interval while joining, when the node is waiting for the result.
pub(crate) const JOINING_SEED_POLL: Duration = Duration::from_millis(500);
/// Time for a seed to answer gossip, which makes a probe needless. Ends before the second poll, however that is rounded.
pub(crate) const FIRST_PROBE_DELAY: Duration = Duration::from_millis(400);
/// Time within which a responsive node should appear in the view; it usually takes under a second.
pub(crate) const JOIN_GRACE: Duration = Duration::from_secs(5);
/// Problems are logged only after this delay: when several nodes start together, many are missing at first.
pub(crate) const SEED_LOG_DELAY: Duration = Duration::from_secs(2);
/// How long a node without seeds waits to be found. Running nodes contact a missing seed every 2 s.
pub(crate) const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a joining node reads gossip, which arrives within milliseconds but signals only changes of live nodes.
pub(crate) const GOSSIP_POLL: Duration = Duration::from_millis(20);
/// Time for further peers to report this node's known incarnations, once the first has.
pub(crate) const LATER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The pause before further peers are asked for this node's known incarnations.
pub(crate) const QUERY_WAVE_PAUSE: Duration = Duration::from_millis(400);
/// The time in which gossip spreads that some of a crowd of new nodes have become active.
pub(crate) const JOIN_TURN: Duration = Duration::from_secs(1);
/// Time for gossip to report other processes with this name. It omits those that ended long ago.
pub(crate) const NAMESAKE_WAIT: Duration = Duration::from_secs(1);
/// An unresponsive process without a new heartbeat for this long has ended. Heartbeats arrive every 200 ms.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// An unresponsive process whose heartbeats continue for this long is alive.
pub(crate) const NAMESAKE_ALIVE_AFTER: Duration = Duration::from_secs(5);
/// Timeout for switching to a higher incarnation. The verdict on the current one takes about 100 ms.
pub(crate) const INCARNATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a new verdict after which heartbeats are not waited for: twenty beats.
pub(crate) const VERDICTS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often nodes ask each other which commands start, and the backoff for a command that does not.
pub(crate) const COMMAND_POLL: Duration = Duration::from_secs(1);
pub(crate) const COMMAND_RETRY_MAX: Duration = Duration::from_secs(15);

// Membership.

/// Resolution of the lease's timers. While nothing is in doubt, the lease ticks only to send beats.
pub(crate) const LEASE_TICK: Duration = Duration::from_millis(20);
/// Refresh interval of the list of watched nodes. A membership change refreshes it immediately.
pub(crate) const LIFELINES_INTERVAL: Duration = Duration::from_secs(1);
/// How often load, room and retired upstreams are synced with gossip. Forwarded responses carry the load too.
pub(crate) const GOSSIP_SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// How often the forgotten nodes are read from gossip: once per round.
pub(crate) const FORGOTTEN_POLL: Duration = Duration::from_millis(200);

// Draining.

/// Gossip lists a new node within this time, as alive or as dead.
pub(crate) const NEWCOMERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Even with a deadline of 0, the other nodes get this long to learn of the drain, or they would report a death.
pub(crate) const DRAIN_NOTICE_TIME: Duration = Duration::from_millis(200);
/// Pause between two rounds of handovers. Held calls wait for the next round.
pub(crate) const HAND_OVER_EVERY: Duration = Duration::from_millis(20);
/// New calls are alternately held and served for this long. The first hold sends them to the next owners of the
/// sessions that move at once. Later ones let a busy session become idle. Entry nodes wait 10 s.
pub(crate) const HOLD_PERIOD: Duration = Duration::from_secs(3);
/// The longest period before the deadline in which new calls are held because they may not finish in time: half of the
/// SDKs' usual timeout.
pub(crate) const LAST_HOLD_MAX: Duration = Duration::from_secs(30);
/// If no session has moved for this long, their heir has restarted or is unreachable. Idle sessions are then left to
/// the verdict on this node, which passes them on as after a crash.
pub(crate) const HANDOVER_STALL_TIME: Duration = Duration::from_secs(10);
/// How often a drain logs what it still waits for.
pub(crate) const DRAIN_LOG_EVERY: Duration = Duration::from_secs(10);
/// Time for killed processes to exit, which normally takes milliseconds.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the admin endpoint to send its last responses, which carry the drain's outcome.
pub(crate) const LAST_RESPONSES_TIMEOUT: Duration = Duration::from_millis(250);

// Replacement in turns.

/// The shortest pause between a node's checks for its turn; longer than a round of queries.
pub(crate) const TURN_POLL: Duration = Duration::from_millis(200);
/// How long an unready node delays another node's turn: the time for restoring its states, plus 30 s for joining. Without a
/// limit, a broken node would block the update that repairs it.
pub(crate) const UNREADY_PEER_WAIT: Duration =
    Duration::from_secs(ringway_state::restoration::WAIT_MAX.as_secs() + 30);
/// How often a process that has left checks that its successor still runs.
pub(crate) const SUCCESSOR_POLL: Duration = Duration::from_secs(1);

// Reloads and maintenance.

/// Retry interval for an invalid file. The error may concern another file that it names, such as a key set written a
/// moment later.
pub(crate) const RELOAD_RETRY: Duration = Duration::from_secs(5);
/// The longest pause between two probes of a new command that does not start.
pub(crate) const PROOF_RETRY_MAX: Duration = Duration::from_secs(60);
/// Backoff between checks whether a removed route is unused. Its last session may live for weeks.
pub(crate) const REMOVED_ROUTE_POLL_MIN: Duration = Duration::from_millis(250);
pub(crate) const REMOVED_ROUTE_POLL_MAX: Duration = Duration::from_secs(15);
/// Minimum interval between warnings about unauthenticated peers.
pub(crate) const PEER_WARN_EVERY: Duration = Duration::from_secs(60);
/// Crashes within this time count together. It spans three of Kubernetes' longest pauses between restarts.
pub(crate) const CRASH_WINDOW: Duration = Duration::from_secs(15 * 60);
/// A node that has run for this long no longer counts as restarting.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(55);
/// How long an exit waits for a disk to forget the crashes.
pub(crate) const CRASH_RECORD_TIMEOUT: Duration = Duration::from_secs(1);
