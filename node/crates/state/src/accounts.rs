//! Stores a user's account as a state with only a sealed text, which has no history, backup or export.
//!
//! An old version may be one that its user has disconnected, or hold a spent token. So unlike other states, an account
//! that may lack changes counts as absent.

use crate::decide::survey::{StartingPoint, StateSurvey};
use crate::operations::Export;
use crate::{Manifest, OpenMode, Result, StateError, States, Volume, caller_state_id};
use proto::id::Principal;
use proto::wire::{CallerName, StateHead, StateLabel};
use ringway_runtime::awake::Instant;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

pub struct SavedAccount {
    pub text: Arc<str>,
    pub used_s: u64,
}

/// Reads the newest version. Claims the account only if a version seems to be lost.
pub async fn read(states: &States, route: &str, caller: Principal) -> Result<Option<SavedAccount>> {
    let (id, began) = (caller_state_id(&StateLabel::of_account(route, caller).route, caller), Instant::now());
    loop {
        let (mut used_s, mut is_doubtful) = (0, false);
        let choose = |survey: &StateSurvey| {
            is_doubtful = seems_to_lack_version(states, survey);
            certain_head(states, survey).inspect(|head| used_s = head.used_s)
        };
        let found = match Box::pin(Export::read_chosen(states, id, choose)).await {
            Ok(export) => Ok(export.metadata.text.map(|text| SavedAccount { text, used_s })),
            Err(StateError::NotFound) if is_doubtful => Box::pin(read_as_owner(states, route, caller)).await,
            Err(error) => Err(error),
        };
        match found {
            Ok(found) => return Ok(found),
            Err(StateError::NotFound) => return Ok(None),
            Err(error) if error.is_transient() && states.may_retry(began) => {
                sleep(states.retry_delay(began)).await
            }
            Err(error) => return Err(error),
        }
    }
}

/// Nodes report at different moments, so a version that is being saved or handed over can look lost. Only a claim stops
/// the writer, and so proves a loss.
fn seems_to_lack_version(states: &States, survey: &StateSurvey) -> bool {
    survey.newest().is_some_and(|newest| newest.root.is_some() && !newest.is_incomplete)
        && matches!(states.decide(survey, None), StartingPoint::From { may_have_lost: true, .. })
}

async fn read_as_owner(states: &States, route: &str, caller: Principal) -> Result<Option<SavedAccount>> {
    let lock = AccountLock::acquire(states, route, caller).await?;
    let used_s = lock.volume.draft().await.head.used_s;
    Ok(lock.text().await?.map(|text| SavedAccount { text, used_s }))
}

fn certain_head(states: &States, survey: &StateSurvey) -> Result<StateHead> {
    match states.decide(survey, None) {
        _ if !states.network().is_leased() => Err(StateError::NoLease),
        _ if survey.is_existence_unknown() => Err(StateError::MissingSeeds),
        StartingPoint::From { head: Some(head), may_have_lost: false } if !head.is_incomplete => {
            Ok(head.clone())
        }
        StartingPoint::From { .. } | StartingPoint::Damaged => Err(StateError::NotFound),
        StartingPoint::WaitFor(nodes) => Err(StateError::AwaitingNodes(nodes)),
    }
}

/// Returns the labels of the accounts that this node has heard of.
pub fn known_labels(states: &States) -> Vec<StateLabel> {
    crate::names::known_heads(states)
        .filter(|head| head.root.is_some() && head.label.is_account())
        .map(|head| head.label)
        .collect()
}

/// Makes one task of one node the only writer of an account.
pub struct AccountLock {
    _exclusive: OwnedMutexGuard<()>,
    volume: Arc<Volume>,
}

impl AccountLock {
    pub async fn acquire(states: &States, route: &str, caller: Principal) -> Result<Self> {
        let label = StateLabel::of_account(route, caller);
        let (id, began) = (caller_state_id(&label.route, caller), Instant::now());
        while states.may_retry(began) {
            let volume = match states.open(id, OpenMode::OrCreate(&label)).await {
                Err(StateError::Damaged) => states.open(id, OpenMode::Overwrite(&label)).await?,
                opened => opened?,
            };
            let locking = tokio::time::timeout(crate::timers::OPEN_TIMEOUT, volume.lock_exclusive());
            if let (Ok(_exclusive), false) = (locking.await, volume.is_retired()) {
                return Ok(Self { _exclusive, volume });
            }
        }
        Err(StateError::OwnedBy(states.network().me().name))
    }

    pub async fn text(&self) -> Result<Option<Arc<str>>> {
        let mut draft = self.volume.draft().await;
        if draft.head.is_incomplete { Ok(None) } else { Ok(draft.manifest().await?.text) }
    }

    pub async fn label(&self) -> StateLabel {
        self.volume.draft().await.head.label.clone()
    }

    pub async fn set_names(&self, names: CallerName) {
        self.volume.draft().await.head.label.update_names(names);
    }

    pub async fn touch(&self) {
        self.volume.draft().await.touch();
    }

    pub async fn save(&self, text: String) -> Result<()> {
        let mut draft = self.volume.draft().await;
        (draft.head.len, draft.head.is_incomplete) = (text.len() as u64, false);
        draft.save(Manifest { text: Some(text.into()), ..Manifest::default() }).await
    }

    /// The tombstone never expires, so that no returning copy revives the account.
    pub async fn delete(&self) -> Result<()> {
        Box::pin(self.volume.draft().await.delete()).await
    }
}

/// The next writer makes its own claim, and so trusts nothing of a draft whose save may have failed.
impl Drop for AccountLock {
    fn drop(&mut self) {
        self.volume.retire();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::Cluster;
    use std::time::Duration;

    async fn save(states: &States, text: &str) -> Result<()> {
        AccountLock::acquire(states, "/mcp", Principal::ANYONE).await?.save(text.to_owned()).await
    }

    #[tokio::test(start_paused = true)]
    async fn read_that_overlaps_a_handover_finds_the_account() -> Result<()> {
        for late in "abc".chars() {
            for (reader, writer) in
                "abc".chars().flat_map(|reader| "abc".chars().map(move |writer| (reader, writer)))
            {
                let cluster = Cluster::new("abc");
                save(cluster.node('a'), "old").await?;

                cluster.network_state().slow.push(late);
                let saving = async {
                    sleep(Duration::from_millis(100)).await;
                    cluster.network_state().slow.clear();
                    cluster.network_state().draining.push(late);
                    save(cluster.node(writer), "new").await
                };
                let (found, saved) =
                    tokio::join!(read(cluster.node(reader), "/mcp", Principal::ANYONE), saving);
                saved?;
                assert!(found?.is_some(), "{reader} reads, {writer} writes, {late} drains and reports late");
            }
        }
        Ok(())
    }
}
