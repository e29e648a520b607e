//! Ends the work that holds a withdrawn right.
//!
//! Each stdio process, and each client's request to an HTTP server, records its [`Grant`](ringway_host::stdio::Grant).
//! [`rights`] has the only rule that judges a grant. This module applies the rule to the processes, and [`requests`] to
//! the requests, whenever the routes, the API keys, the blocks or an account change.

mod keys;
mod requests;
mod rights;

pub(super) use rights::Rights;

use super::Backends;
use crate::callers::stream_credential::LatestAuth;
use futures_util::future::join_all;
use ringway_host::stdio::GrantedProcess;
use std::sync::Arc;
use tokio::task::spawn_blocking;

impl Backends {
    /// Never returns.
    pub async fn enforce_grants(self: Arc<Self>, auth: LatestAuth) {
        tokio::join!(keys::follow(auth, &self.rights), self.follow_enrollments(), self.watch_processes());
    }

    /// Kills the processes whose grants have narrowed, and waits for their exit.
    pub async fn end_withdrawn_processes(self: &Arc<Self>) {
        join_all(self.kill_withdrawn(self.host.children.granted()).await).await;
    }

    async fn follow_enrollments(&self) {
        loop {
            self.accounts.wait_for_new_enrollment().await;
            self.rights.send_modify(|_| {});
        }
    }

    async fn watch_processes(self: &Arc<Self>) {
        let mut changes = self.rights.subscribe();
        loop {
            let processes = tokio::select! {
                _ = changes.changed() => self.host.children.granted(),
                // A start may have overlapped a change.
                started = self.host.children.next_started() => started,
            };
            self.kill_withdrawn(processes).await;
        }
    }

    /// Returns the exits of the killed processes.
    async fn kill_withdrawn(
        self: &Arc<Self>,
        processes: Vec<GrantedProcess>,
    ) -> Vec<impl Future<Output = ()> + use<>> {
        // Read after the processes were listed, so that none is judged by settings older than its own.
        let rights = self.rights.borrow().clone();
        if processes.is_empty() {
            return Vec::new();
        }

        self.host.dismiss_from_shared_servers(|route, caller| rights.is_removed(route, caller));

        let accounts = self.accounts.clone();
        let killing = spawn_blocking(move || {
            let mut exits = Vec::new();
            for process in processes {
                if let Some(withdrawal) = rights.withdrawal(&process.grant, |held| accounts.has_ended(held)) {
                    exits.push(process.end(withdrawal));
                }
            }
            exits
        });
        killing.await.unwrap_or_default()
    }
}
