//! The set of busy sessions.

use super::session::{Session, SnapshotStep};
use super::tally::Outcome;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

#[derive(Default)]
pub(super) struct Load {
    sessions: Vec<Arc<Mutex<Session>>>,
    with_snapshots: Vec<Arc<Mutex<Session>>>,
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
