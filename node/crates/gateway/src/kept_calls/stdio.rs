//! Keeps the results of servers that exchange single messages, for the bridge and for the links between hosts.

use super::fetch::Holder;
use super::log::{Head, LogEnd, ResponseLog};
use super::store::Finished;
use super::{CallKey, Delivery, KeptCalls, User};
use bytes::Bytes;
use proto::id::{Principal, Tag};
use ringway_bridge::{Bridges, CallResult, ResultSink};
use ringway_host::{KeepResponse, LinkCall, LinkResults};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::sync::{Arc, Weak};
use tokio::time::Instant;

impl KeptCalls {
    /// Creates the bridges whose results are kept here.
    pub(crate) fn new_bridges(self: &Arc<Self>) -> Arc<Bridges> {
        let bridges = Arc::new(Bridges::new(self.clone()));
        self.bridges.get_or_init(|| Arc::downgrade(&bridges));
        bridges
    }

    pub(super) fn is_running_at_bridge(&self, key: CallKey) -> bool {
        let CallKey::Bridged(client, stream) = key else { return false };
        self.bridges.get().and_then(Weak::upgrade).is_some_and(|bridges| bridges.is_running(client, stream))
    }
}

impl ResultSink for KeptCalls {
    fn keep(&self, CallResult { client, stream, message, has_reader }: CallResult) {
        let log = ResponseLog::default();
        log.begin(Head::default(), 0, false);
        for chunk in [Bytes::from_static(b"event: message\ndata: "), message, Bytes::from_static(b"\n\n")] {
            log.append(chunk, false);
        }
        log.finish(LogEnd::Complete);

        let finished = Finished {
            user: User::new(client.principal, Some(client.session)),
            since: Instant::now(),
            delivery: if has_reader { Delivery::Sent } else { Delivery::Unsent },
            size: log.size(),
        };
        self.store.locked().adopt(CallKey::Bridged(client.session, stream), Arc::new(log), finished);
    }
}

impl LinkResults for KeptCalls {
    fn begin_call(self: Arc<Self>, call: LinkCall, caller: Principal) -> KeepResponse {
        let mut recorder = self.begin_with_key(CallKey::Linked(call), User::new(caller, None));
        Box::new(move |response| {
            recorder.begin(Head::default(), 0, false);
            recorder.record_sent(&Some(Ok(response)));
            recorder.record_sent(&None);
            recorder.keep_sent();
        })
    }

    fn fetch(self: Arc<Self>, node: Tag, call: LinkCall) -> BoxFuture<'static, Option<Bytes>> {
        boxed(async move {
            let response = self.open(Holder::Only(node), CallKey::Linked(call), 0).await.ok()?;
            ringway_mcp::collect_response(response.into_body()).await.ok()
        })
    }
}
