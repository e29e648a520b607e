//! Runs a merged session's server, the merger, behind the bridge.

use super::bridge::{self, Bridges, StartOptions};
use super::pipe::{Pipe, PipeState, ServerBoundMessage};
pub use crate::timers::MERGED_START_TIMEOUT;
use proto::id::Principal;
use proto::wire::{MemberSession, Reason, Refusal};
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_merge::{Client, Gateway, Merger};
use ringway_upstream::request::UpstreamRequest;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Messages queued for the merger, which takes them without waiting.
const CHANNEL_CAPACITY: usize = 16;

impl Bridges {
    pub async fn send_to_merger(
        &self,
        gateway: Option<&Arc<dyn Gateway>>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        if mcp::is_modern(&request.headers) {
            return Ok(bridge::reject_sessionless(request.body));
        }
        let start = request.merger.and_then(|start| {
            let gateway = gateway?.clone();
            let route = gateway.route(request.route.id)?;
            let principal = request.caller.unwrap_or(Principal::ANYONE);
            Some((
                Client { gateway, route, principal, address: start.client_ip, session: start.session },
                start.members.clone(),
            ))
        });
        let open = async move {
            let (client, members) = start.ok_or(Refusal::not_run(Reason::UpstreamUnreachable))?;
            Ok(open(client, &members))
        };
        let start = StartOptions::new(open, MERGED_START_TIMEOUT);
        self.exchange(start, request).await
    }
}

fn open(client: Client, members: &[MemberSession]) -> Pipe {
    let (mut merger, from) = Merger::new(client, members);
    let state = PipeState::Merged(merger.ledger());
    let (to, mut messages) = mpsc::channel(CHANNEL_CAPACITY);
    ringway_runtime::spawn(async move {
        loop {
            let message = tokio::select! {
                message = messages.recv() => message,
                () = merger.stopped() => None,
            };
            let Some(ServerBoundMessage { message, origin }) = message else { return };
            merger.handle(&message, origin).await;
        }
    });
    Pipe { needs_client_info: true, state, ..Pipe::new(to, from) }
}
