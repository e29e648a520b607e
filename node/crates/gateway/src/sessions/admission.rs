//! Admits new sessions within the node, route, client, memory and rate limits.

use super::open_queue::OpenQueue;
use super::rate_limiter::QueueKey;
use crate::backends::Backends;
use crate::backends::choice::Backend;
use crate::routed_request::{RoutedRequest, network_principal};
use proto::id::{Principal, RouteId};
use proto::wire::{Caller, Limit, Reason, Refusal};
use ringway_config::{Route, SessionLimits};
use ringway_host::Host;
use ringway_http::CountMap;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// The memory set aside for each member of a merged session that is being opened, which no measurement shows yet: its
/// connection, and a list of 50 tools of 1 kB with one copy.
const OPENING_MEMBER_LEN: usize = 128 << 10;

#[derive(Debug)]
pub(super) struct Admission {
    backends: Arc<Backends>,
    host: Arc<Host>,
    open_queue: Arc<OpenQueue>,
    /// Locked during admission, so that two sessions can't both take the last slot.
    usage: Mutex<NodeUsage>,
}

#[derive(Debug, Default)]
struct NodeUsage {
    routes: HashMap<RouteId, Arc<RouteUsage>>,
    /// Session limit across all routes.
    sessions_max: Option<usize>,
}

impl Admission {
    pub(super) fn new(backends: &Arc<Backends>, host: &Arc<Host>, limits: &SessionLimits) -> Arc<Self> {
        host.permits().set_node_limit(limits.sessions_max);
        host.children.set_memory_max(limits.memory_max);
        let usage = Mutex::new(NodeUsage { sessions_max: limits.sessions_max, ..NodeUsage::default() });
        Arc::new(Self {
            backends: backends.clone(),
            host: host.clone(),
            open_queue: OpenQueue::new(limits.per_second),
            usage,
        })
    }

    pub(super) fn configure(&self, limits: &SessionLimits) {
        self.usage.locked().sessions_max = limits.sessions_max;
        self.host.permits().set_node_limit(limits.sessions_max);
        self.host.children.set_memory_max(limits.memory_max);
        self.open_queue.set_rate(limits.per_second);
    }

    /// Checks the session limits, then waits for the rate limit.
    pub(super) async fn acquire(&self, request: &RoutedRequest) -> Result<SessionPermits, Refusal> {
        let is_unauthenticated = matches!(request.caller, Caller::Anyone | Caller::Counted(_));
        let address_group = request.client_ip.filter(|_| is_unauthenticated).map(network_principal);
        let opener = Opener { caller: request.caller, address_group };
        let permits = self.admit(&request.route, opener)?;
        self.open_queue.wait(opener.queue_key()).await?;
        Ok(permits)
    }

    /// Returns whether the node and the route could take another session.
    pub(super) fn has_room(&self, route: &Route) -> bool {
        let usage = self.usage.locked();
        !self.is_node_full(&usage)
            && usage.routes.get(&route.id).is_none_or(|usage| usage.session_count() < route.sessions_max)
    }

    pub(super) fn is_opening(&self, route: RouteId) -> bool {
        self.usage.locked().routes.get(&route).is_some_and(|usage| usage.opening.load(Ordering::Relaxed) > 0)
    }

    pub(super) fn retain_routes(&self, keep: impl Fn(RouteId) -> bool) {
        self.usage.locked().routes.retain(|route, _| keep(*route));
    }

    fn is_node_full(&self, usage: &NodeUsage) -> bool {
        let Some(max) = usage.sessions_max else { return false };
        // Order matters: a session is counted at its replica before it stops counting as opening.
        let opening: usize = usage.routes.values().map(|route| route.opening.load(Ordering::Relaxed)).sum();
        let open: usize = self.backends.all().iter().map(|backend| backend.replicas.sessions()).sum();
        open + opening >= max
    }

    fn has_memory(&self, usage: &NodeUsage, route: &Route) -> bool {
        let host = &self.host;
        if !route.is_merged() {
            return host.permits().fits_session();
        }
        host.children.measure_memory(); // lists can fill the node between two regular measurements
        let opening = usage.routes.get(&route.id).map_or(0, |usage| usage.opening.load(Ordering::Relaxed));
        host.permits().fits_merged_sessions(((opening + 1) * route.members.len() * OPENING_MEMBER_LEN) as u64)
    }

    fn admit(&self, route: &Route, opener: Opener) -> Result<SessionPermits, Refusal> {
        let mut usage = self.usage.locked();
        if self.is_node_full(&usage) {
            return Err(Refusal::not_run(Reason::Limited(Limit::NodeSessions)));
        }
        if !self.has_memory(&usage, route) {
            return Err(Refusal::not_run(Reason::Limited(Limit::Memory)));
        }

        usage
            .routes
            .entry(route.id)
            .or_insert_with(|| RouteUsage::new(self.backends.backend(route)))
            .admit(route, opener)
    }
}

#[derive(Debug)]
struct RouteUsage {
    backend: Arc<Backend>,
    /// Sessions whose upstream has not responded yet. A child process may take long to start.
    opening: AtomicUsize,
    /// Session count per client, if the route limits it.
    clients: Mutex<CountMap<Principal>>,
}

#[derive(Debug)]
pub(super) struct SessionPermits {
    /// Must be dropped once the session is counted at its upstream.
    pub(super) opening: OpeningPermit,
    pub(super) client_permit: Option<ClientPermit>,
}

/// Counts a session that is being opened, until dropped.
#[derive(Debug)]
pub(super) struct OpeningPermit(Arc<RouteUsage>);

impl Drop for OpeningPermit {
    fn drop(&mut self) {
        self.0.opening.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The client that is opening a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Opener {
    pub(super) caller: Caller,
    /// The client's address group, if callers are unauthenticated and so can invent credentials.
    pub(super) address_group: Option<Principal>,
}

impl Opener {
    /// Returns the key under which the client queues for the rate limit.
    pub(super) fn queue_key(self) -> QueueKey {
        // An `initialize` always identifies its client. Requests without one would all share a queue.
        let client = self.caller.limit_key().unwrap_or(Principal::ANYONE);
        QueueKey { group: self.address_group.unwrap_or(client), client }
    }
}

/// Counts a session against its client's limit, until released or dropped.
#[derive(Debug)]
pub(super) struct ClientPermit {
    usage: Arc<RouteUsage>,
    /// The client and its address group; empty once released.
    keys: Mutex<[Option<Principal>; 2]>,
}

impl ClientPermit {
    pub(super) fn release(&self) {
        for key in self.keys.locked().iter_mut().filter_map(Option::take) {
            self.usage.clients.locked().decrement(&key);
        }
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        self.release();
    }
}

impl RouteUsage {
    fn new(backend: Arc<Backend>) -> Arc<Self> {
        Arc::new(Self { backend, opening: AtomicUsize::default(), clients: Mutex::default() })
    }

    /// Admits one more session of `opener` to the route.
    fn admit(self: &Arc<Self>, route: &Route, opener: Opener) -> Result<SessionPermits, Refusal> {
        let limit_error = |limit| Err(Refusal::not_run(Reason::Limited(limit)));
        let Route { sessions_max, sessions_per_client_max, .. } = *route;
        // Held until both counts are updated, so that two sessions can't both take the last slot.
        let mut clients = self.clients.locked();
        if self.session_count() >= sessions_max {
            return limit_error(Limit::RouteSessions);
        }

        let client = opener.caller.limit_key().filter(|_| sessions_per_client_max < sessions_max);
        let address_group = opener.address_group.filter(|_| client.is_some());
        // One address can't take all sessions, yet many users behind one NAT still fit.
        let address_sessions_max = sessions_per_client_max.max(sessions_max - sessions_max / 4);
        if address_group.is_some_and(|address_group| clients.get(&address_group) >= address_sessions_max) {
            tracing::info!(
                "one client address holds three quarters of the route's max_sessions: if it is a proxy, add it to trusted_proxies"
            );
            return limit_error(Limit::ClientSessions);
        }

        if client.is_some_and(|client| clients.get(&client) >= sessions_per_client_max) {
            return limit_error(Limit::ClientSessions);
        }

        let keys = [client, address_group];
        for key in keys.into_iter().flatten() {
            clients.increment(key);
        }
        self.opening.fetch_add(1, Ordering::Relaxed);
        let client_permit = client.map(|_| ClientPermit { usage: self.clone(), keys: Mutex::new(keys) });
        Ok(SessionPermits { opening: OpeningPermit(self.clone()), client_permit })
    }

    /// Returns the session count, including sessions still being opened.
    fn session_count(&self) -> usize {
        self.opening.load(Ordering::Relaxed) + self.backend.replicas.sessions()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::Protocol;
    use ringway_config::test_util::route;

    fn route_usage() -> Arc<RouteUsage> {
        RouteUsage::new(Arc::new(Backend::for_route(&route(Protocol::Mcp, None))))
    }

    #[test]
    fn client_is_tracked_only_while_it_has_sessions() {
        let (usage, caller) =
            (route_usage(), Opener { caller: Caller::Known(Principal([1; 16])), address_group: None });
        let limited =
            |to| Route { sessions_max: 9, sessions_per_client_max: to, ..route(Protocol::Mcp, None) };
        let limit_error = Some(Refusal::not_run(Reason::Limited(Limit::ClientSessions)));
        assert_eq!(usage.admit(&limited(0), caller).err(), limit_error);
        assert!(usage.clients.locked().is_empty());
        let permits = usage.admit(&limited(1), caller).expect("the client's first session");
        assert_eq!(usage.admit(&limited(1), caller).err(), limit_error);
        drop(permits);
        assert!(usage.clients.locked().is_empty());
    }

    #[test]
    fn one_address_cannot_take_all_sessions() {
        let usage = route_usage();
        let route = Route { sessions_max: 6, sessions_per_client_max: 2, ..route(Protocol::Mcp, None) };
        let from = |address: u8, credentials: u8| Opener {
            caller: Caller::Counted(Principal([credentials; 16])),
            address_group: Some(Principal([100 + address; 16])),
        };
        let mut permits: Vec<_> =
            (0..9).filter_map(|made_up| usage.admit(&route, from(1, made_up)).ok()).collect();
        assert_eq!(permits.len(), 5);
        permits.push(usage.admit(&route, from(2, 50)).expect("another address"));
        drop(permits);
        assert!(usage.clients.locked().is_empty());
    }
}
