//! Reloads the cluster's secrets when their file changes, without a restart and without disturbing clients. It also
//! counts the uses of each secret. A rotation has three steps:
//!
//! 1. `old, new` on every node: `new` is accepted everywhere before a node uses it.
//! 2. `new, old` on every node: `new` is used, `old` still accepted.
//! 3. `new` on every node, once `ringway status` counts no session that was sealed under `old`: an id can't change
//!    while its session lives.
//!
//! Any two nodes are at most one step apart at any time, so each accepts what the other uses.

use crate::timers::PEER_WARN_EVERY;
use proto::id::{ClusterSecret, SealKeys};
use ringway_cluster::Cluster;
use ringway_config as config;
use ringway_gateway::timers::STATUS_INTERVAL;
use ringway_metrics::{Metrics, SecretLabels, SecretUseLabels, StrangerLabels};
use ringway_os::file_watch::WatchedFiles;
use ringway_peer::{PeerChannel, PeerEndpoint};
use ringway_runtime::periodic;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::{Instant, MissedTickBehavior};

const SETTING: &str = "secret_file";

/// Applies changes of the secret file to the components that use the secrets.
pub struct SecretRotation {
    pub file: Option<PathBuf>,
    /// The secrets in use.
    pub secrets: Vec<ClusterSecret>,
    pub accounts: Arc<ringway_accounts::Accounts>,
    pub cluster: Arc<Cluster>,
    pub endpoint: Arc<PeerEndpoint>,
    pub metrics: Arc<Metrics>,
}

impl SecretRotation {
    /// Watches the secret file for as long as the node runs.
    pub async fn run(mut self) {
        self.publish("secrets of this cluster");
        // The file may have changed since startup.
        let mut watched = self.file.clone().map(|file| WatchedFiles::unread(vec![file]));

        let mut snapshot = CounterSnapshot::default();
        let mut ticks = periodic::interval(STATUS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut warnings = WarningState::default();
        loop {
            let mut changed = Box::pin(async {
                match &mut watched {
                    Some(watched) => watched.changed(SETTING).await,
                    None => std::future::pending().await,
                }
            });

            // A tick must not restart the wait for a change.
            let contents = loop {
                tokio::select! {
                    contents = &mut changed => break contents,
                    _ = ticks.tick() => {
                        self.update_metrics(&mut snapshot);
                        self.warn_unauthenticated(&mut warnings);
                    }
                }
            };
            drop(changed);

            self.update_metrics(&mut snapshot);
            match (self.reload(&contents.concat()), &mut watched) {
                (Ok(true), _) => snapshot.uses = Default::default(), // new secrets count from zero
                (Err(why), Some(watched)) => watched.reject(SETTING, why),
                (Ok(false), _) | (Err(_), None) => {}
            }
        }
    }

    /// Applies the file's new secrets. Returns whether they changed.
    ///
    /// A file with a bad line changes nothing. That line may be a secret in use, without which this node would lose
    /// its peers or its sessions.
    fn reload(&mut self, text: &[u8]) -> Result<bool, String> {
        let file = self.file.as_deref().unwrap_or_else(|| "".as_ref()).display();
        let changed = validate_change(&self.secrets, text)
            .map_err(|why| format!("{file} was rejected; keeping the previous secrets: {why}"))?;
        let Some(secrets) = changed else { return Ok(false) };
        self.endpoint
            .set_secrets(&secrets)
            .map_err(|error| format!("the new secrets can't be used; keeping the previous ones: {error}"))?;
        self.cluster.set_seal_keys(SealKeys::new(&secrets, self.endpoint.cluster().as_str()));
        self.accounts.secrets_changed();
        self.secrets = secrets;
        self.publish("secrets of this cluster reloaded");
        Ok(true)
    }

    /// Publishes the fingerprints of the current secrets in the log and the metrics.
    fn publish(&self, message: &str) {
        self.metrics.secrets.clear();
        let fingerprints: Vec<_> = self.secrets.iter().map(ClusterSecret::fingerprint).collect();
        for (index, fingerprint) in fingerprints.iter().cloned().enumerate() {
            let role = if index == 0 { "used" } else { "accepted" };
            self.metrics.secrets.get_or_create(&SecretLabels { fingerprint, role }).set(1);
        }
        let Some(file) = &self.file else { return }; // the built-in development secret
        tracing::info!(secrets = fingerprints.len(), used = %fingerprints[0], accepted = %fingerprints[1..].join(","), "{message}");
        if let Some(exposure) = config::permission_warning(file) {
            tracing::warn!("{exposure}");
        }
    }

    fn update_metrics(&self, snapshot: &mut CounterSnapshot) {
        let by_clients = self.cluster.seal_keys().opened_id_counts().collect::<Vec<_>>();
        let by_nodes = self.endpoint.decrypt_counts();
        let uses = [("client", by_clients), ("node", by_nodes)];
        for ((by, counts), before) in uses.into_iter().zip(&mut snapshot.uses) {
            before.resize(counts.len(), 0);
            for (index, secret) in
                self.secrets.iter().enumerate().skip(1).take(counts.len().saturating_sub(1))
            {
                let labels = SecretUseLabels { fingerprint: secret.fingerprint(), by };
                self.metrics
                    .secret_uses
                    .get_or_create(&labels)
                    .inc_by(counts[index].saturating_sub(before[index]));
            }
            *before = counts;
        }

        for (channel, before) in PeerChannel::ALL.into_iter().zip(&mut snapshot.auth_failures) {
            let counts = self.endpoint.unauthenticated().failures(channel);
            let labels = StrangerLabels { at: channel.as_str() };
            self.metrics.strangers.get_or_create(&labels).inc_by(counts - *before);
            *before = counts;
        }
    }

    /// Warns about peers without a valid secret.
    fn warn_unauthenticated(&self, warnings: &mut WarningState) {
        let auth_failures =
            PeerChannel::ALL.map(|channel| self.endpoint.unauthenticated().failures(channel)).iter().sum();
        let is_due = warnings.reported_at.is_none_or(|reported_at| reported_at.elapsed() >= PEER_WARN_EVERY);
        if auth_failures > warnings.reported && is_due {
            let attempts = auth_failures - warnings.reported;
            let last = self.endpoint.unauthenticated().last_source().map(|source| source.to_string());
            tracing::warn!(
                attempts,
                last,
                "rejected peers with none of this cluster's secrets: an outdated secret file, or a foreign sender"
            );
            warnings.reported = auth_failures;
            warnings.reported_at = Some(Instant::now());
        }
    }
}

/// The counter values at the last poll.
#[derive(Default)]
struct CounterSnapshot {
    uses: [Vec<u64>; 2],
    auth_failures: [u64; PeerChannel::ALL.len()],
}

#[derive(Default)]
struct WarningState {
    reported: u64,
    reported_at: Option<Instant>,
}

/// Why a changed secret file is rejected.
#[derive(Debug, PartialEq, Eq)]
enum RotationError {
    /// The file can't be parsed; holds the parser's message.
    InvalidFile(String),
    NoCommonSecret,
}

impl fmt::Display for RotationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidFile(message) => f.write_str(message),
            Self::NoCommonSecret => f.write_str(
                "it has no secret in common with those in use, which would cut this node off from the \
                 others and end all its sessions: first add the new secret as a second line on every node \
                 (or restart the node, if this is intended)",
            ),
        }
    }
}

/// Validates a changed secret file. Returns `None` if its secrets are unchanged.
fn validate_change(
    current: &[ClusterSecret],
    text: &[u8],
) -> Result<Option<Vec<ClusterSecret>>, RotationError> {
    let secrets =
        config::parse_secrets(text).map_err(|error| RotationError::InvalidFile(error.to_string()))?;
    if secrets == current {
        return Ok(None);
    }
    if !secrets.iter().any(|secret| current.contains(secret)) {
        return Err(RotationError::NoCommonSecret);
    }
    Ok(Some(secrets))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secrets(seeds: &[u8]) -> Vec<ClusterSecret> {
        seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])).collect()
    }

    fn text(seeds: &[u8]) -> Vec<u8> {
        secrets(seeds).iter().map(|secret| secret.to_text() + "\n").collect::<String>().into_bytes()
    }

    #[test]
    fn accepts_each_rotation_step() {
        for (current, file) in [([1].as_slice(), [1, 2].as_slice()), (&[1, 2], &[2, 1]), (&[2, 1], &[2])] {
            let validated = validate_change(&secrets(current), &text(file));
            assert_eq!(validated, Ok(Some(secrets(file))), "{current:?} to {file:?}");
            assert_eq!(validate_change(&secrets(current), &text(current)), Ok(None));
        }
    }

    #[test]
    fn rejects_secrets_disjoint_from_current() {
        let why = validate_change(&secrets(&[1]), &text(&[2])).expect_err("nothing in common").to_string();
        assert!(why.contains("second line"), "{why}");
        for bad in [b"".as_slice(), b"# soon", b"rwsec1.cut", b"\xff"] {
            assert!(validate_change(&secrets(&[1]), bad).is_err());
        }
    }
}
