//! Runs a translated session's server, the translator, behind the bridge.

use super::{HTTP_START_TIMEOUT, Upstreams};
use proto::wire::Refusal;
use ringway_bridge::translator::{self, ReplicaSource, Translator};
use ringway_bridge::{self as bridge, StartOptions};
use ringway_config::{Route, Upstream};
use ringway_http::response::Response;
use ringway_runtime::out_of_line;
use ringway_upstream::Replica;
use ringway_upstream::request::UpstreamRequest;
use std::sync::Arc;

impl Upstreams {
    /// Answers `initialize` with a translated session. The response has no session id unless the server speaks
    /// 2026-07-28.
    pub(crate) async fn open_translated(
        &self,
        route: &Arc<Route>,
        replica: &Arc<Replica>,
        others: Box<dyn ReplicaSource>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        let translator = Translator::new(&request);
        match &replica.upstream {
            Upstream::Http(_) => {
                let open = translator.over_http(route.clone(), replica.clone(), others);
                let start = StartOptions::new(open, HTTP_START_TIMEOUT);
                out_of_line(|| self.bridges.exchange_with_prefix(translator::ID_PREFIX, start, request)).await
            }
            Upstream::Stdio(command) => {
                out_of_line(|| self.send_to_child(replica, command, request, Some(Box::new(translator))))
                    .await
            }
            Upstream::HttpSse(_) | Upstream::Merged => Ok(bridge::reject_sessionless(request.body)),
        }
    }
}
