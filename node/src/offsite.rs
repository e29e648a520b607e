//! Connects a node's [states](ringway_state::offsite) to their [backup](ringway_backup) in object storage.

mod coverage;

use crate::cluster::seconds_since_epoch;
use async_trait::async_trait;
use coverage::Coverage;
use proto::wire::{ChunkHash, StateHead, StateId};
use ringway_backup::{Duty, Repository, Source, SourceVersion, Uploader};
use ringway_config::BackupSettings;
use ringway_metrics::Metrics;
use ringway_state::States;
use ringway_state::decide::thinning;
use ringway_state::offsite::{self, StoredVersion};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long a drain waits for uploads that the remaining nodes can finish instead.
const FLUSH_WITH_HEIR_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
pub(crate) struct Offsite {
    /// `None` without the setting `backup`.
    pub(crate) repository: Option<Arc<Repository>>,
    /// Also `None` if the backup is read-only.
    uploader: Option<Arc<Uploader>>,
}

impl Offsite {
    /// Starts the uploads on a thread of their own, so that hashing and encryption delay no call.
    pub(crate) fn start(
        settings: Option<&BackupSettings>,
        states: &Arc<States>,
        metrics: &Arc<Metrics>,
    ) -> anyhow::Result<Self> {
        let Some(settings) = settings else { return Ok(Self::default()) };
        let repository = Arc::new(Repository::new(settings)?);
        if settings.is_read_only {
            return Ok(Self { repository: Some(repository), uploader: None });
        }

        offsite::enable(states);
        let source = Arc::new(LocalStates(states.clone()));
        let uploader =
            Uploader::new(repository.clone(), source, metrics.clone(), settings.interval, settings.history);
        let uploader = Arc::new(uploader);
        let running = uploader.clone();
        let runtime = ringway_runtime::cores::build_runtime()?;
        std::thread::Builder::new()
            .name("backup".to_owned())
            .spawn(move || runtime.block_on(running.run()))?;
        tracing::info!(url = %settings.target, key = settings.key.fingerprint(), "backing up saved states");
        Ok(Self { repository: Some(repository), uploader: Some(uploader) })
    }

    /// Returns `None` unless this cluster writes a backup.
    pub(crate) fn coverage(&self, states: &Arc<States>) -> Option<Coverage> {
        let interval = self.uploader.as_ref()?.interval();
        Some(Coverage { repository: self.repository.clone()?, states: states.clone(), interval })
    }

    pub(crate) fn update_gauges(&self, metrics: &Metrics) {
        if let Some(uploader) = &self.uploader {
            metrics.backup_lag.set(uploader.lag_s().cast_signed());
        }
    }

    /// Uploads a draining node's last changes.
    pub(crate) async fn flush(&self, time_left: Duration, has_heir: bool) {
        let Some(uploader) = &self.uploader else { return };
        let limit = if has_heir { time_left.min(FLUSH_WITH_HEIR_MAX) } else { time_left };
        if tokio::time::timeout(limit, uploader.flush()).await.is_err() {
            let remedy = if has_heir { "the remaining nodes upload them" } else { "keep state_dir" };
            tracing::warn!(
                lag_s = uploader.lag_s(),
                "the backup may lack this node's last changes; {remedy}"
            );
        }
    }
}

struct LocalStates(Arc<States>);

struct LocalVersion(StoredVersion);

#[async_trait]
impl Source for LocalStates {
    fn visit(&self, duty: Duty<'_>) {
        offsite::visit_duties(&self.0, duty);
    }

    async fn open(&self, id: StateId) -> io::Result<Box<dyn SourceVersion>> {
        Ok(Box::new(LocalVersion(StoredVersion::open(&self.0, id).await.map_err(io::Error::other)?)))
    }

    fn confirm_deletion(&self, id: StateId) {
        offsite::confirm_deletion(&self.0, id);
    }

    fn now_s(&self) -> u64 {
        seconds_since_epoch().into()
    }

    fn thin(&self, times_s: &[u64], now_s: u64) -> Vec<bool> {
        let times_ms: Vec<_> = times_s.iter().map(|time_s| time_s * 1_000).collect();
        thinning::thin(&times_ms, now_s * 1_000, Duration::MAX)
    }
}

#[async_trait]
impl SourceVersion for LocalVersion {
    fn head(&self) -> &StateHead {
        &self.0.head
    }

    fn chunks(&self) -> &[ChunkHash] {
        &self.0.chunks
    }

    async fn read(&self, chunks: &[ChunkHash]) -> io::Result<Vec<Vec<u8>>> {
        self.0.read(chunks.to_vec()).await.map_err(io::Error::other)
    }
}
