//! Tells all nodes of a member's list that has arrived too late for its request.

use ringway_cluster::queries::{AllNodes, Responder};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_merge::{LateList, ListCache};
use ringway_runtime::{BoxFuture, boxed};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ListQuery {
    LateList(LateList),
}

pub struct LateListCarrier {
    pub nodes: AllNodes,
    pub list_cache: Arc<ListCache>,
}

impl LateListCarrier {
    pub(crate) async fn announce(self: Arc<Self>, late: LateList) {
        self.nodes.ask::<_, ()>(&*self, ListQuery::LateList(late), NODE_QUERY_TIMEOUT).await;
    }
}

impl Responder for LateListCarrier {
    type Query = ListQuery;

    fn respond(&self, ListQuery::LateList(late): ListQuery) -> BoxFuture<'_, Option<Vec<u8>>> {
        boxed(async move {
            self.list_cache.late_lists.deliver(late);
            serde_json::to_vec(&()).ok()
        })
    }
}
