//! One replica of a route: its connections, load and health. Updated after each request, and read when a replica is
//! chosen.

use super::discovery::is_host_name;
use super::health_check::CheckAnswer;
use super::http::HttpClient;
use super::http::credentials::Credentials;
use super::http::dial::{ResolvedAddress, is_proxied, proxy_hint};
use super::reachability::{LastError, Reachability};
use super::remote::RemoteNode;
use super::visitors::Visitors;
use crate::timers::SESSION_LOSS_WINDOW;
use arc_swap::ArcSwapOption;
use prometheus_client::metrics::histogram::Histogram;
use proto::id::{Tag, UpstreamTag};
use proto::wire::{Ms, ReplicaState};
use ringway_config::{ServerAddress, Upstream, WEIGHT_DEFAULT};
use ringway_decisions::link::{OUTAGE_TIMEOUT, Observation};
use ringway_http::cookies::Cookies;
use ringway_http::headers::Headers;
use ringway_os::clock;
use ringway_runtime::cores::PerCore;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// How long a replica that failed to open a session gets no new ones. It then gets one as a trial, and its full share
/// if that succeeds.
const COOLDOWN_MS: Ms = 10_000;

/// Replaces an abandoned address in a session's record. Connecting to it always fails.
pub const UNREACHABLE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// One server of a route. Timestamps are from [`clock::now`], and 0 means unset.
#[derive(Debug, derive_more::Display)]
#[display("{}", self.name.local())]
pub struct Replica {
    /// Identifies the server. The current settings are in `http`.
    pub upstream: Upstream,
    /// The resolved address, or `None` if the replica stands for the configured URL itself.
    pub address: Option<SocketAddr>,
    /// Whether only this host reaches the replica.
    pub is_local: bool,
    /// The display name. Per core, since every request clones the `Arc` for its log lines.
    name: PerCore<Arc<str>>,
    pub(super) resolved: Option<ResolvedAddress>,
    tag: UpstreamTag,
    server_tag: UpstreamTag,
    /// The node through which a remote replica is reached.
    node: Option<Arc<dyn RemoteNode>>,
    /// `None` for child processes. Replaced when the route's settings change.
    http: ArcSwapOption<HttpClient>,
    /// The path of the current health check.
    health_path: ArcSwapOption<String>,
    sessions: AtomicUsize,
    pub visitors: Arc<Visitors>,
    /// The number of pending `initialize` requests that are slow enough to be hedged.
    overdue: AtomicUsize,
    /// The time of the first failed connect since the last response.
    unreachable_since: AtomicU64,
    /// The end of the cooldown after a failure to open a session.
    cooldown_until: AtomicU64,
    fails_health_check: AtomicBool,
    /// Whether the last health check got no answer at all.
    is_mute: AtomicBool,
    /// The time of the first health check that has timed out since the last one that has not.
    hangs_since: AtomicU64,
    /// Set while the last conclusive response showed a broken or misconfigured server: when the replica is due for a trial.
    faulty_until: AtomicU64,
    /// The hash of the client's token that has got the latest server error, until a success.
    failed_token: AtomicU64,
    /// When the server last did not know a session that it had just opened or served.
    lost_session_at: AtomicU64,
    /// Until when repeated losses make the replica failing.
    loses_sessions_until: AtomicU64,
    /// Whether an operator took the replica out of service, or the configuration no longer lists it.
    is_retired: AtomicBool,
    /// The Unix time in milliseconds at which an operator wants the replica's users moved.
    deadline_ms: AtomicU64,
    /// Whether the configuration and DNS list the replica.
    is_listed: AtomicBool,
    /// Whether the URL has left the configuration.
    is_removed: AtomicBool,
    /// Whether the removal has ended the server's use, as when the key in its URL was renewed.
    is_superseded: AtomicBool,
    /// When the replica was last listed or had a user, at any node that this one has heard from. May precede the boot.
    used_at: AtomicI64,
    /// Whether a task [probes](super::unlisted) the address.
    pub(super) is_probed: AtomicBool,
    /// Whether a child process has refused `initialize` because it has no sessions.
    refuses_sessions: AtomicBool,
    priority: AtomicU16,
    weight: AtomicU16,
    pub(super) reachability: Arc<Reachability>,
    /// The histogram of response times, in seconds.
    pub latency: OnceLock<Histogram>,
}

impl Replica {
    /// Creates the replica for the `resolved` address or, without one, for the upstream's URL.
    pub(super) fn with_address(
        upstream: &Upstream,
        credentials: Option<&Arc<Credentials>>,
        resolved: Option<&ResolvedAddress>,
    ) -> Self {
        Self::at_node(upstream, credentials, resolved, None)
    }

    /// Like [`Self::with_address`], and remote if there is a `node`.
    pub(super) fn at_node(
        upstream: &Upstream,
        credentials: Option<&Arc<Credentials>>,
        resolved: Option<&ResolvedAddress>,
        node: Option<Arc<dyn RemoteNode>>,
    ) -> Self {
        let address = resolved.map(|resolved| resolved.address);
        let tag = address.map_or_else(
            || upstream.tag(),
            |address| UpstreamTag::from_name(&format!("{} {address}", upstream.name())),
        );
        let name = address.map_or_else(|| upstream.to_string(), |address| format!("{upstream} at {address}"));
        let name = match &node {
            Some(node) => format!("{name} via {node}"),
            None => name,
        };
        let is_local = match address {
            Some(address) => address.ip().to_canonical().is_loopback() || address.ip().is_unspecified(),
            None => upstream.server().is_none_or(|server| server.url.server().is_local()),
        };
        let replica = Self {
            upstream: upstream.clone(),
            address,
            is_local,
            name: PerCore::new(|| name.as_str().into()),
            resolved: resolved.cloned(),
            tag,
            server_tag: server_tag(upstream, address).unwrap_or(tag),
            node,
            http: ArcSwapOption::empty(),
            health_path: ArcSwapOption::empty(),
            sessions: AtomicUsize::new(0),
            visitors: Arc::new(Visitors::new()),
            overdue: AtomicUsize::new(0),
            unreachable_since: AtomicU64::new(0),
            cooldown_until: AtomicU64::new(0),
            fails_health_check: AtomicBool::new(false),
            is_mute: AtomicBool::new(false),
            hangs_since: AtomicU64::new(0),
            faulty_until: AtomicU64::new(0),
            failed_token: AtomicU64::new(0),
            lost_session_at: AtomicU64::new(0),
            loses_sessions_until: AtomicU64::new(0),
            is_retired: AtomicBool::new(false),
            deadline_ms: AtomicU64::new(0),
            is_listed: AtomicBool::new(true),
            is_removed: AtomicBool::new(false),
            is_superseded: AtomicBool::new(false),
            used_at: AtomicI64::new(0),
            is_probed: AtomicBool::new(false),
            refuses_sessions: AtomicBool::new(false),
            priority: AtomicU16::new(0),
            weight: AtomicU16::new(WEIGHT_DEFAULT),
            reachability: Arc::default(),
            latency: OnceLock::new(),
        };
        replica.configure(upstream, credentials);
        replica
    }

    #[cfg(any(test, feature = "test-util"))]
    pub fn new(upstream: &Upstream) -> Self {
        Self::with_address(upstream, upstream.server().map(Credentials::without_command).as_ref(), None)
    }

    /// Applies the upstream's settings to new requests. In-flight requests keep their connections.
    pub(super) fn configure(&self, upstream: &Upstream, credentials: Option<&Arc<Credentials>>) {
        let Some((server, credentials)) = upstream.server().zip(credentials) else { return };
        let mut http =
            HttpClient::new(server, credentials.clone(), self.resolved.as_ref(), self.reachability.clone());
        http.remote = self.node.clone().map(|node| (node, self.tag));
        self.http.store(Some(Arc::new(http)));
        self.weight.store(server.settings.weight, Ordering::Relaxed);
        self.health_path.store(server.settings.health_check.clone().map(Arc::new));
        if server.settings.health_check.is_none() {
            self.record_check_answer(CheckAnswer::Given);
            self.record_health_check(true);
        }
        if server.settings.account.is_some() {
            self.set_faulty(false); // the server may have asked for a login, and gets no request until a user connects
        }
    }

    #[inline]
    pub fn http(&self) -> Option<Arc<HttpClient>> {
        self.http.load_full()
    }

    #[inline]
    pub fn name(&self) -> &Arc<str> {
        self.name.local()
    }

    /// Returns the tag that identifies this replica in wrapped task ids and request states.
    pub fn tag(&self) -> UpstreamTag {
        self.tag
    }

    /// Returns the tag of the replica's address, which is the same in all routes with this server.
    pub fn server_tag(&self) -> UpstreamTag {
        self.server_tag
    }

    /// Returns the node through which the replica is reached, or `None` for one of this node's own.
    pub fn remote_node(&self) -> Option<Tag> {
        self.node.as_ref().map(|node| node.tag())
    }

    pub fn refuses_sessions(&self) -> bool {
        self.refuses_sessions.load(Ordering::Relaxed)
    }

    /// Records whether the server refuses `initialize`, so that later sessions start one child instead of two. Ignored
    /// for HTTP servers, which are cheap to ask again.
    pub fn set_refuses_sessions(&self, refuses: bool) {
        self.refuses_sessions.store(refuses && self.upstream.is_local(), Ordering::Relaxed);
    }

    // --- status and retirement ---

    /// Returns the state that operators see. A fault lasts until a success, not only for its cooldown.
    pub fn state(&self, now: Ms) -> ReplicaState {
        if self.is_retired() || !self.is_listed() { ReplicaState::Retired } else { self.health(now) }
    }

    /// Returns the state that the replica would have if it were neither retired nor missing from DNS.
    pub fn health(&self, now: Ms) -> ReplicaState {
        if !self.is_reachable() || self.is_abandoned() {
            ReplicaState::Unreachable
        } else if self.is_excluded(now) || self.is_faulty() || self.loses_sessions(|| now) {
            ReplicaState::Failing
        } else {
            ReplicaState::Up
        }
    }

    #[inline]
    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed) || self.node.as_ref().is_some_and(|node| node.is_draining())
    }

    pub fn set_retired(&self, is_retired: bool) {
        self.is_retired.store(is_retired, Ordering::Relaxed);
    }

    /// Returns whether the sessions and callers that use the replica may stay. They may also if it is retired, or has left
    /// DNS or the configuration, but not after its deadline, if it is superseded, or through a node that is about to stop.
    #[inline]
    pub fn keeps_users(&self) -> bool {
        self.passed_deadline_ms().is_none()
            && !self.is_superseded()
            && !self.node.as_ref().is_some_and(|node| node.is_draining())
    }

    /// Returns the deadline of the replica's retirement in Unix milliseconds, once it has passed.
    #[inline]
    pub fn passed_deadline_ms(&self) -> Option<u64> {
        let deadline_ms = self.deadline_ms.load(Ordering::Relaxed);
        (deadline_ms != 0 && deadline_ms <= clock::coarse_unix_ms()).then_some(deadline_ms)
    }

    pub fn set_deadline_ms(&self, deadline_ms: Option<u64>) {
        self.deadline_ms.store(deadline_ms.unwrap_or(0), Ordering::Relaxed);
    }

    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    pub(super) fn is_superseded(&self) -> bool {
        self.is_superseded.load(Ordering::Relaxed)
    }

    pub(super) fn set_removed(&self, is_removed: bool, is_superseded: bool) {
        self.is_removed.store(is_removed, Ordering::Relaxed);
        self.is_superseded.store(is_superseded, Ordering::Relaxed);
    }

    /// Returns for how long a replica that is not listed has had no user.
    pub(super) fn unused_ms(&self) -> Ms {
        if self.users() > 0 {
            return 0;
        }
        Ms::try_from(time_before(0).saturating_sub(self.used_at.load(Ordering::Relaxed))).unwrap_or(0)
    }

    pub(super) fn record_use(&self, age_ms: Ms) {
        self.used_at.fetch_max(time_before(age_ms), Ordering::Relaxed);
    }

    /// Records that the replica is not listed, and has been unused for `unused_ms`.
    pub(super) fn set_unlisted_since(&self, unused_ms: Ms) {
        self.set_listed(false);
        self.used_at.store(time_before(unused_ms), Ordering::Relaxed);
    }

    /// Returns the address to which all connections go, or `None` if each one resolves a name or goes to a proxy.
    pub(super) fn fixed_address(&self) -> Option<SocketAddr> {
        self.address.or_else(|| match self.upstream.server()?.url.server() {
            ServerAddress::Tcp { address, .. } if !is_proxied(&self.upstream) => address.parse().ok(),
            ServerAddress::Tcp { .. } | ServerAddress::Unix(_) => None,
        })
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.is_listed.load(Ordering::Relaxed)
    }

    pub(super) fn set_listed(&self, is_listed: bool) {
        let was_listed = self.is_listed.swap(is_listed, Ordering::Relaxed);
        if was_listed {
            self.record_use(0);
        }
        let Some(own_address) = self.fixed_address() else { return };
        let now = clock::now();
        self.reachability.update(|address| {
            address.set_listed(is_listed, now);
            if own_address == UNREACHABLE_ADDRESS {
                address.record_failure(now, now, false);
            }
        });
    }

    /// Returns whether the replica stands for a name that this node has never resolved. False if a proxy resolves the
    /// name, or perhaps should.
    pub fn lacks_address(&self) -> bool {
        let Some(server) = self.upstream.server() else { return false };
        let has_name =
            matches!(server.url.server(), ServerAddress::Tcp { address, .. } if is_host_name(address));
        has_name && self.address.is_none() && !is_proxied(&self.upstream) && proxy_hint(server).is_none()
    }

    /// Returns whether the address left DNS or the configuration, and then stopped responding.
    #[inline]
    pub fn is_abandoned(&self) -> bool {
        !self.is_listed() && self.reachability.address().is_abandoned()
    }

    /// Classifies a connect failure, given the address's current state.
    pub fn classify_failure(&self) -> Observation {
        if is_proxied(&self.upstream) {
            return Observation::Failed; // the proxy may be at fault, while the server still has its sessions
        }
        self.reachability.address().classify_failure()
    }

    pub fn last_error(&self) -> Option<LastError> {
        self.reachability.last_error()
    }

    pub fn record_error(&self, what: impl Into<Arc<str>>) {
        self.reachability.record_error(what);
    }

    /// Reports a problem that only an operator can fix, in the log and as the last error.
    pub fn diagnose(&self, what: &str, remedy: &'static str) {
        if self.reachability.diagnose(what, remedy, clock::now()) {
            tracing::warn!(upstream = %self, what, remedy, "an upstream needs attention");
        }
    }

    /// Returns the remedy for the last error, if that was [diagnosed](Self::diagnose).
    pub fn remedy(&self) -> Option<&'static str> {
        self.reachability.remedy()
    }

    /// Logs a hint about a possibly missing setting, without recording an error.
    pub fn log_hint(&self, what: &str, remedy: &'static str) {
        if self.reachability.try_acquire_log_slot(remedy, clock::now()) {
            tracing::info!(upstream = %self, remedy, "{what}");
        }
    }

    /// Applies a response of this replica to `cookies`. Returns whether the session's record needs an update.
    pub fn update_cookies(&self, cookies: &mut Cookies, response: &Headers) -> bool {
        let update = cookies.update(response, clock::coarse_now());
        if let Some(why) = update.refused {
            self.diagnose(
                &why.to_string(),
                "Ringway does not return that cookie: if sessions need it, fix it at the server or balancer",
            );
        }
        update.needs_record
    }

    // --- load ---

    /// Returns the SRV priority, where lower is preferred. Only SRV fallbacks have a nonzero one.
    pub fn priority(&self) -> u16 {
        self.priority.load(Ordering::Relaxed)
    }

    pub fn set_priority(&self, priority: u16) {
        self.priority.store(priority, Ordering::Relaxed);
    }

    /// Returns the replica's share of new sessions and callers, relative to the other replicas' weights.
    pub fn weight(&self) -> u16 {
        self.weight.load(Ordering::Relaxed)
    }

    pub fn sessions(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Returns the number of MCP sessions and web clients.
    pub fn users(&self) -> usize {
        // After the deadline, a web client's next request goes elsewhere.
        let visitors = match self.passed_deadline_ms() {
            Some(_) => self.visitors.open_responses(),
            None => self.visitors.count(clock::coarse_now()),
        };
        self.sessions() + visitors
    }

    pub fn add_session(&self) {
        self.sessions.fetch_add(1, Ordering::Relaxed);
    }

    pub fn remove_session(&self) {
        self.sessions.fetch_sub(1, Ordering::Relaxed);
    }

    /// Records that a pending `initialize` is slow enough to be hedged.
    pub fn begin_overdue_open(&self) {
        self.overdue.fetch_add(1, Ordering::Relaxed);
    }

    pub fn end_overdue_open(&self) {
        self.overdue.fetch_sub(1, Ordering::Relaxed);
    }

    // --- health ---

    pub(super) fn health_path(&self) -> Option<Arc<String>> {
        self.health_path.load_full()
    }

    pub fn is_mute(&self) -> bool {
        self.is_mute.load(Ordering::Relaxed)
    }

    pub(super) fn record_check_answer(&self, answer: CheckAnswer) {
        self.is_mute.store(answer != CheckAnswer::Given, Ordering::Relaxed);
        if answer == CheckAnswer::Overdue {
            let _ = self.hangs_since.compare_exchange(0, clock::now(), Ordering::Relaxed, Ordering::Relaxed);
        } else {
            self.hangs_since.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the time of the first connection or health check that has got no reaction, since the last reaction.
    pub(super) fn silent_since(&self) -> Option<Ms> {
        let times = [&self.unreachable_since, &self.hangs_since].map(|since| since.load(Ordering::Relaxed));
        times.into_iter().filter(|since| *since != 0).min()
    }

    /// Returns whether a request would probably get an answer, which may be an error.
    pub fn is_answering(&self) -> bool {
        self.is_reachable() && !self.is_mute()
    }

    /// Records a health check's result. Returns whether the previous one passed.
    pub(super) fn record_health_check(&self, passes: bool) -> bool {
        !self.fails_health_check.swap(!passes, Ordering::Relaxed)
    }

    /// Records that the replica is reachable, which does not prove that it can open sessions. Usually a single atomic
    /// load, since every call does this.
    #[inline]
    pub fn record_response(&self) {
        if self.unreachable_since.load(Ordering::Relaxed) != 0 {
            self.record_open();
        }
    }

    /// Records a response to `initialize`, which clears all failures.
    pub fn record_open(&self) {
        self.unreachable_since.store(0, Ordering::Relaxed);
        self.cooldown_until.store(0, Ordering::Relaxed);
    }

    /// Records whether a response showed a fault. Usually writes nothing, since every call does this.
    #[inline]
    pub fn set_faulty(&self, is_faulty: bool) {
        if !is_faulty && self.failed_token.load(Ordering::Relaxed) != 0 {
            self.failed_token.store(0, Ordering::Relaxed);
        }
        if self.is_faulty() != is_faulty {
            let until = if is_faulty { clock::now() + COOLDOWN_MS } else { 0 };
            self.faulty_until.store(until, Ordering::Relaxed);
        }
    }

    /// Records a server error that a client's token may have caused. Returns whether another token has got one too.
    pub fn record_failed_token(&self, token_hash: u64) -> bool {
        let previous = self.failed_token.swap(token_hash, Ordering::Relaxed);
        previous != 0 && previous != token_hash
    }

    #[inline]
    fn is_faulty(&self) -> bool {
        self.faulty_until.load(Ordering::Relaxed) != 0
    }

    fn loses_sessions(&self, now: impl FnOnce() -> Ms) -> bool {
        let until = self.loses_sessions_until.load(Ordering::Relaxed);
        until != 0 && until > now()
    }

    /// Returns whether new sessions and callers may come. Any other replica gets only trials, unless there is no better one.
    ///
    /// Calls `now` only for a replica that has failed, so that most requests read no clock.
    pub fn takes_new_work(&self, now: impl FnOnce() -> Ms) -> bool {
        self.is_healthy() && !self.is_faulty() && !self.loses_sessions(now)
    }

    /// Records that the server does not know a session that it has just opened or served. A restart explains one such loss.
    pub fn record_lost_session(&self, now: Ms) {
        let previous = self.lost_session_at.swap(now, Ordering::Relaxed);
        if previous != 0 && now < previous + SESSION_LOSS_WINDOW {
            self.loses_sessions_until.store(now + SESSION_LOSS_WINDOW, Ordering::Relaxed);
        }
        self.diagnose(
            "the server does not know sessions that it has just opened or served",
            "it may have several worker processes: run one per address and list each in upstream, or make it stateless; \
             behind a balancer, enable sticky cookies or use a headless Service",
        );
    }

    /// Records a failure to connect.
    pub fn record_unreachable(&self, now: Ms) {
        let _ = self.unreachable_since.compare_exchange(0, now, Ordering::Relaxed, Ordering::Relaxed);
        self.record_failure(now);
    }

    /// Records a failure to open a session, which starts the cooldown.
    pub fn record_failure(&self, now: Ms) {
        self.cooldown_until.store(now + COOLDOWN_MS, Ordering::Relaxed);
    }

    /// Returns whether the replica has been unreachable for longer than a restart takes.
    pub fn is_down(&self, now: Ms) -> bool {
        let since = self.unreachable_since.load(Ordering::Relaxed);
        since != 0 && now.saturating_sub(since) >= OUTAGE_TIMEOUT
    }

    /// Returns whether no connect has failed since the last response.
    #[inline]
    pub fn is_reachable(&self) -> bool {
        self.unreachable_since.load(Ordering::Relaxed) == 0
    }

    /// Returns whether the replica has no uncleared failure and passes its health check.
    pub fn is_healthy(&self) -> bool {
        self.cooldown_until.load(Ordering::Relaxed) == 0 && !self.fails_health_check.load(Ordering::Relaxed)
    }

    /// Returns whether the replica is healthy and has no overdue `initialize`.
    pub fn is_responsive(&self) -> bool {
        self.is_healthy() && self.overdue.load(Ordering::Relaxed) == 0
    }

    /// Returns whether the replica is in its cooldown or fails its health check.
    pub fn is_excluded(&self, now: Ms) -> bool {
        self.cooldown_until.load(Ordering::Relaxed) > now || self.fails_health_check.load(Ordering::Relaxed)
    }

    pub fn is_due_for_trial(&self, now: Ms) -> bool {
        self.due_trial(now).is_some()
    }

    /// Claims the trial after a cooldown or a fault. Returns true to only one caller, which must then try the replica.
    pub fn try_claim_trial(&self, now: Ms) -> bool {
        self.due_trial(now).is_some_and(|(timer, due)| {
            timer.compare_exchange(due, now + COOLDOWN_MS, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        })
    }

    /// Returns the timer of a trial that is due, and its value.
    fn due_trial(&self, now: Ms) -> Option<(&AtomicU64, Ms)> {
        let timers =
            [&self.cooldown_until, &self.faulty_until].map(|timer| (timer, timer.load(Ordering::Relaxed)));
        let (timer, due) = timers.into_iter().find(|(_, due)| *due != 0)?;
        (due <= now && !self.fails_health_check.load(Ordering::Relaxed)).then_some((timer, due))
    }
}

fn time_before(age_ms: Ms) -> i64 {
    clock::now().cast_signed().saturating_sub_unsigned(age_ms)
}

fn server_tag(upstream: &Upstream, resolved: Option<SocketAddr>) -> Option<UpstreamTag> {
    let address = match (resolved, upstream.server()?.url.server()) {
        (Some(resolved), _) => resolved.to_string(),
        (None, ServerAddress::Tcp { address, .. }) => address.to_string(),
        (None, ServerAddress::Unix(path)) => path.display().to_string(),
    };
    Some(UpstreamTag::from_name(&address))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ringway_config::UpstreamUrl;

    const NOW: Ms = 1_000_000;

    pub(crate) fn replica() -> Replica {
        let url = UpstreamUrl::parse("http://127.0.0.1:1/mcp").expect("a URL");
        Replica::new(&Upstream::Http(url.into()))
    }

    #[test]
    fn failed_replica_gets_one_trial_after_cooldown() {
        let replica = replica();
        assert!(replica.is_healthy() && !replica.try_claim_trial(NOW));
        replica.record_failure(NOW);
        assert!(
            !replica.is_healthy()
                && replica.is_excluded(NOW)
                && !replica.try_claim_trial(NOW + COOLDOWN_MS - 1)
        );
        let later = NOW + COOLDOWN_MS;
        assert!(!replica.is_excluded(later));

        for (is_faulty, state) in [(true, ReplicaState::Failing), (false, ReplicaState::Up)] {
            replica.set_faulty(is_faulty);
            assert_eq!(replica.state(later), state);
        }
        assert!(
            replica.try_claim_trial(later) && !replica.try_claim_trial(later),
            "only one caller gets the trial"
        );
        assert!(replica.is_excluded(later), "excluded during the trial");
        assert!(replica.try_claim_trial(later + COOLDOWN_MS), "a trial without a result expires");
        replica.record_open();
        assert!(replica.is_healthy());
    }

    #[test]
    fn replica_is_down_after_sustained_unreachability() {
        let replica = replica();
        replica.record_unreachable(NOW);
        replica.record_unreachable(NOW + OUTAGE_TIMEOUT - 1);
        assert!(!replica.is_down(NOW + OUTAGE_TIMEOUT - 1));
        assert!(replica.is_down(NOW + OUTAGE_TIMEOUT), "counted from the first failure");
        replica.record_response();
        assert!(replica.is_healthy() && !replica.is_down(NOW + OUTAGE_TIMEOUT));
        replica.record_unreachable(NOW + 9 * OUTAGE_TIMEOUT);
        assert!(!replica.is_down(NOW + 9 * OUTAGE_TIMEOUT), "a response resets the outage");
    }

    #[test]
    fn only_repeated_losses_of_sessions_are_a_fault() {
        let replica = replica();
        let later = NOW + SESSION_LOSS_WINDOW;
        for (now, state) in
            [(NOW, ReplicaState::Up), (later, ReplicaState::Up), (later + 1, ReplicaState::Failing)]
        {
            replica.record_lost_session(now);
            replica.record_open();
            assert_eq!(replica.state(now), state);
        }
        assert_eq!(replica.state(later + 1 + SESSION_LOSS_WINDOW), ReplicaState::Up);
    }

    #[test]
    fn call_response_does_not_clear_open_failure() {
        let replica = replica();
        replica.record_failure(NOW);
        replica.record_response();
        assert!(replica.is_excluded(NOW));
    }

    #[test]
    fn loopback_and_socket_files_are_local() {
        for (url, expected) in [
            ("http://127.0.0.1:1/mcp", true),
            ("http://[::1]:1/mcp", true),
            ("http://localhost/mcp", true),
            ("unix:/run/mcp.sock", true),
            ("http://10.0.0.7:1/mcp", false),
            ("https://tools.example/mcp", false),
        ] {
            let upstream = Upstream::Http(UpstreamUrl::parse(url).expect("a URL").into());
            assert_eq!(Replica::new(&upstream).is_local, expected, "{url}");
        }
    }
}
