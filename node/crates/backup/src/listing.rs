//! Lists a repository's generations for operators, and deletes those that they don't want.

use crate::catalog::Catalog;
use crate::error::{BackupError, Result};
use crate::repository::{COMMIT_LIFETIME_MIN, Repository};
use futures_util::{StreamExt, stream};
use proto::wire::{StateHead, StateId, StateLabel};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const READS_MAX: usize = 32;

/// The JSON of `GET /v1/backup`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Listing {
    pub states: Vec<ListedGeneration>,
    /// One message for each state whose catalog is unreadable.
    pub problems: Vec<String>,
    /// The ids of the states that the cluster lacks. Only a verification through a node looks for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only_in_backup: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ListedGeneration {
    pub id: String,
    pub route: String,
    /// `None` for a session's state.
    pub caller: Option<String>,
    pub caller_name: Option<String>,
    pub generation: usize,
    /// Whether a restore uses this generation by default.
    pub main: bool,
    pub snapshot_count: usize,
    pub oldest: ListedSnapshot,
    pub latest: ListedSnapshot,
    /// Present only in the listing of one state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<ListedSnapshot>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ListedSnapshot {
    pub time_s: u64,
    pub bytes: u64,
}

/// Whether the repository is up to date with a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The repository has the state's content or a later version, and any snapshots from a move's source.
    Uploaded,
    Behind {
        snapshot_age: Duration,
    },
    NoSnapshot,
}

impl Progress {
    /// Returns for how long the upload of a change has been due. `None` if no upload is due.
    pub fn overdue(self, change_age: Duration, interval: Duration) -> Option<Duration> {
        match self {
            Self::Uploaded => None,
            Self::Behind { snapshot_age } => Some(snapshot_age.checked_sub(interval)?.min(change_age)),
            Self::NoSnapshot => Some(change_age),
        }
    }
}

impl Repository {
    pub async fn list(&self) -> Result<Listing> {
        self.check().await?;
        let tips = self.list_tips().await?;

        let mut listing = Listing::default();
        let reads = stream::iter(tips).map(|(folder, commit)| self.read_recent_catalog(folder, commit));
        let mut catalogs = reads.buffer_unordered(READS_MAX).boxed();
        while let Some(catalog) = catalogs.next().await {
            if let Err(error @ BackupError::Damaged(_)) = catalog {
                listing.problems.push(error.to_string());
            } else {
                let catalog = catalog?;
                listing
                    .states
                    .extend(rows(&catalog).map(|row| ListedGeneration { snapshots: Vec::new(), ..row }));
            }
        }
        listing.states.sort_by_cached_key(|row| (row.route.clone(), row.caller_name.clone(), row.id.clone()));
        Ok(listing)
    }

    pub async fn list_state(&self, id: StateId) -> Result<Listing> {
        let states: Vec<_> = rows(&self.read_tip(id).await?.catalog).collect();
        if states.is_empty() {
            Err(BackupError::NoSuchState)
        } else {
            Ok(Listing { states, ..Listing::default() })
        }
    }

    /// Compares the repository with a state's present version. The node's clock `now_s` counts too, because a node that
    /// can't write to the store can't read the store's clock.
    pub async fn progress(&self, id: StateId, head: &StateHead, now_s: u64) -> Result<Progress> {
        let catalog = self.read_tip(id).await?.catalog;
        let Some(own) = catalog.find_own(head).map(|index| &catalog.generations[index]) else {
            return Ok(Progress::NoSnapshot);
        };
        let Some(last) = own.snapshots.last() else { return Ok(Progress::NoSnapshot) };
        let knows_move = head.lineage.moved.is_none_or(|mark| own.version > mark.after);
        if knows_move && (Some(last.root) == head.root || own.version > head.version) {
            return Ok(Progress::Uploaded);
        }
        Ok(Progress::Behind {
            snapshot_age: Duration::from_secs(self.now_s().max(now_s).saturating_sub(last.time_s)),
        })
    }

    /// Returns whether the state's own generation has adopted the snapshots of its last restore, if it had one.
    pub async fn has_recorded_restore(&self, id: StateId, head: &StateHead) -> Result<bool> {
        let Some(mark) = head.lineage.restored else { return Ok(true) };
        let catalog = self.read_tip(id).await?.catalog;
        Ok(catalog.find_own(head).is_some_and(|own| catalog.generations[own].version > mark.after))
    }

    /// Deletes a generation, unless the cluster's `present` version continues it. Takes half a minute.
    pub async fn delete_generation(
        &self,
        id: StateId,
        number: usize,
        present: Option<&StateHead>,
    ) -> Result<()> {
        let mut tip = self.read_tip(id).await?;
        let mut catalog = tip.catalog.clone();
        let index = number.checked_sub(1).filter(|index| *index < catalog.generations.len());
        let index = index.ok_or(BackupError::NoSuchState)?;
        if present.is_some_and(|head| head.root.is_some() && catalog.is_continued_by(index, head)) {
            return Err(BackupError::InUse);
        }
        catalog.generations[index].erase();
        if catalog.main == index {
            let remaining = catalog.generations.iter().rposition(|other| !other.snapshots.is_empty());
            catalog.main = remaining.unwrap_or(catalog.main);
        }
        self.commit(&mut tip, catalog, Vec::new()).await?;

        tokio::time::sleep(COMMIT_LIFETIME_MIN).await;
        self.sweep(&mut self.read_tip(id).await?, tip.commit).await
    }

    /// Reads the catalog of `commit`, or of the latest commit if `commit` was deleted during a long listing.
    async fn read_recent_catalog(&self, folder: String, commit: u64) -> Result<Catalog> {
        match self.read_catalog(&folder, commit).await {
            Err(BackupError::Missing(_)) => {
                self.read_catalog(&folder, self.find_last_commit(&folder).await?).await
            }
            read => read,
        }
    }
}

fn rows(catalog: &Catalog) -> impl Iterator<Item = ListedGeneration> {
    catalog.generations.iter().enumerate().filter_map(|(index, generation)| {
        let snapshots = generation.snapshots.iter();
        let snapshots: Vec<_> = snapshots
            .map(|snapshot| ListedSnapshot { time_s: snapshot.time_s, bytes: snapshot.len })
            .collect();
        let label: StateLabel = serde_json::from_str(&generation.label).unwrap_or_default();
        Some(ListedGeneration {
            id: catalog.id.to_string(),
            route: label.route,
            caller: label.caller.filter(|_| label.session.is_none()).map(|caller| caller.to_string()),
            caller_name: label.caller_name,
            generation: index + 1,
            main: index == catalog.main,
            snapshot_count: snapshots.len(),
            oldest: *snapshots.first()?,
            latest: *snapshots.last()?,
            snapshots,
        })
    })
}
