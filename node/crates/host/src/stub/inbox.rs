//! The client's messages that a stub has yet to handle.

use ringway_mcp::Message;
use ringway_mcp::call_signal::{CallSignal, timeout_error};
use ringway_mcp::channel::ServerBoundMessage;
use std::collections::VecDeque;
use std::convert::Infallible;
use tokio::sync::mpsc;

/// Limit on the messages that are read ahead: as many as a shared server queues for a session.
const BACKLOG_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Inbox {
    backlog: VecDeque<Message>,
    receiver: Option<mpsc::Receiver<ServerBoundMessage>>,
}

impl Inbox {
    pub(super) fn new(receiver: mpsc::Receiver<ServerBoundMessage>) -> Self {
        Self { backlog: VecDeque::new(), receiver: Some(receiver) }
    }

    pub(super) async fn recv(&mut self) -> Option<Message> {
        match self.backlog.pop_front() {
            Some(message) => Some(message),
            None => Some(self.receiver.as_mut()?.recv().await?.message),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.backlog.len() + self.receiver.as_ref().map_or(0, mpsc::Receiver::len)
    }

    pub(super) fn close(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            receiver.close();
        }
    }

    /// Reads ahead while the stub has no process, in order to answer and withdraw the calls that time out meanwhile.
    pub(super) async fn answer_timeouts(&mut self, output: &mpsc::Sender<Message>) -> Infallible {
        while self.backlog.len() < BACKLOG_MAX
            && let Some(receiver) = &mut self.receiver
            && let Some(ServerBoundMessage { message, .. }) = receiver.recv().await
        {
            if let Some((CallSignal::TimedOut, id)) = CallSignal::read(&message) {
                self.backlog.push_back(Message::cancellation(&id));
                let _ = output.send(timeout_error(&id, false)).await;
            } else {
                self.backlog.push_back(message);
            }
        }
        std::future::pending().await
    }
}
