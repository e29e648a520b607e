//! Forwards responses of non-MCP services unchanged, except that a drain ends event streams, which may be endless.

use crate::front::connection::long_lived::LongLived;
use crate::front::state::Front;
use hyper::{Method, StatusCode, header};
use ringway_http::body::until;
use ringway_http::response::Response;
use ringway_mcp as mcp;

impl Front {
    /// Prepares a non-MCP response to a request with `method` for the client.
    pub(super) fn plain_response(&self, response: Response, method: &Method) -> Response {
        if method != Method::GET || !mcp::is_event_stream(response.headers()) {
            return response;
        }
        let (mut head, body) = response.into_parts();
        if head.status == StatusCode::OK && !head.headers.contains_key(header::CONTENT_LENGTH) {
            head.extensions.insert(LongLived);
        }
        let drain_signal = self.drain_signal.clone();
        let turn = self.drain_signal.next_turn();
        Response::from_parts(head, until(body, async move { drain_signal.wait_turn(turn).await }, None))
    }
}
