//! Serves a node that uses one of this node's replicas. That node owns the session, and has checked the caller.

use super::forwarded::is_standalone_stream;
use super::{PeerRequests, respond};
use hyper::Method;
use proto::id::UpstreamTag;
use proto::wire::{ForwardHead, Reason, Refusal, StreamCode};
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_peer::{FrameReader, FrameWriter};
use ringway_upstream::RemoteRequest;

impl PeerRequests {
    pub(super) async fn serve_replica(
        &self,
        head: &ForwardHead<'_>,
        replica: UpstreamTag,
        mut reader: FrameReader,
        writer: FrameWriter,
    ) {
        let Some(route) = self.backends.route(head.route) else {
            return respond(writer, &Refusal::not_run(Reason::UpstreamUnreachable)).await;
        };
        let Ok(method) = Method::from_bytes(head.method.as_bytes()) else {
            return writer.reset(StreamCode::Malformed);
        };
        let body = match reader.read_to_end(route.body_len_max).await {
            Ok(Some(body)) => RequestBody::Buffered(body),
            Ok(None) => return respond(writer, &Refusal::not_run(Reason::Overloaded)).await,
            Err(_) => return writer.reset(StreamCode::Malformed),
        };

        let headers = Headers::from_unchecked(&head.headers);
        let request =
            RemoteRequest { replica, method: method.clone(), target: head.target, headers, body: &body };
        let sent = tokio::select! {
            biased;
            _ = writer.stopped() => return,
            sent = self.backends.send_for_peer(&route, request) => sent,
        };
        drop(body);
        match sent {
            Ok(response) => {
                let is_standalone = is_standalone_stream(&method, head.kind, &response);
                self.write_response(response, is_standalone, writer).await;
            }
            Err(refusal) => respond(writer, &refusal).await,
        }
    }
}
