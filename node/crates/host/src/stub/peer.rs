//! What a stub does about the node of its process: sends to it only while it lives, and outlasts its loss.

use super::{Stub, Target};
use crate::hubs::Hubs;
use proto::id::NodeRef;
use proto::wire::{Reason, RequestKind};
use ringway_mcp::call_signal::{CallSignal, timeout_error};
use ringway_mcp::channel::{CallGate, ServerBoundMessage};
use ringway_mcp::{Id, Kind, Message, Method, NotificationTarget};
use ringway_runtime::boxed;
use ringway_state::Network;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// The node of an attachment's process.
pub(super) struct ServerNode<'a> {
    network: &'a dyn Network,
    /// `None` for this node.
    peer: Option<NodeRef>,
}

impl<'a> ServerNode<'a> {
    pub(super) fn new(hubs: &'a Hubs, peer: Option<NodeRef>) -> Self {
        Self { network: hubs.launcher.states.network(), peer }
    }

    /// Waits until a message can be sent, and will probably arrive.
    pub(super) async fn reserve<'c>(
        &self,
        to: &'c mpsc::Sender<ServerBoundMessage>,
    ) -> Option<mpsc::Permit<'c, ServerBoundMessage>> {
        let permit = to.reserve().await.ok()?;
        self.wait_alive().await;
        Some(permit)
    }

    async fn wait_alive(&self) {
        if let Some(peer) = self.peer {
            self.network.wait_alive(peer).await;
        }
    }

    pub(super) async fn keep_probing(&self) -> Infallible {
        match self.peer {
            Some(peer) => self.network.keep_probing(peer).await,
            None => pending().await,
        }
    }

    /// Tells why a link has closed. Only a node that responds can have closed the link because its process has ended.
    pub(super) fn is_lost(&self) -> bool {
        self.peer.is_some_and(|peer| !self.network.is_alive(peer))
    }
}

/// Keeps a session's calls at its owner while the node of its own process is silent. If that node is lost, the owner
/// can then apply `on_loss`, tell the client, and send the calls to the next process.
pub(super) fn gate(hubs: Arc<Hubs>, peer: watch::Receiver<Option<NodeRef>>) -> CallGate {
    CallGate::new(move || {
        let (hubs, mut peer) = (hubs.clone(), peer.clone());
        boxed(async move {
            loop {
                let node = ServerNode::new(&hubs, *peer.borrow_and_update());
                tokio::select! {
                    biased;
                    () = node.wait_alive() => return,
                    Ok(()) = peer.changed() => {}
                }
            }
        })
    })
}

/// Queues a client's message. A request that the message cancels is never sent.
pub(super) fn enqueue(outbox: &mut VecDeque<Message>, message: Message) {
    if let Kind::Notification(NotificationTarget::Cancelled(id)) = message.kind() {
        outbox.retain(|queued| !is_request(queued, id));
    }
    outbox.push_back(message);
}

fn is_request(message: &Message, wanted: &Id) -> bool {
    matches!(message.kind(), Kind::Request { id, .. } if Id::from_raw(id) == *wanted)
}

impl Stub {
    /// Answers and withdraws the calls that have timed out before they were sent.
    pub(super) async fn expire_unsent(&mut self, outbox: &mut VecDeque<Message>) -> Option<()> {
        let is_expired = |stub: &Self, queued: &Message| {
            stub.signals.iter().any(|(id, signal)| *signal == CallSignal::TimedOut && is_request(queued, id))
        };
        while let Some(position) = outbox.iter().position(|queued| is_expired(self, queued)) {
            let request = outbox.remove(position)?;
            self.deliver(timeout_error(request.id(), false)).await?;
        }
        Some(())
    }

    /// Handles the calls of a link that has closed without an ending, unless the process has crashed while it had a
    /// call. Returns whether the remaining calls go to the next process, or `None` if the stub must end.
    pub(super) async fn rescue_calls(
        &mut self,
        was_node_lost: bool,
        outbox: &VecDeque<Message>,
    ) -> Option<bool> {
        let calls = self.pending.iter().filter(|(_, request)| !request.method().is_streaming());
        let (unsent, sent): (Vec<_>, Vec<_>) =
            calls.cloned().partition(|(id, _)| outbox.iter().any(|queued| is_request(queued, id)));
        if !self.has_calls() || (!sent.is_empty() && !was_node_lost) {
            return Some(false);
        }

        // The owner must learn that an established session has lost its own process.
        let can_continue = matches!(self.target, Target::Hub(_))
            || self.is_pending(Method::Initialize)
            || (self.initialize.is_none() && !unsent.is_empty());
        let continues = can_continue && !self.ends_with_process();
        if !continues {
            self.input.close(); // before a client can react to its error
        }
        for (_, request) in sent {
            let method = request.method();
            let is_repeatable =
                method == Method::Initialize || method.request_kind() != RequestKind::NotRepeatable;
            if !(continues && is_repeatable) {
                self.deliver(lost_error(&request, true)).await?;
            }
        }
        if continues {
            return Some(true);
        }

        self.refuse_remaining(|request| lost_error(request, false)).await?;
        None
    }
}

fn lost_error(request: &Message, may_have_run: bool) -> Message {
    let outcome = if may_have_run { "may have run" } else { "has not run" };
    let text = format!("The node that ran the server was lost; the request {outcome}");
    Message::not_served(request.id(), &text, Reason::ServerLost, may_have_run)
}
