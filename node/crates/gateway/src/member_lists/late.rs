//! Tells all nodes of a member's list that has arrived too late for its request.

use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_merge::{LateList, ListCache};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Clone, Serialize, Deserialize)]
pub struct DeliverLateList(LateList);

impl Query for DeliverLateList {
    type Answer = ();
    const NAME: &'static str = "late_list";
}

pub struct LateListCarrier {
    pub nodes: Nodes,
    pub list_cache: Arc<ListCache>,
}

impl LateListCarrier {
    pub(crate) async fn announce(self: Arc<Self>, late: LateList) {
        // The clients of a silent node see the list with their next request.
        let _ = self.nodes.ask_all(&*self, DeliverLateList(late), Wait::AtMost(NODE_QUERY_TIMEOUT)).await;
    }
}

impl Responder<DeliverLateList> for LateListCarrier {
    async fn respond(&self, DeliverLateList(late): DeliverLateList) -> Option<()> {
        self.list_cache.late_lists.deliver(late);
        Some(())
    }
}
