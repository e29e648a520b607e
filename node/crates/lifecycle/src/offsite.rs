//! Starts a node's part in the [backup](ringway_offsite).

use crate::timers::BACKUP_PROBE_TIMEOUT;
use anyhow::Context;
use proto::wire::Phase;
use ringway_backup::{BackupError, Repository};
use ringway_cluster::Cluster;
use ringway_config::BackupSettings;
use ringway_metrics::Metrics;
use ringway_offsite::Offsite;
use ringway_state::States;
use std::sync::Arc;

/// Fails if the store says that it can't hold a backup. Any other failure may pass, so the node starts and keeps trying.
pub async fn open_repository(settings: &BackupSettings) -> anyhow::Result<Arc<Repository>> {
    let repository = Repository::new(settings)?;
    match tokio::time::timeout(BACKUP_PROBE_TIMEOUT, Box::pin(repository.probe())).await {
        Ok(Err(error @ (BackupError::Unsupported(_) | BackupError::NoConditionalWrites))) => {
            Err(error).with_context(|| format!("can't back up to {}", settings.target))
        }
        Ok(_) | Err(_) => Ok(repository.into()),
    }
}

/// Runs the backup on a thread of its own, so that hashing and encryption delay no call.
pub fn start(
    settings: &BackupSettings,
    repository: Arc<Repository>,
    cluster: &Cluster,
    states: &Arc<States>,
    metrics: &Arc<Metrics>,
) -> anyhow::Result<Arc<Offsite>> {
    let mut phases = cluster.watch_phase();
    let offsite = Offsite::new(repository, states, metrics, settings.interval, settings.history);
    let offsite = Arc::new(offsite);
    let (running, runtime) = (offsite.clone(), ringway_runtime::cores::build_runtime()?);
    // A replaced process outlives its membership, and must leave the backup to its successor.
    let mut backup = async move || {
        tokio::select! {
            () = running.run() => {}
            _ = phases.wait_for(|phase| *phase == Phase::Dead) => {}
        }
    };
    std::thread::Builder::new().name("backup".to_owned()).spawn(move || runtime.block_on(backup()))?;
    if !settings.is_read_only {
        tracing::info!(url = %settings.target, key = settings.key.fingerprint(), "backing up saved states");
    }
    Ok(offsite)
}
