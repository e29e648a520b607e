//! The state that all sessions and visitors share.

use super::tally::{Observation, Outcome, Seen, Tally};
use crate::connector::with_timeout;
use anyhow::anyhow;
use ringway_client::Error;
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Traffic {
    pub(super) tally: Mutex<Tally>,
    /// The origins of the nodes that get new requests, by name, as behind a balancer with health checks.
    pub(super) rotation: Mutex<BTreeMap<String, String>>,
    pub(super) frozen: watch::Sender<BTreeSet<String>>,
    /// Signals each change of a session's `last_round`.
    pub(super) round_ended: watch::Sender<()>,
    pub(super) timeout: Duration,
}

impl Traffic {
    pub(super) fn entry_nodes(&self) -> Vec<String> {
        self.rotation.locked().keys().cloned().collect()
    }

    /// Waits for the response of the node `entry`. Gives up if that node is frozen, since waiting would measure only the
    /// client's own timeout.
    pub(super) async fn await_response<T>(
        &self,
        entry: &str,
        response: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut frozen = self.frozen.subscribe();
        tokio::select! {
            result = with_timeout(self.timeout, response) => result,
            _ = frozen.wait_for(|nodes| nodes.contains(entry)) => Err(Error::Transport(anyhow!("frozen"))),
        }
    }

    pub(super) fn observe(&self, session: usize, began: Instant, seen: Seen) -> Outcome {
        self.tally.locked().observe(Observation { session, began, ended: Instant::now(), seen })
    }

    pub(super) fn end_round(&self, session: usize, began: Instant, outcome: Outcome) {
        if outcome != Outcome::Interrupted {
            self.tally.locked().sessions[session].last_round = Some((began, outcome));
            self.round_ended.send_replace(());
        }
    }
}
