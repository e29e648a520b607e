//! Tracks the tasks and request states at sidecars. No other node reaches those servers, so a drain waits for their work.

use super::rewrite::rewrite_messages;
use crate::routed_request::RoutedRequest;
use proto::wire::Refusal;
use ringway_cluster::Cluster;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::open_work::{OpenWork, WorkTracker, numeric_id};
use ringway_runtime::MutexExt;
use ringway_upstream::Replica;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

/// Returns whether a replica is an HTTP server that only this node reaches.
pub(crate) fn is_sidecar(replica: &Replica, cluster: &Cluster) -> bool {
    !replica.upstream.is_bridged() && replica.is_local && !cluster.is_one_host()
}

/// The open work of one session, or of all requests without a session.
#[derive(Debug, Default)]
pub(crate) struct SidecarWork(Mutex<WorkTracker>);

impl SidecarWork {
    pub(crate) fn open(&self) -> OpenWork {
        self.0.locked().open(Instant::now())
    }

    /// Records the work that a response begins or ends. If the server `is_replacement` for another one, work that it
    /// does not know is reported as lost.
    pub(crate) async fn track(
        self: &Arc<Self>,
        request: &RoutedRequest,
        response: Response,
        is_replacement: bool,
    ) -> Result<Response, Refusal> {
        let RequestBody::Buffered(body) = &request.body else { return Ok(response) };
        if mcp::is_compressed(response.headers()) {
            return Ok(response);
        }
        self.0.locked().on_request(|| numeric_id(request.uid), body, Instant::now());
        let tracked = TrackedRequest { work: self.clone(), uid: request.uid, is_replacement };
        let on_message = move |message: &[u8]| tracked.on_message(message);
        rewrite_messages(response, request.route.body_len_max, |_| true, on_message).await
    }
}

/// A request whose response is being read.
struct TrackedRequest {
    work: Arc<SidecarWork>,
    uid: u64,
    is_replacement: bool,
}

impl TrackedRequest {
    /// Records a server's message, and returns the error that replaces it, if any.
    fn on_message(&self, message: &[u8]) -> Option<Vec<u8>> {
        if !mcp::is_response(message) {
            self.work.0.locked().on_report(message, Instant::now());
            return None;
        }
        let is_foreign = self.work.0.locked().on_response(|| numeric_id(self.uid), message, Instant::now());
        if is_foreign && self.is_replacement {
            mcp::work::lost_work_error(message).map(|error| error.to_vec())
        } else {
            None
        }
    }
}

impl Drop for TrackedRequest {
    fn drop(&mut self) {
        self.work.0.locked().on_cancel(&numeric_id(self.uid), Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use ringway_config::{Protocol, test_util};
    use ringway_http::body::full;

    const CREATE: &str = r#""method":"tools/call","params":{"name":"work","task":{}}"#;
    const CREATED: &str = r#""result":{"task":{"taskId":"t","status":"working"}}"#;
    const FETCH: &str = r#""method":"tasks/result","params":{"taskId":"t"}"#;
    const UNKNOWN: &str = r#""error":{"code":-32602,"message":"unknown"}"#;

    /// Passes one exchange through `work`, and returns the error code that the client gets.
    async fn exchange(work: &Arc<SidecarWork>, fields: [&str; 2], is_replacement: bool) -> Option<i64> {
        let [request_json, answer] = fields.map(|fields| format!(r#"{{"jsonrpc":"2.0","id":1,{fields}}}"#));
        let mut request = RoutedRequest::for_test(test_util::route(Protocol::Mcp, None).into());
        request.body = RequestBody::Buffered(request_json.into());
        let response =
            work.track(&request, Response::new(full(answer)), is_replacement).await.expect("a response");
        mcp::error_code(&response.into_body().collect().await.expect("a body").to_bytes())
    }

    #[tokio::test]
    async fn task_is_open_until_it_is_fetched() {
        let work = Arc::default();
        exchange(&work, [CREATE, CREATED], false).await;
        assert_eq!(work.open().tasks, 1);
        exchange(&work, [FETCH, r#""result":{}"#], false).await;
        assert!(work.open().is_empty());
    }

    #[tokio::test]
    async fn only_a_replacement_server_reports_an_unknown_task_as_lost() {
        assert_eq!(exchange(&Arc::default(), [FETCH, UNKNOWN], true).await, Some(-31001));
        assert_eq!(exchange(&Arc::default(), [FETCH, UNKNOWN], false).await, Some(-32602));
    }
}
