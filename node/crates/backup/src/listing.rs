//! Lists a repository's generations for operators, and deletes those that they don't want.

use crate::catalog::{Catalog, Comparison};
use crate::claims::Claims;
use crate::election::{Election, Role};
use crate::error::{BackupError, Result};
use crate::repository::{FolderSummary, Repository, Tip};
use crate::timers::COMMIT_LIFETIME_MIN;
use futures_util::{StreamExt, stream};
use proto::wire::{StateHead, StateId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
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
    /// The ids of the deleted states whose objects are overdue for removal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unerased: Vec<String>,
    /// The role of the node's cluster. Absent without a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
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
    /// Whether the state is deleted, and was asked to keep its snapshots.
    #[serde(default)]
    pub deleted: bool,
    /// Whether a later cluster has copied or deleted these snapshots, which stay only in case their cluster is alive.
    #[serde(default)]
    pub superseded: bool,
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
    /// A restore would not bring back this state's data, whatever is uploaded.
    Diverged,
}

/// A state of which the repository may have snapshots.
pub struct Folder {
    name: String,
    commit: u64,
    /// Set if the caller knows the state.
    pub id: Option<StateId>,
}

impl Progress {
    /// Returns for how long the upload of a change has been due. `None` if no upload is due.
    pub fn overdue(self, change_age: Duration, interval: Duration) -> Option<Duration> {
        match self {
            Self::Uploaded => None,
            Self::Behind { snapshot_age } => Some(snapshot_age.checked_sub(interval)?.min(change_age)),
            Self::NoSnapshot | Self::Diverged => Some(change_age),
        }
    }
}

impl Repository {
    /// Lists all generations. `now_s` is this machine's clock, since a reader can't read the store's.
    pub async fn list(&self, now_s: u64) -> Result<Listing> {
        self.check().await?;
        let mut folders = self.list_folders().await?;
        // The tip and its marker remain, and the rest goes in the first sweep after the deletion.
        let is_overdue = |erased_s| erased_s + 2 * COMMIT_LIFETIME_MIN.as_secs() < now_s.max(self.now_s());
        folders.retain(|_, folder| {
            folder.erased_s().is_none_or(|erased_s| folder.objects > 2 && is_overdue(erased_s))
        });

        let (mut listing, claims) = (Listing::default(), self.claims());
        let reads = stream::iter(folders).map(|(name, summary)| async move {
            (summary.erased_s().is_some(), self.read_recent_catalog(name, summary.commit).await)
        });
        let mut catalogs = reads.buffer_unordered(READS_MAX).boxed();
        while let Some((is_erased, read)) = catalogs.next().await {
            let (catalog, damage) = read?;
            listing.problems.extend(damage.map(|damage| damage.to_string()));
            let Some(catalog) = catalog else { continue };
            listing.unerased.extend(is_erased.then(|| catalog.id.to_string()));
            listing
                .states
                .extend(rows(&catalog, &claims).map(|row| ListedGeneration { snapshots: Vec::new(), ..row }));
        }
        listing.states.sort_by_cached_key(|row| (row.route.clone(), row.caller_name.clone(), row.id.clone()));
        Ok(listing)
    }

    /// Lists the states that may have snapshots, without reading any. Recognizes the `known` ones.
    pub async fn folders(&self, known: &[StateId]) -> Result<Vec<Folder>> {
        let mut folders = self.list_folders().await?;
        let ids: BTreeMap<_, _> = known.iter().map(|id| (self.keys.folder(*id), *id)).collect();
        // A cluster may have an outdated copy of a deleted state.
        folders.retain(|name, summary| summary.erased_s().is_none() || ids.contains_key(name));
        let folder = |(name, summary): (String, FolderSummary)| Folder {
            id: ids.get(&name).copied(),
            name,
            commit: summary.commit,
        };
        Ok(folders.into_iter().map(folder).collect())
    }

    /// Returns the id of a folder's state, if a caller can ask for that state. Sessions end with their cluster.
    pub async fn callers_state_in(&self, folder: &Folder) -> Result<Option<StateId>> {
        match self.read_recent_catalog(folder.name.clone(), folder.commit).await? {
            (_, Some(damage)) => Err(damage),
            (catalog, None) => {
                let is_wanted = |row: ListedGeneration| row.main && !row.deleted && row.caller.is_some();
                Ok(catalog
                    .filter(|catalog| rows(catalog, &self.claims()).any(is_wanted))
                    .map(|catalog| catalog.id))
            }
        }
    }

    pub async fn list_state(&self, id: StateId) -> Result<Listing> {
        let tip = self.read_tip(id).await?;
        let states: Vec<_> = rows(&tip.catalog, &self.claims()).collect();
        if states.is_empty() {
            return Err(tip.damage.unwrap_or(BackupError::NoSuchState));
        }
        Ok(Listing {
            states,
            problems: tip.damage.iter().map(ToString::to_string).collect(),
            ..Listing::default()
        })
    }

    /// Compares the repository with a state's present version. The node's clock `now_s` counts too, because a node that
    /// can't write to the store can't read the store's clock.
    pub async fn progress(&self, id: StateId, head: &StateHead, now_s: u64) -> Result<Progress> {
        let Tip { catalog, damage: None, .. } = self.read_tip(id).await? else {
            return Ok(Progress::NoSnapshot);
        };
        let claims = self.claims();
        let default = catalog.default_generation(&claims);
        let has_content = default.and_then(|default| catalog.generations[default].live_root()) == head.root;
        if has_content && (head.lineage.moved.is_none() || head.root.is_none()) {
            return Ok(Progress::Uploaded);
        }
        let is_default = |own: &usize| default == Some(*own);
        let Some(own) = catalog.find_own(head).filter(is_default).map(|index| &catalog.generations[index])
        else {
            let is_forked = catalog.compare(Some(head), None, &claims) == Comparison::Forked;
            return Ok(if is_forked { Progress::Diverged } else { Progress::NoSnapshot });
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
        election: &Election,
        id: StateId,
        number: usize,
        present: Option<&StateHead>,
    ) -> Result<()> {
        let claims = election.mandate().await?;
        let mut tip = self.read_tip(id).await?;
        tip.damage.take().map_or(Ok(()), Err)?;
        let mut catalog = tip.catalog.clone();
        let index = number.checked_sub(1).filter(|index| *index < catalog.generations.len());
        let index = index.ok_or(BackupError::NoSuchState)?;
        let is_used = |head: &StateHead| head.root.is_some() && catalog.is_continued_by(index, head);
        if present.is_some_and(is_used) && !catalog.is_obsolete(index, &claims) {
            return Err(BackupError::InUse);
        }
        catalog.erase_generation(index, &claims, self.now_s());
        self.commit(&mut tip, catalog, Vec::new()).await?;
        self.mark_if_erased(&mut tip).await?;

        tokio::time::sleep(COMMIT_LIFETIME_MIN).await;
        self.sweep(&mut self.read_tip(id).await?, tip.commit).await
    }

    /// Reads the catalog of `commit`. If that commit is damaged, or was deleted during a long listing, returns the last
    /// readable catalog with the tip's damage.
    async fn read_recent_catalog(
        &self,
        folder: String,
        commit: u64,
    ) -> Result<(Option<Catalog>, Option<BackupError>)> {
        match self.read_commit(&folder, commit).await {
            Err(error) if error.is_damage() => {
                let tip = self.read_folder(folder, StateId([0; 16])).await?;
                Ok((tip.cached.map(|_| tip.catalog), tip.damage))
            }
            read => Ok((Some(read?.catalog), None)),
        }
    }
}

fn rows(catalog: &Catalog, claims: &Claims) -> impl Iterator<Item = ListedGeneration> {
    catalog.generations.iter().enumerate().filter_map(move |(index, generation)| {
        let snapshots = generation.snapshots.iter();
        let snapshots: Vec<_> = snapshots
            .map(|snapshot| ListedSnapshot { time_s: snapshot.time_s, bytes: snapshot.len })
            .collect();
        let label = generation.label.state().unwrap_or_default();
        Some(ListedGeneration {
            id: catalog.id.to_string(),
            route: label.route,
            caller: label.caller.filter(|_| label.session.is_none()).map(|caller| caller.to_string()),
            caller_name: label.caller_alias.map(|alias| alias.text).or(label.caller_name),
            generation: index + 1,
            main: Some(index) == catalog.default_generation(claims),
            deleted: generation.label.is_kept,
            superseded: catalog.is_obsolete(index, claims),
            snapshot_count: snapshots.len(),
            oldest: *snapshots.first()?,
            latest: *snapshots.last()?,
            snapshots,
        })
    })
}
