//! Exchanges requests with the session's own child process.

use super::link::{BROKEN, CallContext, CallError, Output, UNREACHABLE, send_detached};
use crate::pipe::ServerBoundMessage;
use bytes::Bytes;
use proto::wire::Refusal;
use ringway_mcp::modern::{MessageTarget, message_target};
use ringway_mcp::{self as mcp, Kind, Message, Method};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

type PendingRequests = Mutex<HashMap<u64, PendingRequest>>;

pub(super) struct StdioLink {
    to: mpsc::Sender<ServerBoundMessage>,
    pending: Arc<PendingRequests>,
    pub(super) exited: CancellationToken,
    _reader: AbortOnDropHandle<()>,
}

struct PendingRequest {
    response: oneshot::Sender<Bytes>,
    acknowledged: CancellationToken,
}

/// Cancels a request that is still pending on drop.
struct CancelGuard<'a>(&'a StdioLink, u64);

impl StdioLink {
    pub(super) fn new(
        to: mpsc::Sender<ServerBoundMessage>,
        mut from: mpsc::Receiver<Message>,
        output: Output,
    ) -> Self {
        let (pending, exited) = (Arc::<PendingRequests>::default(), CancellationToken::new());
        let (requests, exit) = (pending.clone(), exited.clone());
        let to_server = to.clone();
        let reader = ringway_runtime::spawn(async move {
            while let Some(message) = from.recv().await {
                handle_message(message, &requests, &output, &to_server).await;
            }
            exit.cancel();
        });
        Self { to, pending, exited, _reader: AbortOnDropHandle::new(reader) }
    }

    pub(super) async fn request(
        &self,
        id: u64,
        body: Message,
        context: &mut CallContext,
    ) -> Result<Bytes, Refusal> {
        let room = self.to.reserve().await.map_err(|_| UNREACHABLE)?;
        let (response, responded) = oneshot::channel();
        self.pending
            .locked()
            .insert(id, PendingRequest { response, acknowledged: context.acknowledged.clone() });
        let _guard = CancelGuard(self, id);
        room.send(body.into());
        tokio::select! {
            biased;
            response = responded => response.map_err(|_| BROKEN),
            () = self.exited.cancelled() => Err(BROKEN),
        }
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        let Self(link, id) = self;
        if link.pending.locked().remove(id).is_some() {
            send_detached(&link.to, Message::cancellation(id).into());
        }
    }
}

async fn handle_message(
    message: Message,
    pending: &PendingRequests,
    output: &Output,
    to_server: &mpsc::Sender<ServerBoundMessage>,
) {
    // This revision has no requests from servers, but a server that sends one would wait for the response.
    if let Kind::Request { id, .. } = message.kind() {
        let response = if message.method() == Method::Ping {
            Message::result(id, "{}")
        } else {
            CallError::new(mcp::METHOD_NOT_FOUND, "Method not found").into_response(id)
        };
        return drop(to_server.try_send(response.into()));
    }

    let subscription = match message_target(&message) {
        MessageTarget::Response { to, .. } => {
            if let Some(request) = pending.locked().remove(&to) {
                let _ = request.response.send(message.into_bytes());
            }
            return;
        }
        MessageTarget::Cancel(id) => return drop(pending.locked().remove(&id)),
        MessageTarget::Request(id) => Some(id),
        MessageTarget::Log | MessageTarget::ServerRequest(_) | MessageTarget::Nothing => None,
    };
    let acknowledge = || {
        let pending = pending.locked();
        if let Some(request) = subscription.and_then(|id| pending.get(&id)) {
            request.acknowledged.cancel();
        }
    };
    output.forward(message, acknowledge).await;
}
