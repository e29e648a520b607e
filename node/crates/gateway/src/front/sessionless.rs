//! Serves requests without a session to a merged route, at their entry node.

use super::state::Front;
use crate::routed_request::RoutedRequest;
use crate::router::RouteError;
use hyper::Method;
use ringway_decisions::routing::Hop;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_merge::Client;
use std::sync::Arc;

impl Front {
    /// Serves a sessionless request to a merged route. A request that needs a session goes to the router, which rejects
    /// it with an error that says so.
    pub(super) async fn serve_merged(&self, request: &RoutedRequest) -> Result<Response, RouteError> {
        if request.method == Method::POST
            && let RequestBody::Buffered(body) = &request.body
            && let Some(gateway) = self.member_gateway.get()
        {
            let client = Client {
                gateway: gateway.clone(),
                route: request.route.clone(),
                principal: request.caller.principal(),
                address: request.client_ip,
                session: None,
            };
            if let Some(response) =
                ringway_merge::serve_sessionless(client, Arc::new(request.headers.clone()), body).await
            {
                return Ok(response);
            }
        }
        self.router.run(request, Hop::Entry).await
    }
}

#[inline]
pub(super) fn is_sessionless_merged_request(request: &RoutedRequest) -> bool {
    request.route.is_merged() && mcp::is_modern(&request.headers)
}
