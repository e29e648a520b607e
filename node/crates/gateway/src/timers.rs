//! The durations of this crate, with their reasons.

use std::time::Duration;

// Shared by several modules.

/// How often gauges and status reports are updated; shorter than the usual scrape interval.
pub const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failed request counts as a problem. A success can't end the problem, since only some calls may fail.
pub const FAILURE_WINDOW: Duration = Duration::from_secs(60);

/// How long a failure is compared with later attempts. A small team's attempts are minutes apart.
pub const ATTEMPTS_KEPT_MS: u64 = 15 * 60_000;
/// Backoff between the checks of a route. With [`CHECK_TIMEOUT`], a repair shows within [`FAILURE_WINDOW`].
pub(crate) const CHECK_PAUSE_MIN: Duration = Duration::from_secs(5);
pub(crate) const CHECK_PAUSE_MAX: Duration = REOPEN_PAUSE_MAX;
/// Timeout for a check's session and list, besides a process's start. Allows for an HTTP server's cold start.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Backoff before a stream is requested again. The minimum is what servers usually ask clients to wait.
pub(crate) const REOPEN_PAUSE_MIN: Duration = Duration::from_secs(1);
pub(crate) const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Timeout for a request that no client's disconnect can cancel, such as the DELETE of an upstream session.
pub(crate) const DETACHED_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

// Client connections.

/// An empty accept queue doubles its length this often, which restores its full length in a second.
pub(crate) const BACKLOG_GROW_EVERY: Duration = Duration::from_millis(125);
/// The accept queue must stay non-empty this long before an overload begins. TCP retries dropped handshakes after a
/// second, all at once. With a shorter time, those retries could start the next overload on a node that can serve them.
pub(crate) const OVERLOADED_AFTER: Duration = Duration::from_secs(1);
/// The longest time that a burst keeps a short queue from emptying. A burst can refill such a queue many times, because
/// clients connect faster than even an idle node accepts them.
pub(crate) const BURST_TIME_MAX: Duration = Duration::from_millis(500);
/// Backoff after `accept` fails, which it does immediately while the process is out of file descriptors.
pub(crate) const ACCEPT_RETRY: Duration = Duration::from_millis(50);
/// TCP keepalive detects a dead client after 30 s, so that a sleeping laptop does not hold its session.
pub(crate) const TCP_PROBE_AFTER: Duration = Duration::from_secs(15);
pub(crate) const TCP_PROBE_EVERY: Duration = Duration::from_secs(5);
/// Time for a client that connected just before the port closed to send its request.
pub(crate) const ACCEPT_GRACE: Duration = Duration::from_millis(100);
/// Separates an HTTP/2 response from the reset of its unfinished request. curl 7 loses a response that it reads together
/// with that reset.
pub(crate) const REFUSED_UPLOAD_RESET_DELAY: Duration = Duration::from_millis(250);
/// Interval and timeout of HTTP/2 pings, which detect clients that vanish without closing.
pub(crate) const HTTP2_PING_TIME: Duration = Duration::from_secs(20);
/// When the port closes, a connection that is in its TLS handshake or was just used gets this long to send a request.
pub(crate) const PORT_CLOSE_GRACE: Duration = Duration::from_secs(1);
/// The pause before looking again at an incomplete PROXY header, which is rare: balancers send it in one segment.
pub(crate) const PROXY_HEADER_POLL: Duration = Duration::from_millis(20);
/// Timeout for sending a connection's rejection, and again for draining the client's input.
pub(crate) const REJECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait from a request's first byte to its last. Slower requests go to hyper, where the regular timeouts apply.
pub(crate) const PARTIAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a close a request may arrive that the client sent before it saw the close.
pub(crate) const CLOSE_CROSSING_TIME: Duration = Duration::from_millis(300);
/// How soon an idle connection notices that a reload has shortened its timeout.
pub(crate) const LIMITS_REREAD_INTERVAL: Duration = Duration::from_secs(60);
/// Time for a slotless connection's task to read pending data before it may be closed, since closing with unread data
/// resets it. Accepting pauses meanwhile, which allows up to 50,000 rejections per second.
pub(crate) const EVICTED_READ_GRACE: Duration = Duration::from_millis(20);
/// Limit on draining a rejected body, which lets a client that is still sending see the response.
pub(crate) const DISCARDING_TIME_MAX: Duration = Duration::from_secs(5);
/// Time for the client to close after the upstream has closed its half, and for a plain HTTP server to send something
/// after the client has. Matches Linux's `tcp_fin_timeout`.
pub(crate) const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a WebSocket's frame in progress and its closing handshake, when a drain ends it.
pub(crate) const WEBSOCKET_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// No request overtakes one that has waited this long, so that patient clients are served during an overload too.
pub(crate) const OVERTAKEN_TIME_MAX: Duration = Duration::from_secs(2);

// Event streams.

/// Interval between keep-alive comments, as in rmcp's server. Proxies close idle connections after 60 s, and Node's
/// fetch after 300 s.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// How long a client that can resume waits for a response's head before it gets a stream. Servers refuse faster than this.
pub(crate) const STREAM_DELAY: Duration = Duration::from_secs(1);
/// The longest such wait, for a server that refuses slowly. Below the 60 s of proxies.
pub(crate) const STREAM_DELAY_MAX: Duration = Duration::from_secs(45);
/// How long one late refusal delays a route's streams. Longer than a token lives.
pub(crate) const LATE_REFUSAL_MEMORY: Duration = Duration::from_secs(24 * 3_600);

/// How long an issued id keeps its replica without a request: as long as a typical "remember me".
pub(crate) const ISSUED_ID_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3_600);
/// How long a node uses its result for a key. Each new search also renews the key's binding.
pub(crate) const BINDING_CACHE_TIME: Duration = Duration::from_secs(20);
/// How often a node finds the replicas to watch for the callers of other nodes. It watches those of its own at once.
pub(crate) const CALLER_SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How long `status` names a key with nearly all calls after the calls have ceased.
pub(crate) const CROWDING_MEMORY: Duration = Duration::from_secs(5 * 60);
/// How long a stream that may end before its session stays open while it can't be resumed: that of an HTTP+SSE client,
/// or of a merged route's member.
pub(crate) const STANDALONE_OUTAGE_MAX: Duration = Duration::from_secs(60);
/// How long a pending call's stream stays open: the router's 10 s for finding the new owner, plus 5 s from the first
/// response to an attempt.
pub(crate) const CALL_OUTAGE_MAX: Duration = Duration::from_secs(15);
pub(crate) const CALL_RETRY_WINDOW: Duration = Duration::from_secs(5);
/// How long a stream displaced by a newer request stays open. Its connection is usually dead, which is detected after
/// 30 s ([`TCP_PROBE_AFTER`]). Two live clients would otherwise displace each other every second.
pub(crate) const DISPLACED_TIME: Duration = Duration::from_secs(60);
/// The longest pause before a server is asked again for a session's notification stream. 10,000 waiting sessions then
/// make about 900 attempts a second.
pub(crate) const NOTIFICATION_PAUSE_MAX: Duration = Duration::from_secs(15);
/// How long after its pause a failed stream counts as awaited: the time to find its owner, and for a repair.
pub(crate) const STREAM_OUTAGE_GRACE: Duration = Duration::from_secs(2 * ROUTING_TIME.as_secs());
/// Backoff between attempts to reattach a client's stream.
pub(crate) const REATTACH_PAUSE_MIN: Duration = Duration::from_millis(250);
pub(crate) const REATTACH_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After this long, even without events, a resumed stream counts as stable and its next loss as a new outage.
pub(crate) const STREAM_STABLE_AFTER: Duration = Duration::from_secs(5);
/// Backoff for re-requesting a resumed call. Some servers, such as server-everything, replay their stored events but
/// send no later ones.
pub(crate) const REPLAY_PAUSE_MIN: Duration = Duration::from_secs(2);
pub(crate) const REPLAY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// Clients reconnect after a second, and a refresh takes a few more at a slow issuer.
pub(crate) const PARKED_STREAM_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a displaced reader's request may still get a response before it is cancelled and the next is sent. With two
/// pending GETs, the Python SDK serves neither.
pub(crate) const DISPLACED_GRACE: Duration = Duration::from_millis(250);
/// How long a 409 is retried. After that the other reader is not this node's: a former owner closes its connections
/// when its lease ends (1.2 s), and a vanished one is detected by the upstream itself, or never.
pub(crate) const CONFLICT_TIME_MAX: Duration = Duration::from_secs(4);
/// Backoff after a 409: 12 attempts in all.
pub(crate) const CONFLICT_PAUSE_MIN: Duration = Duration::from_millis(5);
pub(crate) const CONFLICT_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time for an upstream to notice a closed connection: a few round trips and one turn of a busy event loop. rmcp 3.9
/// gives an earlier reader a stream without events.
pub(crate) const CLOSE_NOTICE_TIME: Duration = Duration::from_millis(25);
/// Timeout for connecting to the node that serves a subscription.
pub(crate) const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often subscriptions check whether their replicas have changed.
pub(crate) const REPLICA_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Stretches that interval in a large cluster, so that a node sends at most 50 queries per second.
pub(crate) const REPLICA_QUERY_PAUSE: Duration = Duration::from_millis(20);
/// How long the acknowledgement waits for all replicas. A replica that subscribes later counts as a gap.
pub(crate) const GATHER_TIME_MAX: Duration = Duration::from_secs(2);
/// How long a subscription lasts without a source: enough to redeploy a server.
pub(crate) const SUBSCRIPTION_OUTAGE_MAX: Duration = Duration::from_secs(300);
/// The longest pause between attempts to subscribe.
pub(crate) const RESUBSCRIBE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Timeout for an acknowledgement. A child process may have to start first.
pub(crate) const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(30);

// HTTP+SSE clients.

/// How long a POST waits for its message's outcome before it gets 202. Some clients send one message at a time and time
/// out after 5 s; a missing session is usually detected at once.
pub(crate) const SSE_POST_WAIT: Duration = Duration::from_secs(1);
/// Timeout for a sent reply to appear on the client's stream, besides the time for a takeover. A client may read slowly.
pub(crate) const SSE_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval for ending a session whose owner runs a call or lacks a lease. The owner may change meanwhile.
pub(crate) const SSE_END_RETRY: Duration = Duration::from_secs(1);
/// How long a starting node holds its callers' requests while no peer tells it who is blocked. After that, it goes by its disk.
pub(crate) const FIRST_BLOCKS_WAIT: Duration = Duration::from_secs(10);
/// When operators see a call that has no result yet. Younger ones would crowd out the ended calls of a busy cluster.
pub(crate) const PENDING_SHOWN_AFTER: Duration = Duration::from_secs(1);

/// How long an HTTP+SSE client can still get the reply to a call that it has cancelled. Some servers send an error at
/// once, and others leave the response open forever.
pub(crate) const CANCELLED_REPLY_WAIT: Duration = Duration::from_secs(5);
/// How long a session survives without a reader: [`STANDALONE_OUTAGE_MAX`], plus time for the last attempt.
pub(crate) const UNREAD_TIME_MAX: Duration = Duration::from_secs(75);
/// How long read messages are retained. A broken connection between nodes is detected after 10 s of silence.
pub(crate) const OUTBOX_RETENTION: Duration = Duration::from_secs(15);
/// Delay of a session's handover after each reply, since cutting the stream would lose a message still in transit to
/// the client.
pub(crate) const IN_TRANSIT_GRACE: Duration = Duration::from_millis(250);

// Routing.

/// How long a request may wait for its owner, unless a takeover can take longer, and for its session's repair
/// (docs/clients.md#error--31001).
pub(crate) const ROUTING_TIME: Duration = Duration::from_secs(10);
/// If a node rejects a forwarded request after this long, the request gets a new [`ROUTING_TIME`], once.
pub(crate) const LONG_FORWARD: Duration = Duration::from_secs(3);
/// Backoff between decisions; a cluster change ends a pause at once. The first pause is about as long as a session's
/// handover.
pub(crate) const ROUTING_PAUSE_MIN: Duration = Duration::from_millis(5);
pub(crate) const ROUTING_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Timeout for a cancellation, or another message whose client has left. Outlasts the search for a session's owner,
/// which takes up to 15 s.
pub(crate) const CANCEL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a call that has timed out waits for the error of its stdio server's host, which answers at once if it can.
pub(crate) const HOST_ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Timeout for another node to count a rate-limited call. After that this node counts it.
pub(crate) const CALL_COUNT_TIMEOUT: Duration = Duration::from_millis(200);

// Kept calls.

/// How long a node remembers that a call has run, after it has dropped the response.
pub(crate) const OUTCOME_RETENTION: Duration = Duration::from_secs(600);
/// How often a call of a session that this node has lost is checked for its end.
pub(crate) const KEPT_CALL_POLL: Duration = Duration::from_millis(250);
/// How long a node holds a query for the next part of a response. Below the shortest timeout of such a query.
pub(crate) const CALL_POLL_TIME: Duration = Duration::from_secs(5);
/// How long a drain waits for a client whose stream was cut short. Clients resume after 1 s. Shorter than the time for
/// which a drain holds new calls, so that a session whose client drops every stream can still move.
pub(crate) const RESUME_TIME: Duration = Duration::from_millis(2_500);

// Opening sessions.

/// Deadline over all nodes. Exceeds [`OPEN_TIMEOUT`], but gives SDK clients the reason before they give up at 30 s.
pub(crate) const CLUSTER_OPEN_TIMEOUT: Duration = Duration::from_secs(28);
/// Delay before other nodes are tried too. Exceeds [`OPEN_QUEUE_TIME_MAX`], so that a session stays in its queue.
pub(crate) const NODE_HEDGE_DELAY: Duration = Duration::from_secs(10);
/// A request that would wait longer is rejected at once. Clients wait 30 to 60 s for a response, and the upstream needs
/// some of that.
pub(crate) const OPEN_QUEUE_TIME_MAX: Duration = Duration::from_secs(8);
/// Delay before the next replica is tried in parallel. Servers usually respond within milliseconds; a slower one is
/// deprioritized while it is overdue. The tenth replica is tried after 9 s, before clients give up (30 s).
pub(crate) const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// A replica that takes longer to open a session is marked as failed. Servers that start on their first request take 1
/// to 3 s.
pub(crate) const SLOW_OPEN_TIME: Duration = Duration::from_secs(5);
/// Timeout for `initialize` over HTTP. Slow servers take 20 s, and clients should get an error before they give up at
/// 30 s.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for a translated session at a server that can also be used without one.
pub(crate) const OPTIONAL_TRANSLATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a bridged HTTP server's first response.
pub(crate) const HTTP_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `server/discover` waits for a probe. The Python SDK gives up after 10 s.
pub(crate) const DISCOVER_TIMEOUT: Duration = Duration::from_secs(8);

// Keeping and repairing sessions.

/// A session counts as idle after this long without a request: longer than an agent thinks between two calls.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(60);
/// Pause between two batches of work on many sessions, so that others get the table's lock.
pub(crate) const BATCH_PAUSE: Duration = Duration::from_millis(1);
/// Changes within this window are sent as one batch.
pub(crate) const RECORD_BATCH_WINDOW: Duration = Duration::from_millis(2);
/// Poll interval for resending unacknowledged messages.
pub(crate) const RECORD_RESEND_POLL: Duration = Duration::from_millis(200);
/// A forwarded request states a wait of at least this length, for the refusals after a loss. Their hold covers
/// shorter waits.
pub(crate) const REPORTED_WAIT_MIN: Duration = Duration::from_millis(20);
/// Longest wait for a standby before the client gets its new session. A session without a standby is better than none.
pub(crate) const STANDBY_WAIT: Duration = Duration::from_millis(200);
/// How long a new owner waits for an unreachable node's copy, or for a newer copy than one that it has.
pub(crate) const RECORD_FETCH_PATIENCE: Duration = Duration::from_millis(400);
/// How often a sleeping session with a listener looks for room for its server.
pub(crate) const ROOM_POLL: Duration = Duration::from_secs(1);
/// How long a stream stays silent after its server has failed to start, before it asks again.
pub(crate) const FAILED_START_PAUSE: Duration = Duration::from_secs(1);
/// How long a session waits for its new stdio server to accept the log level and subscriptions. The server may first
/// want an answer from the client, which it reaches only after this wait.
pub(crate) const SETTINGS_WAIT: Duration = Duration::from_secs(5);
/// The longest pause after a failed start.
pub(crate) const WAKE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Timeout for the rest of a handshake after the server has started.
pub(crate) const MCP_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a ping. Longer than balancers wait for a server (Traefik 30 s, nginx 60 s).
pub(crate) const PING_TIME_MAX: Duration = Duration::from_secs(75);
/// Timeout for a brief ping, after which the upstream counts as silent.
pub(crate) const BRIEF_PING_TIME_MAX: Duration = Duration::from_secs(2);
/// Pause before sessions are listed again because one was moving between owners, which takes milliseconds.
pub(crate) const RELIST_PAUSE: Duration = Duration::from_millis(50);
/// Interval between scans for idle sessions; small compared to any sensible timeout.
pub const SWEEP_EVERY: Duration = Duration::from_secs(5);

// Saved states.

/// How often the records of sessions with state are saved, and the backoff for a state's cleanup.
pub(crate) const STATE_SYNC_EVERY: Duration = Duration::from_secs(1);
pub(crate) const STATE_END_RETRY_MAX: Duration = Duration::from_secs(30);
/// How long ending a session waits for its state's cleanup, which then continues in the background.
pub(crate) const STATE_END_WAIT: Duration = Duration::from_secs(2);
/// Timeout for a stopped server's state to close. The server has 5 s to exit.
pub(crate) const STATE_CLOSE_WAIT: Duration = Duration::from_secs(8);

// Membership.

/// How often a node checks whether it can serve, and the backoff for reopening its client port.
pub(crate) const OUTAGE_POLL: Duration = Duration::from_millis(100);
pub(crate) const REBIND_PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a node with the shortest lease keeps its port open while parked. This covers a network outage of 7 s.
pub(crate) const PARKED_PORT_MAX: Duration = Duration::from_secs(6);
/// How long a joining node keeps its port open. A node without reachable seeds starts a cluster after 10 s.
pub(crate) const JOINING_PORT_MAX: Duration = Duration::from_secs(15);
/// The period over which event streams are ended, so that their clients do not all reconnect at once.
pub(crate) const STREAMS_END_OVER: Duration = Duration::from_millis(500);

// Draining.

/// Time for the drain to reach the other nodes: three gossip rounds.
pub(crate) const GOSSIP_TIME: Duration = Duration::from_millis(600);
/// After this long without a request, balancers have stopped sending: they check /readyz about once a second.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The longest time for which the client port stays open, for balancers that have not noticed the drain yet.
pub(crate) const DRAINING_PORT_MAX: Duration = Duration::from_secs(5);
/// The time from the start of a drain by which all endless streams have been ended.
pub(crate) const STREAMS_OPEN_MAX: Duration = Duration::from_secs(15);
/// Average interval between ending two streams, since their clients reconnect and load the upstreams. Shorter if they
/// would not all end in time.
pub(crate) const END_STREAM_EVERY: Duration = Duration::from_millis(250);
/// How often a drain counts the servers' open work, which can expire without an event.
pub(crate) const OPEN_WORK_POLL: Duration = Duration::from_millis(50);
/// Time for another node to announce its drain's end and close its connections. Each last step takes [`GOSSIP_TIME`].
pub const DRAIN_END_WAIT: Duration = Duration::from_secs(2);

// Reloads and maintenance.

/// Minimum interval between events about one replica, to damp flapping.
pub(crate) const REPLICA_EVENT_PAUSE: Duration = Duration::from_secs(10);

// The lists of merged routes' members.

/// Delay before sending, so that lists which were fetched together are sent in one batch.
pub(crate) const LIST_BATCH_WINDOW: Duration = Duration::from_millis(10);
/// Backoff between attempts to send lists to a node.
pub(crate) const LIST_RESEND_MIN: Duration = Duration::from_millis(200);
pub(crate) const LIST_RESEND_MAX: Duration = Duration::from_secs(30);
/// The time that other nodes get to send their lists before this node prefetches any.
pub(crate) const PREFETCH_DELAY: Duration = Duration::from_secs(1);
/// How often unchanged routes are checked for missing or old lists.
pub(crate) const PREFETCH_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// How long prefetching lists may delay a new node's readiness. Worth waiting for, since some agents never refresh
/// their first list of tools.
pub(crate) const WARM_UP_MAX: Duration = Duration::from_secs(20);
