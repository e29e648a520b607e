//! Counts this node's sessions that need a secret which the node only accepts. An id never changes, so a session needs
//! the secret that sealed it for as long as it lasts.

use super::listing::SessionDirectory;
use crate::timers::BATCH_PAUSE;
use proto::id::Nonce;
use proto::wire::SessionRole;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Records per lock acquisition. A million take 500 pauses, well within a query's timeout.
const BATCH_LEN: usize = 2_048;

/// A node's secrets, by their fingerprints.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SecretUse {
    /// The secret with which the node seals new sessions.
    pub used: u32,
    pub others: Vec<SecretNeed>,
    /// The verdicts that the counts reflect. `None` if those changed during the count.
    pub digest: Option<u64>,
}

/// The sessions that need one secret.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct SecretNeed {
    pub fingerprint: u32,
    pub owned: u64,
    /// Sessions that were handed over, or whose owner has ended. Their new owners may count them too.
    pub moving: u64,
}

impl SessionDirectory {
    pub async fn count_secret_use(&self) -> SecretUse {
        let keys = Arc::clone(&self.deps.cluster.seal_keys());
        let digest = || self.deps.table.records(|records, _| records.digest());
        let digest_before = digest();
        let unneeded = |&fingerprint| SecretNeed { fingerprint, ..SecretNeed::default() };
        let mut others = Vec::from_iter(keys.other_secrets().iter().map(unneeded));

        let mut next = (!others.is_empty()).then_some(Nonce([0; 12]));
        while let Some(from) = next {
            let batch = self.deps.table.records(|records, _| records.list(from, BATCH_LEN));
            for (record, role) in &batch {
                for need in others.iter_mut().filter(|need| record.birth.may_need_secret(need.fingerprint)) {
                    match role {
                        SessionRole::Own => need.owned += 1,
                        SessionRole::Given { .. } | SessionRole::Kept { .. } => need.moving += 1,
                    }
                }
            }
            next = batch.get(BATCH_LEN - 1).and_then(|(last, _)| last.nonce.next());
            tokio::time::sleep(BATCH_PAUSE).await;
        }
        SecretUse {
            used: keys.used_secret(),
            others,
            digest: (digest() == digest_before).then_some(digest_before),
        }
    }
}
