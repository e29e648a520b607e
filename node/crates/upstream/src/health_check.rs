//! Polls the configured health check path of an upstream's replicas. A failing replica gets new sessions only as a last
//! resort.

use super::Replica;
use crate::timers::{HEALTH_CHECK_INTERVAL, HEALTH_CHECK_TIMEOUT};
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Whether a health check has got any status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CheckAnswer {
    Given,
    /// The connection has failed, as behind a port forwarder whose server has ended.
    Broken,
    Overdue,
}

/// Checks the replicas periodically, until `replicas` returns `None`.
pub(super) async fn run_health_checks(path: String, replicas: impl Fn() -> Option<Vec<Arc<Replica>>>) {
    while let Some(replicas) = replicas() {
        let mut checks = JoinSet::new(); // aborted along with this task when the settings change
        for replica in replicas {
            let path = path.clone();
            checks.spawn(async move { check(&replica, &path).await });
        }
        tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
    }
}

pub(super) async fn check(replica: &Replica, path: &str) {
    let Some(http) = replica.http() else { return };
    let result = timeout(HEALTH_CHECK_TIMEOUT, http.get(path)).await;
    replica.record_check_answer(match result {
        Ok(Ok(_)) => CheckAnswer::Given,
        Ok(Err(_)) => CheckAnswer::Broken,
        Err(_) => CheckAnswer::Overdue,
    });
    let failure = match result {
        Ok(Ok(status)) if status.as_u16() < 400 => None,
        Ok(Ok(status)) => Some(format!("its health check {path} answers {status}")),
        Ok(Err(_)) => Some(format!("its health check {path} is unreachable")),
        Err(_) => Some(format!("its health check {path} does not answer within {HEALTH_CHECK_TIMEOUT:?}")),
    };

    let was_healthy = replica.record_health_check(failure.is_none());
    match failure {
        Some(what) => {
            if was_healthy {
                tracing::warn!(upstream = %replica, what, "an upstream fails its health check");
            }
            replica.record_error(what);
        }
        None if !was_healthy => {
            replica.set_faulty(false);
            tracing::info!(upstream = %replica, "an upstream passes its health check again")
        }
        None => {}
    }
}
