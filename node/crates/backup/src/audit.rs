//! Finds the snapshots of a generation that can't be read any more.

use crate::catalog::{Generation, ObjectUse, Snapshot};
use crate::error::{BackupError, Result};
use crate::repository::{Repository, Tip};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Audit {
    /// Reads a little of each object of the last snapshot, and all snapshots only if that fails.
    Sample,
    Full,
}

/// Returns the snapshots of `generation` that are unreadable, and drops those of them that are lost for good.
pub(crate) async fn audit(
    repository: &Repository,
    tip: &Tip,
    generation: &mut Generation,
    requested: Option<Audit>,
) -> Result<Vec<Snapshot>> {
    let is_suspect =
        tip.damage.is_some() || tip.missing.iter().any(|object| generation.objects.contains_key(object));
    let sampled = match (requested, generation.snapshots.last()) {
        _ if is_suspect => Err(None),
        (None, _) | (_, None) => Ok(()),
        (Some(Audit::Sample), Some(last)) => repository.sample_snapshot(tip, *last).await.map_err(Some),
        (Some(Audit::Full), _) => {
            repository.verify_snapshots(tip, &generation.snapshots, &mut BTreeSet::new()).await.map_err(Some)
        }
    };
    match sampled {
        Ok(()) => return Ok(Vec::new()),
        Err(Some(error)) if !error.is_damage() => return Err(error),
        Err(_) => {}
    }

    let (mut intact, mut unreadable) = (BTreeSet::new(), Vec::new());
    for snapshot in generation.snapshots.clone() {
        match repository.verify_snapshots(tip, &[snapshot], &mut intact).await {
            Ok(()) => continue,
            Err(BackupError::Archived(_)) => {} // an operator can bring the object back
            Err(error) if error.is_damage() => generation.snapshots.retain(|other| *other != snapshot),
            Err(error) => return Err(error),
        }
        unreadable.push(snapshot);
    }
    generation.objects.retain(|object, _| !tip.missing.contains(object));

    // The objects of an unreadable catalog expire with the next snapshot, so that an operator has time to rescue them.
    for object in &tip.unknown {
        generation.objects.insert(*object, ObjectUse { len: 0, last_commit: tip.commit + 1 });
    }
    Ok(unreadable)
}
