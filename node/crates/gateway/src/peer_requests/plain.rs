//! Serves a forwarded request of a plain HTTP route, with its interim responses and trailers.

use super::forwarded::{log_stopped, write_body};
use super::{PeerRequests, write_failure};
use crate::routed_request::RoutedRequest;
use crate::routed_request::hop_encoding;
use hyper::StatusCode;
use hyper::body::Body;
use proto::wire::{InterimResponse, PlainClient, StreamCode};
use ringway_decisions::routing::Hop;
use ringway_http::body::full;
use ringway_http::client_link::{ClientLink, ConnectionLogin, Interim, InterimQueue};
use ringway_http::response::Response;
use ringway_peer::{FrameWriter, encode_headers, framed_body};
use ringway_runtime::out_of_line;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

/// Returns the link to a client at another node.
pub(super) fn client_link(client: PlainClient) -> Arc<ClientLink> {
    Arc::new(ClientLink {
        login: client.login.map(|id| ConnectionLogin { id, closed: None }),
        is_first_request: client.is_first_request,
        interims: client.takes_interims.then(InterimQueue::default),
        ..ClientLink::default()
    })
}

impl PeerRequests {
    pub(super) async fn serve_plain(
        &self,
        request: &RoutedRequest,
        link: &ClientLink,
        hop: Hop,
        mut writer: FrameWriter,
    ) {
        let mut stopped = pin!(writer.stopped());
        let mut running = pin!(self.router.run(request, hop));
        let outcome = loop {
            tokio::select! {
                // Checked first: a request cancelled before it was read must not start.
                biased;
                stopped = &mut stopped => return log_stopped(stopped),
                outcome = &mut running => break outcome,
                interim = poll_fn(|cx| link.poll_interim(cx)) => write_interim(&mut writer, interim).await,
            }
        };
        while let Some(interim) = link.take_interim() {
            write_interim(&mut writer, interim).await;
        }

        match outcome {
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                out_of_line(|| self.write_response(response, false, writer)).await;
            }
            Ok(response) => self.write_plain_response(response, writer).await,
            Err(failure) => out_of_line(|| write_failure(writer, &failure)).await,
        }
    }

    async fn write_plain_response(&self, response: Response, mut writer: FrameWriter) {
        let (mut head, mut body) = response.into_parts();
        hop_encoding::encode_response(&mut head);
        let is_empty = body.is_end_stream();
        let is_streamed = !is_empty && body.as_full().is_none();
        if is_empty {
            body = full("");
        } else if is_streamed {
            body = framed_body::encode(body);
        }

        let mut head = self.wire_head(&head, &body);
        head.is_body_framed = is_streamed;
        // The client must see the head and the end together: a gRPC error is a head that ends its stream.
        head.is_body_ready |= is_empty;
        let Ok(frame) = writer.encode_with_body(&head, &mut body) else {
            return writer.reset(StreamCode::Malformed);
        };
        if writer.write_chunk(frame).await.is_ok() {
            write_body(body, writer, None).await;
        }
    }
}

async fn write_interim(writer: &mut FrameWriter, Interim { status, headers }: Interim) {
    let message = InterimResponse { status: status.as_u16(), headers: encode_headers(&headers) };
    let _ = writer.write_message(&message).await; // the final response notices a broken stream
}
