//! Lists a repository's generations for operators, and deletes those that they don't want.

use crate::catalog::Catalog;
use crate::error::{BackupError, Result};
use crate::repository::{COMMIT_LIFETIME_MIN, Repository};
use futures_util::{StreamExt, stream};
use proto::wire::{StateHead, StateId, StateLabel};
use serde::{Deserialize, Serialize};

const READS_MAX: usize = 32;

/// The JSON of `GET /v1/backup`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Listing {
    pub states: Vec<ListedGeneration>,
    /// One message for each state whose catalog is unreadable.
    pub problems: Vec<String>,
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
            Ok(Listing { states, problems: Vec::new() })
        }
    }

    /// Returns whether the repository has the content of `head`, or a later version.
    pub async fn has_version(&self, id: StateId, head: &StateHead) -> Result<bool> {
        let generations = self.read_tip(id).await?.catalog.generations;
        Ok(generations.iter().filter(|generation| generation.is_continued_by(head)).any(|generation| {
            generation
                .snapshots
                .last()
                .is_some_and(|last| Some(last.root) == head.root || generation.version > head.version)
        }))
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
        let generation =
            catalog.generations.get_mut(number.wrapping_sub(1)).ok_or(BackupError::NoSuchState)?;
        if present.is_some_and(|head| head.root.is_some() && generation.is_continued_by(head)) {
            return Err(BackupError::InUse);
        }
        generation.erase();
        if catalog.main == number - 1 {
            let remaining = catalog.generations.iter().rposition(|other| !other.snapshots.is_empty());
            catalog.main = remaining.unwrap_or(catalog.main);
        }
        self.commit(&mut tip, catalog, Vec::new()).await?;

        tokio::time::sleep(COMMIT_LIFETIME_MIN).await;
        self.sweep(&mut self.read_tip(id).await?, tip.commit).await
    }

    /// A long listing can outlast a commit.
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
