//! What one node's admin endpoint asks all nodes. Released variants and fields keep their names.

use super::failures::{FailureFilter, StderrSearch};
use super::{Admin, status, users};
use crate::timers::{NODE_QUERY_TIMEOUT, REMOVAL_TIMEOUT};
use proto::id::{NodeName, Principal, RouteId};
use ringway_gateway::cluster_queries::json::Responder;
use ringway_runtime::{BoxFuture, boxed};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::to_vec;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeQuery {
    Status,
    Failures(FailureFilter),
    Stderr(Vec<StderrSearch>),
    CallsByMinute(Vec<RouteId>),
    CallersNamed(String),
    /// What a caller has at the node.
    Belongings(Principal),
    StopServers(Principal),
    DeleteHomes(Principal),
    AccountChanged(ringway_accounts::AccountKey),
    LateList(ringway_merge::LateList),
}

impl Admin {
    /// Lets the crates that know no peers reach all nodes.
    pub fn set_carriers(self: &Arc<Self>) {
        let admin = Arc::downgrade(self);
        self.list_cache.late_lists.set_carrier(move |late| {
            if let Some(admin) = admin.upgrade() {
                ringway_runtime::spawn(
                    async move { drop(admin.ask_all::<()>(NodeQuery::LateList(late)).await) },
                );
            }
        });
    }

    /// Returns the nodes' answers, and the nodes that gave none.
    pub(super) async fn ask_all<A: DeserializeOwned>(
        &self,
        query: NodeQuery,
    ) -> (Vec<(NodeName, A)>, BTreeSet<NodeName>) {
        let is_removal = matches!(query, NodeQuery::StopServers(_) | NodeQuery::DeleteHomes(_));
        self.queries.query_json(&query, if is_removal { REMOVAL_TIMEOUT } else { NODE_QUERY_TIMEOUT }).await
    }
}

impl Responder for Admin {
    fn respond<'a>(&'a self, query: &'a str) -> BoxFuture<'a, Option<Vec<u8>>> {
        boxed(async move {
            let answer = match serde_json::from_str(query).ok()? {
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
                NodeQuery::StopServers(caller) => {
                    to_vec(&self.backends.host().children.dismiss(caller).await)
                }
                NodeQuery::AccountChanged(key) => to_vec(&super::accounts::follow_change(self, &key).await?),
                NodeQuery::LateList(late) => {
                    self.list_cache.late_lists.deliver(late);
                    to_vec(&())
                }
                NodeQuery::DeleteHomes(caller) => to_vec(&users::local::delete_homes(self, caller).await),
            };
            answer.ok()
        })
    }
}
