//! Exchanges requests with the session's own child process.

use super::link::{BROKEN, CallContext, Output, UNREACHABLE};
use crate::connection::{Connection, Routed, send_detached};
use bytes::Bytes;
use proto::wire::Refusal;
use ringway_mcp::Message;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::channel::{Channel, ServerBoundMessage};
use ringway_runtime::MutexExt;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

type SharedConnection = Arc<Mutex<Connection<PendingRequest>>>;

pub(super) struct StdioLink {
    connection: SharedConnection,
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
    pub(super) fn new(Channel { to, mut from }: Channel, output: Output) -> Self {
        let connection = Arc::new(Mutex::new(Connection::new(Some(to))));
        let exited = CancellationToken::new();
        let (shared, exit) = (connection.clone(), exited.clone());
        let reader = ringway_runtime::spawn(async move {
            while let Some(message) = from.recv().await {
                handle_message(message, &shared, &output).await;
            }
            exit.cancel();
        });
        Self { connection, exited, _reader: AbortOnDropHandle::new(reader) }
    }

    pub(super) fn notify(&self, message: Message) {
        if let Some(to) = &self.connection.locked().to {
            send_detached(to, message.into());
        }
    }

    pub(super) async fn request(
        &self,
        id: u64,
        body: Message,
        context: &mut CallContext,
    ) -> Result<Bytes, Refusal> {
        let to = self.connection.locked().to.clone().ok_or(UNREACHABLE)?;
        let room = to.reserve().await.map_err(|_| UNREACHABLE)?;
        let (response, responded) = oneshot::channel();
        let request = PendingRequest { response, acknowledged: context.acknowledged.clone() };
        self.connection.locked().calls.insert(id, request);
        let _guard = CancelGuard(self, id);
        room.send(body.into());
        tokio::select! {
            biased;
            response = responded => response.map_err(|_| BROKEN),
            () = self.exited.cancelled() => Err(BROKEN),
            never = pass_signals(id, context, &to) => match never {},
        }
    }
}

async fn pass_signals(id: u64, context: &CallContext, to: &mpsc::Sender<ServerBoundMessage>) -> Infallible {
    let mut signals = context.signal.subscribe();
    loop {
        let signal = *signals.borrow_and_update();
        match signal {
            // The host might answer that the call has not run.
            Some(CallSignal::TimedOut) if context.is_follow_up => {}
            Some(signal) => _ = to.send(signal.to_message(id).into()).await,
            None => {}
        }
        let _ = signals.changed().await; // `context` holds a sender
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.0.connection.locked().cancel(self.1);
    }
}

async fn handle_message(message: Message, connection: &SharedConnection, output: &Output) {
    let routed = connection.locked().route(&message);
    match routed {
        Routed::Ended(_, request) if message.is_response() => _ = request.response.send(message.into_bytes()),
        Routed::Notification(id) => {
            let acknowledge = || {
                if let Some(id) = id
                    && let Some(request) = connection.locked().calls.get(&id)
                {
                    request.acknowledged.cancel();
                }
            };
            output.forward(message, acknowledge).await;
        }
        Routed::Ended(..) | Routed::Handled => {}
    }
}
