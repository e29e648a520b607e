//! The set of busy sessions and visitors.

use super::session::{Session, SnapshotStep};
use super::tally::{Outcome, Seen};
use super::traffic::Traffic;
use super::web::{Binding, VISITORS_PER_SESSION, Visitor};
use crate::admin::AdminClient;
use anyhow::Context;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Load {
    sessions: Vec<Arc<Mutex<Session>>>,
    with_snapshots: Vec<Arc<Mutex<Session>>>,
    /// By the index of their visitors.
    bindings: BTreeMap<usize, Binding>,
    tasks: JoinSet<()>,
}

impl Load {
    pub(super) fn add(&mut self, session: Session, interval: Duration) {
        let uses_snapshots = session.uses_snapshots();
        let session = Arc::new(Mutex::new(session));
        self.sessions.push(session.clone());
        self.with_snapshots.extend(uses_snapshots.then(|| session.clone()));
        self.tasks.spawn(async move {
            while session.lock().await.run_round().await != Outcome::SessionLost {
                tokio::time::sleep(interval).await;
            }
        });
    }

    pub(super) fn add_visitor(&mut self, mut visitor: Visitor, interval: Duration) {
        if let Some(binding) = visitor.binding.take() {
            self.bindings.insert(visitor.index, binding);
        }
        self.tasks.spawn(async move {
            loop {
                visitor.run_round().await;
                tokio::time::sleep(interval * VISITORS_PER_SESSION).await;
            }
        });
    }

    /// Records the visitors whose bindings have changed, each once. During a fault, a node may fail to find a binding that
    /// exists, so the cluster must have recovered.
    pub(super) async fn check_bindings(
        &mut self,
        admin: &AdminClient,
        traffic: &Traffic,
    ) -> anyhow::Result<()> {
        for visitor in Vec::from_iter(self.bindings.keys().copied()) {
            let change = self.bindings[&visitor].find_change(admin).await;
            if let Some(evidence) =
                change.context("can't tell whether web visitors have kept their replicas")?
            {
                self.bindings.remove(&visitor);
                traffic.observe(visitor, Instant::now(), Seen::VisitorLost { evidence });
            }
        }
        Ok(())
    }

    pub(super) async fn renew_snapshots(&self) {
        for step in [SnapshotStep::Forget, SnapshotStep::Write, SnapshotStep::Read] {
            for session in &self.with_snapshots {
                session.lock().await.renew_snapshot(step).await;
            }
        }
    }

    /// Stops the calls and ends the sessions, which HTTP servers would otherwise keep. Returns how many may be left.
    pub(super) async fn stop(mut self) -> usize {
        self.tasks.shutdown().await;
        let closings = self.sessions.iter().map(async |session| session.lock().await.close().await);
        join_all(closings).await.into_iter().filter(|has_ended| !has_ended).count()
    }
}
