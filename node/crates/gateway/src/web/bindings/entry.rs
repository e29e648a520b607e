//! A binding as an entry of the cluster's table.

use crate::events::now_ms;
use crate::web::callers::{CallerUse, Work};
use proto::id::{ReplicaPlace, RouteId, Tag, UpstreamTag};
use ringway_cluster::queries::Query;
use ringway_cluster::table::{Entry, Loss, Message, Place, Request};
use ringway_config::Route;
use ringway_decisions::ring::Position;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Ties an affinity key to the replica that has its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The key's position on the ring. The key itself is a credential, and is never stored.
    pub(in crate::web) position: u64,
    pub(in crate::web) route: RouteId,
    /// The parts of a [`ReplicaPlace`].
    pub(in crate::web) replica: u64,
    pub(in crate::web) server: u64,
    pub(in crate::web) node: Option<Tag>,
    /// Unix times.
    pub(in crate::web) created_ms: u64,
    pub(in crate::web) used_ms: Option<u64>,
    /// How long the binding lasts without use.
    pub(in crate::web) lifetime_ms: u64,
    /// Set on an MCP route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::web) caller: Option<CallerUse>,
}

impl Binding {
    pub(in crate::web) fn new(
        route: &Route,
        position: Position,
        place: ReplicaPlace,
        lifetime: Duration,
    ) -> Self {
        Self {
            position: position.0,
            route: route.id,
            replica: place.replica.0,
            server: place.server.0,
            node: place.node,
            created_ms: now_ms(),
            used_ms: None,
            lifetime_ms: lifetime.as_millis().try_into().unwrap_or(u64::MAX),
            caller: None,
        }
    }

    /// Returns the binding for an MCP caller. It replaces `former`, even if this node's clock is behind.
    pub(in crate::web) fn with_caller(self, caller: CallerUse, former: Option<Self>) -> Self {
        let now_ms = now_ms();
        let created_ms = now_ms.max(former.map_or(0, |former| former.created_ms + 1));
        let used_ms = (caller.work != Work::None).then_some(now_ms);
        Self { created_ms, used_ms, caller: Some(caller), ..self }
    }

    /// Unlike [`Entry::replaces`], ignores renewals.
    pub(in crate::web) fn is_newer_than(&self, other: &Self) -> bool {
        self.created_ms > other.created_ms
    }

    pub(crate) fn work(&self) -> Work {
        self.caller.map_or(Work::None, |caller| caller.work)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.caller.map_or(0, |caller| caller.generation)
    }

    pub(crate) fn place(&self) -> ReplicaPlace {
        ReplicaPlace { replica: UpstreamTag(self.replica), server: UpstreamTag(self.server), node: self.node }
    }

    fn is_alive(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.time()) < self.lifetime_ms
    }
}

impl Entry for Binding {
    type Message = BindingQuery;
    const NAME: &'static str = "bindings";
    const PLACE: Place = Place::Ring(3);
    /// A binding takes about 200 bytes.
    const LEN_MAX: usize = 100_000;

    fn key(&self) -> u64 {
        self.position
    }

    fn time(&self) -> u64 {
        self.used_ms.unwrap_or(self.created_ms)
    }

    /// Each key has at most one binding for each route.
    fn qualifier(&self) -> u64 {
        self.route.0.into()
    }

    fn replaces(&self, known: &Self) -> bool {
        (self.created_ms, self.used_ms) > (known.created_ms, known.used_ms)
    }

    fn is_expired(&self) -> bool {
        !self.is_alive(now_ms())
    }

    /// A crawler gets a new id with each request, and must not displace the users.
    fn is_unused(&self) -> bool {
        self.used_ms.is_none()
    }

    fn renew(&mut self) {
        self.used_ms = Some(now_ms());
    }

    fn report(loss: Loss) {
        match loss {
            Loss::Overflow => tracing::warn!(
                limit = Self::LEN_MAX,
                "too many affinity keys: the longest unused ones lose their replicas"
            ),
            Loss::UnconfirmedHandover => tracing::warn!(
                "not all holders have confirmed this node's affinity keys; web sessions may lose their replicas"
            ),
        }
    }
}

/// The table's released encoding, which has a name for each request.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BindingQuery {
    StoreBindings(Vec<Binding>),
    FindBindings(u64),
}

impl Query for BindingQuery {
    type Answer = Vec<Binding>;
    const NAME: &'static str = Binding::NAME;

    fn encode(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(self).ok()
    }

    fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }
}

impl Message<Binding> for BindingQuery {
    fn from_request(request: Request<Binding>) -> Option<Self> {
        match request {
            Request::Store(bindings) => Some(Self::StoreBindings(bindings)),
            Request::Find(position) => Some(Self::FindBindings(position)),
            Request::List { .. } => None,
        }
    }

    fn into_request(self) -> Request<Binding> {
        match self {
            Self::StoreBindings(bindings) => Request::Store(bindings),
            Self::FindBindings(position) => Request::Find(position),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BINDING: Binding = Binding {
        position: 1,
        route: RouteId(1),
        replica: 1,
        server: 0,
        node: None,
        created_ms: 0,
        used_ms: None,
        lifetime_ms: 10,
        caller: None,
    };

    #[test]
    fn binding_lasts_while_it_is_used() {
        let used_at = |used_ms| Binding { used_ms: Some(used_ms), ..BINDING };
        assert_eq!(
            [BINDING.is_alive(9), used_at(9).is_alive(18), used_at(18).is_alive(28)],
            [true, true, false]
        );

        let mut renewed = BINDING;
        renewed.renew();
        assert!(BINDING.is_unused() && !renewed.is_unused() && renewed.replaces(&BINDING));
    }

    #[test]
    fn later_binding_wins_over_a_used_one() {
        let (used, later) =
            (Binding { used_ms: Some(5), ..BINDING }, Binding { replica: 2, created_ms: 1, ..BINDING });
        assert!(later.replaces(&used) && !used.replaces(&later));
        assert_ne!(Binding { route: RouteId(2), ..BINDING }.qualifier(), BINDING.qualifier());
    }
}
