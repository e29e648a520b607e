//! The calls whose replies an HTTP+SSE client waits for. Unlike other clients, it can't close one call's response.

use ringway_mcp::{Calls, IdHash};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::oneshot;

/// More than a session has calls in flight.
const ANSWERED_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct AwaitedCalls {
    open: Mutex<Vec<(Calls, oneshot::Sender<Duration>)>>,
    /// The latest calls whose replies have reached the outbox.
    answered: Mutex<VecDeque<IdHash>>,
}

/// Resolves once the client has given up all calls of one message.
pub(super) type Interest = BoxFuture<'static, ()>;

impl AwaitedCalls {
    pub(super) fn add(&self, calls: &Calls) -> Interest {
        for id in calls.ids().iter().map(|id| IdHash::from_json(id.get().as_bytes())) {
            self.answered.locked().retain(|answered| *answered != id);
        }
        let (sender, receiver) = oneshot::channel();
        let mut all = self.open.locked();
        all.retain(|(_, sender)| !sender.is_closed());
        all.push((calls.clone(), sender));
        boxed(async {
            match receiver.await {
                Ok(Duration::ZERO) => {}
                Ok(grace) => tokio::time::sleep(grace).await,
                Err(_) => std::future::pending().await,
            }
        })
    }

    pub(super) fn record_reply(&self, id: IdHash) {
        let mut answered = self.answered.locked();
        answered.truncate(ANSWERED_MAX - 1);
        answered.push_front(id);
    }

    pub(super) fn is_answered(&self, id: IdHash) -> bool {
        self.answered.locked().contains(&id)
    }

    /// Ends the interest in a call after `grace`.
    pub(super) fn give_up(&self, id: IdHash, grace: Duration) {
        for (_, sender) in
            self.open.locked().extract_if(.., |(calls, _)| calls.remove(id) && calls.ids().is_empty())
        {
            let _ = sender.send(grace);
        }
    }
}

#[cfg(test)]
#[test]
fn call_is_answered_until_its_id_is_used_again() {
    let (awaited, id) = (AwaitedCalls::default(), IdHash::from_json(b"7"));
    awaited.record_reply(id);
    assert!(awaited.is_answered(id));
    drop(awaited.add(&Calls::One(serde_json::from_str("7").expect("an id"))));
    assert!(!awaited.is_answered(id));
}
