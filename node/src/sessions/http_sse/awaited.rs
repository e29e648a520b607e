//! The calls whose replies an HTTP+SSE client waits for. Unlike other clients, it can't close one call's response.

use ringway_mcp::{Calls, IdHash};
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Debug, Default)]
pub(super) struct AwaitedCalls(Mutex<Vec<(Calls, oneshot::Sender<Duration>)>>);

/// Belongs to the calls of one message.
pub(super) struct Interest(oneshot::Receiver<Duration>);

impl AwaitedCalls {
    pub(super) fn add(&self, calls: &Calls) -> Interest {
        let (sender, receiver) = oneshot::channel();
        let mut all = self.0.locked();
        all.retain(|(_, sender)| !sender.is_closed());
        all.push((calls.clone(), sender));
        Interest(receiver)
    }

    /// Ends the interest in a call after `grace`.
    pub(super) fn give_up(&self, id: IdHash, grace: Duration) {
        for (_, sender) in
            self.0.locked().extract_if(.., |(calls, _)| calls.remove(id) && calls.ids().is_empty())
        {
            let _ = sender.send(grace);
        }
    }
}

impl Interest {
    pub(super) async fn ended(self) {
        match self.0.await {
            Ok(Duration::ZERO) => {}
            Ok(grace) => tokio::time::sleep(grace).await,
            Err(_) => std::future::pending().await,
        }
    }
}
