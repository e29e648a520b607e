//! Checks that the backup has the versions that the cluster has.

use crate::Offsite;
use crate::timers::{UPLOAD_POLL, UPLOAD_TIME};
use futures_util::{StreamExt, stream};
use proto::wire::{StateHead, StateId};
use ringway_backup::{BackupError, Listing, Progress, Role, Verified};
use ringway_state::names::{display_name, live_label};
use ringway_state::{Result, StateError, offsite, recovery};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const READS_MAX: usize = 32;

pub struct Coverage<'a> {
    pub(crate) offsite: &'a Offsite,
    /// The shortest time between two uploads of one state.
    pub(crate) interval: Duration,
}

impl Offsite {
    /// Lists the backup. With `verifies`, also [compares](Coverage::compare) it with the cluster.
    pub async fn list(&self, verifies: bool) -> std::result::Result<Listing, BackupError> {
        let mut listing = match self.repository.list(self.states.store().now_s()).await {
            // The cluster may be unable to create the repository.
            Err(BackupError::NoRepository) => {
                Err(self.election.failure().unwrap_or(BackupError::NoRepository))
            }
            listing => listing,
        }?;
        listing.role = Some(self.election.role());
        match self.coverage() {
            _ if !verifies => {}
            Some(coverage) => coverage.compare(&mut listing).await,
            None if listing.role == Some(Role::ReadOnly) => {}
            None => listing.problems.push(BackupError::NotWriter.to_string()),
        }
        Ok(listing)
    }

    /// Reads all snapshots of a state, and has the state's uploader repair any damage.
    pub async fn verify(&self, id: StateId) -> std::result::Result<Verified, BackupError> {
        let verified = self.repository.verify(id).await;
        if verified.as_ref().is_err_and(BackupError::is_damage) {
            offsite::report_suspect(&self.states, id).await;
        }
        verified
    }
}

impl Coverage<'_> {
    /// Waits until the cluster has all states of the backup.
    pub async fn wait_until_complete(&self) -> Result<()> {
        let late = "the cluster may still lack states of its backup; run `ringway backup restore --all`, or try again later";
        wait_until(late, || recovery::is_complete(&self.offsite.states)).await
    }

    /// Waits until the snapshots from which a move's source was restored belong to that source.
    pub async fn wait_for_recorded_restore(&self, id: StateId) -> Result<()> {
        let head = offsite::newest_head(&self.offsite.states, id).await?.ok_or(StateError::NotFound)?;
        let late = "the state can't move until the backup has recorded its restore";
        wait_until(late, || async {
            self.offsite.repository.has_recorded_restore(id, &head).await.unwrap_or(false)
        })
        .await
    }

    /// Waits until the backup has a state's present version, with the snapshots of a move's source. Fails with the
    /// message `late`.
    pub async fn wait_for_upload(&self, id: StateId, late: &'static str) -> Result<()> {
        let head = offsite::newest_head(&self.offsite.states, id).await?.ok_or(StateError::NotFound)?;
        wait_until(late, || async { matches!(self.progress(id, &head).await, Ok(Progress::Uploaded)) }).await
    }

    /// Waits until no restore would bring a deleted state back.
    pub async fn wait_for_deletion(&self, id: StateId) -> Result<()> {
        let head = offsite::newest_head(&self.offsite.states, id).await?;
        let Some(head) = head.filter(|head| head.root.is_none()) else { return Ok(()) };
        wait_until("the backup may still have a deleted state; see `ringway status`", || async {
            matches!(self.progress(id, &head).await, Ok(Progress::Uploaded))
                && self.offsite.failure().is_none()
        })
        .await
    }

    /// Adds a problem for each state whose present version does not reach the backup in time, and names the states that
    /// only the backup has. Waits for the uploads that are due, because a busy state usually has one.
    async fn compare(&self, listing: &mut Listing) {
        for id in listing.unerased.iter().filter_map(|id| id.parse().ok()) {
            offsite::report_suspect(&self.offsite.states, id).await;
        }

        let mut cluster = ringway_state::listing::Listing::new(&self.offsite.states);
        let mut heads = BTreeMap::new();
        while let Some(page) = cluster.next_page().await {
            heads.extend(page.into_iter().map(|(id, survey)| (id, survey.newest().cloned())));
        }

        let missing = cluster.missing_nodes();
        let mut problems: Vec<_> =
            missing.iter().map(|name| format!("node {name} has not listed its states")).collect();
        problems.extend(cluster.problem().map(|reason| reason.to_string()));
        let restorable = listing.states.iter().filter(|row| row.main && !row.deleted);
        let ids: BTreeSet<StateId> = restorable.filter_map(|row| row.id.parse().ok()).collect();
        if problems.is_empty() {
            listing.only_in_backup =
                ids.iter().filter(|id| !heads.contains_key(id)).map(StateId::to_string).collect();
        }

        let (listed_at, now) = (Instant::now(), Duration::from_secs(self.offsite.states.store().now_s()));
        let mut checks = Vec::new();
        for (id, head) in heads {
            // A deleted state matters only if a restore would bring it back.
            let is_checked =
                |head: &StateHead| live_label(head).is_some() || (head.root.is_none() && ids.contains(&id));
            let Some(head) = head.filter(is_checked) else { continue };
            let age = now.saturating_sub(Duration::from_secs(head.saved_s));
            checks.push(self.find_gap(id, head, age, listed_at));
        }
        let gaps: Vec<_> = stream::iter(checks).buffered(READS_MAX).boxed().collect().await;
        listing.problems.extend(gaps.into_iter().flatten().chain(problems));
    }

    /// `age` is that of the last change, as of `listed_at`.
    async fn find_gap(
        &self,
        id: StateId,
        head: StateHead,
        age: Duration,
        listed_at: Instant,
    ) -> Option<String> {
        let name = display_name(&head.label);
        loop {
            let overdue = match self.progress(id, &head).await {
                Ok(Progress::Diverged) => {
                    return Some(format!(
                        "{name} ({id}): a restore would use another generation than this cluster's"
                    ));
                }
                Ok(progress) => progress.overdue(age + listed_at.elapsed(), self.interval)?,
                Err(error) => return Some(format!("{name} ({id}): {error}")),
            };
            if head.root.is_some() && self.is_deleted(id).await {
                return None;
            }
            if overdue >= UPLOAD_TIME {
                offsite::report_suspect(&self.offsite.states, id).await;
                let lacking =
                    if head.root.is_some() { "the present version" } else { "the state's deletion" };
                return Some(format!("{name} ({id}): the backup lacks {lacking}"));
            }
            sleep(UPLOAD_POLL).await;
        }
    }

    async fn progress(&self, id: StateId, head: &StateHead) -> std::result::Result<Progress, BackupError> {
        self.offsite.repository.progress(id, head, self.offsite.states.store().now_s()).await
    }

    async fn is_deleted(&self, id: StateId) -> bool {
        offsite::newest_head(&self.offsite.states, id)
            .await
            .is_ok_and(|head| head.is_none_or(|head| head.root.is_none()))
    }
}

/// Polls `condition`, and fails with the message `late` after [`UPLOAD_TIME`].
async fn wait_until<F: Future<Output = bool>>(late: &'static str, condition: impl Fn() -> F) -> Result<()> {
    let polling = async {
        while !condition().await {
            sleep(UPLOAD_POLL).await;
        }
    };
    Ok(timeout(UPLOAD_TIME, polling).await.map_err(|_| io::Error::other(late))?)
}
