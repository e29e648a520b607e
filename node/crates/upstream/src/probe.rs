//! Tests whether this node reaches a replica now.

use super::Replica;
use super::health_check::check;
use super::reachability::is_local_resource_error;
use crate::timers::{PAUSE_PROBE_INTERVAL, PAUSE_TIME_MAX};
use ringway_os::clock;
use std::io::{self, ErrorKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The replica accepts a connection, and gives its health check any answer.
    Answers,
    /// Nothing listens at the address.
    Refuses,
    /// The replica or the path to it has failed.
    Silent,
    /// This node lacks the resources for a connection.
    Untested,
}

impl Replica {
    /// Like [`Self::probe`], but waits for a silent replica that may only be paused, as by a garbage collection.
    pub async fn probe_through_pause(&self) -> ProbeResult {
        loop {
            let result = self.probe().await;
            let may_be_paused =
                self.silent_since().is_some_and(|since| clock::now() < since + PAUSE_TIME_MAX);
            if result != ProbeResult::Silent || !may_be_paused {
                return result;
            }
            tokio::time::sleep(PAUSE_PROBE_INTERVAL).await;
        }
    }

    /// Connects to the replica, and updates its health.
    pub async fn probe(&self) -> ProbeResult {
        let Some(http) = self.http() else { return ProbeResult::Untested };
        if let Err(error) = http.test_connection().await {
            return self.record_failed_probe(&error);
        }

        self.record_response();
        if let Some(path) = self.health_path() {
            check(self, &path).await;
        }
        if self.is_answering() { ProbeResult::Answers } else { ProbeResult::Silent }
    }

    pub(super) fn record_failed_probe(&self, error: &io::Error) -> ProbeResult {
        if is_local_resource_error(error) {
            return ProbeResult::Untested;
        }
        self.record_unreachable(clock::now());
        // A Unix socket's file may be missing.
        let is_refused = matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
        if is_refused || self.is_abandoned() { ProbeResult::Refuses } else { ProbeResult::Silent }
    }
}
