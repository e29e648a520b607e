//! What one node's admin endpoint asks all nodes.

pub use super::calls::{CountCalls, FindCalls};
pub use super::events::ListEvents;
use super::failures::{FailureSearch, StderrSearch};
pub use super::status::Echo;
use super::status::NodeStatus;
pub use super::upstreams::ProbeReplicas;
use super::{Admin, status, users};
use proto::id::{Principal, RouteId};
use proto::wire::RouteCalls;
use ringway_admin_api::{FailedRequest, User};
use ringway_cluster::Services;
use ringway_cluster::queries::{Answers, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Admin {
    pub fn offer(self: &Arc<Self>, services: &mut Services) {
        services.add::<GetStatus>(self);
        services.add::<FindFailures>(self);
        services.add::<FindStderr>(self);
        services.add::<FindCalls>(self);
        services.add::<CountCalls>(self);
        services.add::<ProbeReplicas>(self);
        services.add::<ListEvents>(self);
        services.add::<Echo>(self);
        services.add::<GetCallsByMinute>(self);
        services.add::<FindCallersNamed>(self);
        services.add::<GetBelongings>(self);
        services.add::<StopServers>(self);
        services.add::<DeleteHomes>(self);
    }

    pub(super) async fn ask_all<Q: Query + Clone>(&self, query: Q) -> Answers<Q::Answer>
    where
        Self: Responder<Q>,
    {
        self.nodes.ask_all(self, query, Wait::AtMost(NODE_QUERY_TIMEOUT)).await
    }
}

/// Asks for a node's problems.
#[derive(Clone, Serialize, Deserialize)]
pub struct GetStatus;

impl Query for GetStatus {
    type Answer = NodeStatus;
    const NAME: &'static str = "status";
}

impl Responder<GetStatus> for Admin {
    async fn respond(&self, _: GetStatus) -> Option<NodeStatus> {
        Some(status::for_comparison(self).await)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct FindFailures(pub(super) FailureSearch);

impl Query for FindFailures {
    type Answer = Vec<FailedRequest>;
    const NAME: &'static str = "failures";
}

impl Responder<FindFailures> for Admin {
    async fn respond(&self, FindFailures(search): FindFailures) -> Option<Vec<FailedRequest>> {
        Some(search.find(self))
    }
}

/// Answered with the lines of each search.
#[derive(Clone, Serialize, Deserialize)]
pub struct FindStderr(pub(super) Vec<StderrSearch>);

impl Query for FindStderr {
    type Answer = Vec<Vec<String>>;
    const NAME: &'static str = "stderr";
}

impl Responder<FindStderr> for Admin {
    async fn respond(&self, FindStderr(searches): FindStderr) -> Option<Vec<Vec<String>>> {
        Some(searches.iter().map(|search| search.find(self, &searches)).collect())
    }
}

/// Answered with the minutes of each route.
#[derive(Clone, Serialize, Deserialize)]
pub struct GetCallsByMinute(pub(super) Vec<RouteId>);

impl Query for GetCallsByMinute {
    type Answer = Vec<BTreeMap<u32, RouteCalls>>;
    const NAME: &'static str = "calls_by_minute";
}

impl Responder<GetCallsByMinute> for Admin {
    async fn respond(
        &self,
        GetCallsByMinute(routes): GetCallsByMinute,
    ) -> Option<Vec<BTreeMap<u32, RouteCalls>>> {
        Some(routes.into_iter().map(|route| self.metrics.tool_calls.recent.by_minute(route)).collect())
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct FindCallersNamed(pub(super) String);

impl Query for FindCallersNamed {
    type Answer = BTreeSet<Principal>;
    const NAME: &'static str = "callers_named";
}

impl Responder<FindCallersNamed> for Admin {
    async fn respond(&self, FindCallersNamed(name): FindCallersNamed) -> Option<BTreeSet<Principal>> {
        Some(users::local::callers_named(self, &name))
    }
}

/// Asks what a caller has at the node.
#[derive(Clone, Serialize, Deserialize)]
pub struct GetBelongings(pub(super) Principal);

impl Query for GetBelongings {
    type Answer = User;
    const NAME: &'static str = "belongings";
}

impl Responder<GetBelongings> for Admin {
    async fn respond(&self, GetBelongings(caller): GetBelongings) -> Option<User> {
        users::local::belongings(self, caller).await
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct StopServers(pub(super) Principal);

impl Query for StopServers {
    type Answer = ();
    const NAME: &'static str = "stop_servers";
}

impl Responder<StopServers> for Admin {
    async fn respond(&self, StopServers(caller): StopServers) -> Option<()> {
        self.host.children.dismiss(caller).await;
        Some(())
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct DeleteHomes(pub(super) Principal);

impl Query for DeleteHomes {
    type Answer = ();
    const NAME: &'static str = "delete_homes";
}

impl Responder<DeleteHomes> for Admin {
    async fn respond(&self, DeleteHomes(caller): DeleteHomes) -> Option<()> {
        users::local::delete_homes(self, caller).await;
        Some(())
    }
}
