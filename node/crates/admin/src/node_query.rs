//! What one node's admin endpoint asks all nodes. Released variants and fields keep their names.

use super::failures::{FailureFilter, StderrSearch};
use super::{Admin, status, users};
use crate::timers::REMOVAL_TIMEOUT;
use proto::id::{Principal, RouteId};
use ringway_cluster::queries::{Answers, Responder};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_runtime::{BoxFuture, boxed};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::to_vec;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeQuery {
    Status,
    Failures(FailureFilter),
    Stderr(Vec<StderrSearch>),
    CallsByMinute(Vec<RouteId>),
    CallersNamed(String),
    /// What a caller has at the node.
    Belongings(Principal),
    StopServers(Principal),
    DeleteHomes(Principal),
}

impl Admin {
    /// Returns the nodes' answers, and the nodes that gave none.
    pub(super) async fn ask_all<A: DeserializeOwned>(&self, query: NodeQuery) -> Answers<A> {
        let is_removal = matches!(query, NodeQuery::StopServers(_) | NodeQuery::DeleteHomes(_));
        let time_max = if is_removal { REMOVAL_TIMEOUT } else { NODE_QUERY_TIMEOUT };
        self.nodes.ask(self, query, time_max).await
    }

    /// Like [`Self::ask_all`], but doesn't wait for the nodes that are already known to be silent.
    pub(super) async fn ask_heard<A: DeserializeOwned>(&self, query: NodeQuery) -> Answers<A> {
        self.nodes.skipping(self.gossip.silent_nodes()).ask(self, query, NODE_QUERY_TIMEOUT).await
    }
}

impl Responder for Admin {
    type Query = NodeQuery;

    fn respond(&self, query: NodeQuery) -> BoxFuture<'_, Option<Vec<u8>>> {
        boxed(async move {
            let answer = match query {
                NodeQuery::Status => to_vec(&status::of_node(self).await),
                NodeQuery::Failures(filter) => to_vec(&filter.find()),
                NodeQuery::Stderr(searches) => {
                    to_vec(&Vec::from_iter(searches.iter().map(|search| search.find(self, &searches))))
                }
                NodeQuery::CallsByMinute(routes) => to_vec(&Vec::from_iter(
                    routes.into_iter().map(|route| self.metrics.tool_calls.recent.by_minute(route)),
                )),
                NodeQuery::CallersNamed(name) => to_vec(&users::local::callers_named(self, &name)),
                NodeQuery::Belongings(caller) => to_vec(&users::local::belongings(self, caller).await?),
                NodeQuery::StopServers(caller) => to_vec(&self.host.children.dismiss(caller).await),
                NodeQuery::DeleteHomes(caller) => to_vec(&users::local::delete_homes(self, caller).await),
            };
            answer.ok()
        })
    }
}
