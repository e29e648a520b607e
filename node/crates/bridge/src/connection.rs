//! Tracks the requests on one channel to a server without sessions (2026-07-28).

use crate::pipe::ServerBoundMessage;
use crate::timers::NOTIFY_TIMEOUT;
use ringway_mcp::{Kind, Message, Method};
use std::collections::BTreeMap;
use tokio::sync::mpsc;

/// A channel, and a `C` for each running call.
#[derive(Debug)]
pub(crate) struct Connection<C> {
    /// `None` once closed. Dropping the sender stops the server.
    pub(crate) to: Option<mpsc::Sender<ServerBoundMessage>>,
    /// By request id. Ids must never be reused, so that a late message can't reach another call.
    pub(crate) calls: BTreeMap<u64, C>,
}

/// What a server's message means for the calls.
pub(crate) enum Routed<C> {
    /// The message is the call's response, or cancels it.
    Ended(u64, C),
    /// A notification, and the call that it names, which may have ended.
    Notification(Option<u64>),
    Handled,
}

impl<C> Connection<C> {
    pub(crate) fn new(to: Option<mpsc::Sender<ServerBoundMessage>>) -> Self {
        Self { to, calls: BTreeMap::new() }
    }

    pub(crate) fn route(&mut self, message: &Message) -> Routed<C> {
        let number = message.call_number();
        match message.kind() {
            Kind::Notification(_) if message.method() != Method::Cancelled => Routed::Notification(number),
            Kind::Notification(_) | Kind::Response { .. } => {
                let ended = number.and_then(|number| self.calls.remove_entry(&number));
                ended.map_or(Routed::Handled, |(number, call)| Routed::Ended(number, call))
            }
            // This revision has no requests from servers, but a server that sends one would wait for the response.
            Kind::Request { id, .. } => {
                let is_ping = message.method() == Method::Ping;
                let response =
                    if is_ping { Message::result(id, "{}") } else { Message::method_not_found(id) };
                let _ = self.to.as_ref().map(|to| to.try_send(response.into()));
                Routed::Handled
            }
        }
    }

    /// Cancels a call, and returns it if it was still running.
    pub(crate) fn cancel(&mut self, number: u64) -> Option<C> {
        let call = self.calls.remove(&number)?;
        send_detached(self.to.as_ref()?, Message::cancellation(number).into());
        Some(call)
    }
}

/// Sends a message from a destructor, which can't wait for capacity.
pub(crate) fn send_detached<T: Send + 'static>(to: &mpsc::Sender<T>, message: T) {
    if let Err(mpsc::error::TrySendError::Full(message)) = to.try_send(message)
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        let to = to.clone();
        // The timeout releases the channel, whose end stops a server that no longer reads.
        runtime.spawn(async move { to.send_timeout(message, NOTIFY_TIMEOUT).await.is_ok() });
    }
}
