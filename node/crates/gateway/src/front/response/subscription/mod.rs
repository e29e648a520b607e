//! Keeps a `subscriptions/listen` alive at its entry node, since SDK clients do not resubscribe.
//!
//! A subscription has *sources*: streams from servers, each opened with the client's request. There is one, or one per
//! replica with `listen = "all"`. [`merge`] maintains that set and notifies the client of gaps, each [`source`] reopens
//! its stream, [`resubscriber`] resends the request, and [`reader`] splits a stream into events. Keep-alives and draining
//! come from [`super::reattach`], as for other streams.

mod merge;
mod reader;
mod resubscriber;
mod source;
#[cfg(test)]
mod tests;

use crate::front::state::Front;
use crate::routed_request::RoutedRequest;
use hyper::header::HeaderValue;
use proto::wire::RequestKind;
use resubscriber::Resubscriber;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use std::sync::Arc;

impl Front {
    /// Makes the response to a subscription outlast its source; returns other responses unchanged.
    ///
    /// An `events/stream` is never acknowledged as a subscription, so it ends with its source or when its key moves.
    /// Its client reopens it from its own cursor.
    pub(in crate::front) fn keep_subscribed(
        &self,
        response: Response,
        request: &RoutedRequest,
        api_key: Option<HeaderValue>,
    ) -> Response {
        if request.kind != RequestKind::Listens
            || !mcp::is_modern(&request.headers)
            || !reader::is_readable_stream(&response)
        {
            return response;
        }
        let resubscriber = Arc::new(Resubscriber::new(self, request, api_key));
        self.router
            .break_on_key_move(response, request)
            .map(|first| merge::merged_stream(resubscriber, first))
    }
}
