//! Reads and restores versions for the backup in object storage (docs/backup.md).

use super::copy::LocalCopy;
use super::decide::survey::{StartingPoint, StateSurvey, StoredMetadata};
use super::disk::chunks::CompleteVersion;
use super::disk::pack::Pack;
use super::error::{Result, StateError};
use super::operations::{Export, NewContent, Undo, replace_content};
use super::recovery::{LastResort, Snapshot};
use super::states::{OpenMode, States};
use super::transfer::{Reply, StoreRequest};
use proto::wire::{ChunkHash, ClusterIdentity, StateContent, StateHead, StateId};
use ringway_runtime::MutexExt;
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// What the states know of the backup. Unset without one.
#[derive(Debug, Default)]
pub(super) struct BackupLink {
    /// Set late, because of a cycle: the backup reads the states to elect its uploader.
    pub(super) last_resort: OnceLock<Weak<dyn LastResort>>,
    /// The backup may be ahead of the versions up to this term. Zero if the backup is read-only.
    since_term: AtomicU64,
    /// The tombstones that the backup knows of.
    uploaded_deletions: Mutex<HashSet<StateId>>,
}

impl BackupLink {
    /// Returns whether the backup no longer needs a head that is about to be removed.
    pub(super) fn release_tombstone(&self, id: StateId, stored: &StoredMetadata) -> bool {
        let is_needed = stored.head.as_ref().is_some_and(|head| head.root.is_none() && has_content(head));
        !is_needed || self.since_term.load(Relaxed) == 0 || self.uploaded_deletions.locked().remove(&id)
    }
}

/// What this node's uploader and other nodes tell each other.
#[derive(Debug, Default)]
pub(super) struct BackupInbox {
    identity: Mutex<Option<ClusterIdentity>>,
    suspects: Mutex<HashSet<StateId>>,
}

impl BackupInbox {
    pub(super) fn identity(&self) -> Option<ClusterIdentity> {
        *self.identity.locked()
    }

    pub(super) fn add_suspect(&self, id: StateId) {
        self.suspects.locked().insert(id);
    }
}

/// Has the states ask `backup` for what the cluster lacks.
pub fn set_last_resort(states: &States, backup: Weak<dyn LastResort>) {
    states.backup.last_resort.get_or_init(|| backup);
}

/// Keeps each tombstone until [`confirm_deletion`], so that a deletion outlasts an outage of the backup and a restart.
/// Also makes heads record their [resumptions](proto::wire::Resumption).
pub fn enable_uploads(states: &States) {
    doubt_present_versions(states);
}

/// Has each state that exists now compared with the backup before its next use, until the cluster is complete.
pub fn doubt_present_versions(states: &States) {
    states.backup.since_term.store(states.next_term(0), Relaxed);
}

/// Returns whether `head` may come from an old copy of a disk, or from a time when another cluster wrote the backup.
pub(super) fn predates_start(states: &States, head: &StateHead) -> bool {
    let since_term = states.backup.since_term.load(Relaxed);
    since_term > 0 && head.version.term <= since_term
}

/// Sets the identity that other nodes learn from this one.
pub fn announce_identity(states: &States, identity: ClusterIdentity) {
    *states.holder().backup_inbox.identity.locked() = Some(identity);
}

pub fn cut_off(states: &States) -> Option<(ClusterIdentity, u64)> {
    states.store().cut_off()
}

/// Saves that the cluster of this identity ran at a Unix time, but could not reach the backup.
pub async fn save_cut_off(states: &States, cut_off: Option<(ClusterIdentity, u64)>) -> Result<()> {
    let store = states.store().clone();
    states.store().run(move || Ok(store.save_cut_off(cut_off)?)).await
}

/// Returns the identities of the other nodes, and whether every node has responded. Waits until this node has
/// found its cluster.
pub async fn peer_identities(states: &States) -> (Vec<ClusterIdentity>, bool) {
    let network = states.network();
    loop {
        let (changed, compared) = (network.changed(), states.holder().lists_compared.notified());
        let is_in_cluster = (network.me().is_active && network.is_leased()) || network.is_draining();
        if is_in_cluster && !states.holder().standing().has_never_joined() {
            break;
        }
        tokio::select! {
            biased;
            () = changed => {}
            () = compared => {}
        }
    }

    let (mut identities, mut is_whole) = (Vec::new(), true);
    for peer in network.others() {
        match states.client.request(&peer, &StoreRequest::BackupIdentity).await {
            Ok(Reply::BackupIdentity(identity)) => identities.extend(identity),
            Ok(_) | Err(_) => is_whole = false,
        }
    }
    (identities, is_whole)
}

/// Asks the node that uploads a state to check all of that state's backup.
pub async fn report_suspect(states: &States, id: StateId) {
    states.client.call_all(states.client.live_nodes(), &StoreRequest::CheckBackup(id)).await;
}

pub fn take_suspects(states: &States) -> Vec<StateId> {
    states.holder().backup_inbox.suspects.locked().drain().collect()
}

/// Returns the ids of the states of which this node has a copy, a pointer or a tombstone.
pub fn known_ids(states: &States) -> Vec<StateId> {
    let mut ids = Vec::new();
    states.holder().visit_statuses(|id, status| ids.extend(status.known_head().map(|_| id)));
    ids
}

/// Returns the newest head if it predates this process, and a later head can exist only if the disks are outdated. That
/// excludes takeovers: after an ordinary takeover, the backup may have a later version that the former owner has never
/// acknowledged.
///
/// A later claim may stem from such an owner, or from a mere read. If the backup `is_unknown`, the claim is taken for a
/// read: a wrong resumption only reports a fork, whereas a missing one supersedes newer data.
pub(super) fn resumed_head(states: &States, survey: &StateSurvey, is_unknown: bool) -> Option<StateHead> {
    let head = survey.newest().filter(|head| predates_start(states, head) && has_content(head))?;
    let has_copy =
        |stored: &StoredMetadata| stored.has_data || (stored.head.is_some() && head.root.is_none());
    let is_holder =
        |name| survey.reports.iter().any(|report| &report.node == name && has_copy(&report.stored));
    let is_unclaimed = survey.latest_claim().is_none_or(|claim| {
        claim.term == head.version.term || head.holders.iter().all(|name| *name == claim.by)
    });
    (head.holders.iter().all(is_holder) && (is_unclaimed || is_unknown)).then(|| head.clone())
}

pub fn confirm_deletion(states: &States, id: StateId) {
    states.backup.uploaded_deletions.locked().insert(id);
}

/// Visits the heads that this node must upload: all tombstones, and the states of which it is the first live holder.
/// `visit` must take no lock.
pub fn visit_duties(states: &States, mut visit: impl FnMut(StateId, &StateHead)) {
    let nodes = states.client.live_nodes();
    let is_first = |head: &StateHead| {
        let first = head.holders.iter().find(|name| nodes.iter().any(|node| node.name == **name));
        first.is_none_or(|name| *name == nodes[0].name)
    };
    states.holder().visit_statuses(|id, status| {
        if let Some(head) = status.stored.head.as_ref().filter(|head| has_content(head))
            && (head.root.is_none() || (status.stored.has_data && is_first(head)))
        {
            visit(id, head);
        }
    });
}

/// Returns a state's newest head. Fails if an absent node may have a newer one.
pub async fn newest_head(states: &States, id: StateId) -> Result<Option<StateHead>> {
    let survey = states.client.survey(id).await?;
    match states.decide(&survey, None) {
        _ if survey.is_existence_unknown() => Err(StateError::MissingSeeds),
        StartingPoint::WaitFor(nodes) => Err(StateError::AwaitingNodes(nodes)),
        StartingPoint::Damaged => Err(StateError::Damaged),
        StartingPoint::From { .. } => Ok(survey.newest().cloned()),
    }
}

fn has_content(head: &StateHead) -> bool {
    head.label.content != StateContent::RecordOnly
}

/// The version that this node has stored. It has its own file descriptor, so it neither holds up a save nor loses
/// chunks to a compaction.
#[derive(Debug)]
pub struct StoredVersion {
    pub head: StateHead,
    pub chunks: Arc<Vec<ChunkHash>>,
    copy: Arc<LocalCopy>,
}

impl StoredVersion {
    pub async fn open(states: &States, id: StateId) -> Result<Self> {
        let (store, live) = (states.store().clone(), states.holder().copy(id));
        let open = move || {
            let head = live.status().stored.head.ok_or(StateError::NotFound)?;
            let Some(root) = head.root else { return Ok(Self { head, chunks: Arc::default(), copy: live }) };
            let copy = match store.pack_path(id)? {
                Some(path) => Arc::new(LocalCopy::detached(id, &store, Pack::read_only(&path)?)),
                None => live,
            };
            let chunks = copy.with_pack(|pack| CompleteVersion::load(pack, root))?.chunks;
            Ok(Self { head, chunks, copy })
        };
        states.store().run(open).await
    }

    pub async fn read(&self, chunks: Vec<ChunkHash>) -> Result<Vec<Vec<u8>>> {
        self.copy
            .run(move |copy| chunks.iter().map(|hash| copy.with_pack(|pack| pack.read(hash))).collect())
            .await
    }
}

/// Receives a snapshot's chunks.
#[derive(Debug)]
pub struct Download(Arc<LocalCopy>);

impl Download {
    /// Downloads a snapshot into a temporary file, so that an interrupted restore changes nothing.
    pub async fn of(states: &States, id: StateId, snapshot: &dyn Snapshot) -> Result<Self> {
        let download = Self(LocalCopy::new_temporary(id, states.store()).await?);
        snapshot.download(&download).await?;
        Ok(download)
    }

    pub(super) fn into_copy(copy: &Arc<LocalCopy>) -> Self {
        Self(copy.clone())
    }

    pub async fn add(&self, chunks: Vec<Vec<u8>>) -> Result<()> {
        self.0.run(move |copy| copy.with_pack(|pack| pack.add_all(&chunks))).await
    }

    pub(super) async fn into_version(self, snapshot: &dyn Snapshot) -> Result<Export> {
        let head = StateHead { root: Some(snapshot.root()), len: snapshot.len(), ..StateHead::default() };
        self.0.run(move |copy| Export::from_pack(copy.take_pack()?, head)).await
    }

    /// Replaces or creates the state for an operator, unless `is_kept` returns true for its present head.
    /// `is_latest` says that the operator has asked for whatever is the latest, so that the state may follow later snapshots.
    pub async fn restore(
        self,
        states: &States,
        snapshot: &dyn Snapshot,
        is_latest: bool,
        is_kept: impl FnOnce(&StateHead) -> bool,
    ) -> Result<Option<Undo>> {
        let id = self.0.id;
        let content = self.into_version(snapshot).await?;
        let volume = states.open(id, OpenMode::Overwrite(snapshot.label())).await?;
        let _exclusive = volume.evict().await;
        let mut draft = volume.draft().await;
        if is_kept(&draft.head) {
            return Ok(None);
        }

        let adjust = |head: &mut StateHead| {
            let mark = snapshot.restore_mark(head.version);
            head.lineage.restored = Some(if is_latest { mark.automatic(snapshot.root()) } else { mark });
        };
        let undo = replace_content(states, &mut draft, NewContent::Version(content.into()), adjust).await?;
        Ok(Some(undo))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::{CALLER, Cluster, ROUTE, id};
    use crate::{Manifest, operations, repair};
    use proto::wire::StateLabel;
    use std::time::Duration;

    async fn save(states: &States, text: &str) -> StateHead {
        let label = StateLabel { route: ROUTE.to_owned(), caller: Some(CALLER), ..StateLabel::default() };
        let volume = states.open(id(), OpenMode::OrCreate(&label)).await.expect("no fault");
        let mut draft = volume.draft().await;
        draft.save(Manifest { text: Some(text.into()), ..Manifest::default() }).await.expect("no fault");
        draft.head.clone()
    }

    #[tokio::test(start_paused = true)]
    async fn recreated_state_records_its_earlier_deletion() {
        let cluster = Cluster::new("ab");
        let first = save(cluster.node('a'), "first").await;
        operations::delete(cluster.node('a'), id()).await.expect("no fault");
        let second = save(cluster.node('b'), "second").await;
        assert_eq!(second.lineage_id(), first.lineage_id());
        assert!((first.version..second.version).contains(&second.lineage.deleted_after.expect("a deletion")));
    }

    #[tokio::test(start_paused = true)]
    async fn head_records_resumption_after_restart_but_not_takeover() {
        for (names, killed, restarted, count) in
            [("b", "b", "b", 1), ("abc", "abc", "abc", 1), ("abc", "a", "", 0)]
        {
            let mut cluster = Cluster::new(names);
            let stored = save(cluster.node(names.chars().next().expect("a name")), "stored").await;
            cluster.kill(killed).await;
            cluster.start(restarted);
            let states = cluster.node('b');
            states.backup.since_term.store(stored.version.term, Relaxed);
            save(states, "first").await;
            let resumptions = save(states, "second").await.resumptions;
            assert_eq!(resumptions.len(), count, "{names} without {killed}");
            assert!(resumptions.iter().all(|resumption| resumption.from == stored.version));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn head_is_unknown_while_its_holders_are_down() {
        let mut cluster = Cluster::new("ab");
        assert_eq!(newest_head(cluster.node('a'), id()).await.expect("no fault"), None);
        let saved = save(cluster.node('a'), "text").await;
        cluster.kill("ab").await;
        cluster.network_state().misses_seeds = true;
        cluster.start("c");
        assert!(matches!(newest_head(cluster.node('c'), id()).await, Err(StateError::MissingSeeds)));
        cluster.network_state().misses_seeds = false;
        cluster.start("a");
        assert!(matches!(newest_head(cluster.node('a'), id()).await, Err(StateError::AwaitingNodes(_))));

        cluster.start("b");
        let head = newest_head(cluster.node('a'), id()).await.expect("no fault");
        assert_eq!(head.expect("a head").root, saved.root);
    }

    #[tokio::test(start_paused = true)]
    async fn tombstone_stays_until_it_is_uploaded() {
        let cluster = Cluster::new("a");
        let states = cluster.node('a');
        enable_uploads(states);
        save(states, "text").await;
        operations::delete(states, id()).await.expect("no fault");
        for stays in [true, false] {
            repair::maintain_copy(states, states.holder().copy(id()), Duration::ZERO)
                .await
                .expect("no fault");
            assert_eq!(states.holder().head(id()).is_some(), stays);
            confirm_deletion(states, id());
        }
    }
}
