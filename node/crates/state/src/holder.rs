//! The holder role: stores copies of states, and reports on them.

use super::clock::PeerClocks;
use super::copy::{CopyStatus, LocalCopy};
use super::decide::rules::Rule;
use super::decide::standing::{Observation, Standing, Tenure};
use super::disk::history_file::HISTORY_SUFFIX;
use super::disk::store::Store;
use super::error::Result;
use super::folder::working;
use super::network::{Network, Seeds, StatePeer};
use super::offsite::BackupInbox;
use super::transfer::StoreRequest;
use crate::decide::survey::{BackupTerm, is_unreported_loss};
use crate::timers::{RELOCATION_PAUSE_MAX, TOUCH_INTERVAL_S};
use proto::id::{NodeName, NodeRef, Nonce};
use proto::wire::{StateHead, StateId, StateStream, StateVersion};
use ringway_metrics::{Metrics, OutcomeLabels};
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Maximum number of reports in one reply.
pub(super) const PAGE_SIZE: usize = 1_000;

/// Runtime status of a state, alive while this node owns it.
#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// Signals the state's server to stop.
    pub(super) evictions: watch::Sender<()>,
    /// Whether this node's disk hangs, and other nodes could save the state.
    pub(super) should_move: watch::Sender<bool>,
    pub(super) unsaved_since: Mutex<Option<Instant>>,
    /// The size of the working folder.
    pub(super) folder_len: AtomicU64,
    /// Set when a node returns with a diverged copy, whose changes are lost.
    pub(super) has_lost_changes: AtomicBool,
    /// Set by [`StoreRequest::Refresh`].
    pub(super) needs_refresh: AtomicBool,
}

#[derive(Debug)]
pub struct Holder {
    pub(super) store: Arc<Store>,
    pub(super) network: Arc<dyn Network>,
    pub(super) metrics: Arc<Metrics>,
    copies: Mutex<BTreeMap<StateId, Arc<LocalCopy>>>,
    owned: Mutex<BTreeMap<StateId, Weak<Ownership>>>,
    /// The states of this node's sessions.
    pub(super) in_use: Mutex<HashSet<StateId>>,
    /// Incarnations that ended before the cluster restarted, as any store remembers them.
    pub(super) ended_nodes: Mutex<HashSet<NodeRef>>,
    standing: Mutex<Standing>,
    /// The tenure in which the cluster was found [complete](super::recovery).
    pub(super) complete_in: Mutex<Option<(Tenure, BackupTerm)>>,
    pub(super) backup_inbox: BackupInbox,
    /// Signals a finished [comparison](crate::comparison) with a peer.
    pub(super) lists_compared: Notify,
    pub(super) clocks: PeerClocks,
    started: Instant,
    pub(super) allows_one_copy: bool,
    /// The versions on their way to this node's standbys.
    pub(super) transfers: TaskTracker,
    /// Counts the running transfers that create a new copy on this node. Each transfer holds a clone of this `Arc`.
    pub(super) fills: Arc<()>,
    last_batch: Mutex<Option<Instant>>,
}

impl Holder {
    /// Reads the headers of all stored copies.
    pub(super) fn load(
        store: Store,
        files: &[PathBuf],
        allows_one_copy: bool,
        network: Arc<dyn Network>,
        metrics: &Arc<Metrics>,
    ) -> io::Result<Self> {
        let store = Arc::new(store);
        let mut copies = BTreeMap::new();
        for path in files {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if let Some(Ok(id)) = name.strip_suffix(".state").map(str::parse) {
                copies.insert(id, Arc::new(LocalCopy::load(id, &store, path)));
            } else if (name.ends_with(".tmp") && !name.ends_with(HISTORY_SUFFIX)) || name.ends_with(".new") {
                store.disk.remove(path).unwrap_or_else(|_| working::remove(path));
            }
        }

        if !copies.is_empty() {
            tracing::info!(states = copies.len(), dir = %store.dir()?.display(), "found saved state");
        }

        let roster = &store.former_roster;
        Ok(Self {
            standing: Mutex::new(Standing::new(!copies.is_empty(), roster)),
            complete_in: Mutex::default(),
            backup_inbox: BackupInbox::default(),
            lists_compared: Notify::new(),
            clocks: PeerClocks::new(store.clock.clone()),
            started: Instant::now(),
            allows_one_copy,
            transfers: TaskTracker::new(),
            ended_nodes: Mutex::new(roster.ended.iter().copied().collect()),
            store,
            network,
            metrics: metrics.clone(),
            copies: Mutex::new(copies),
            owned: Mutex::default(),
            in_use: Mutex::default(),
            fills: Arc::default(),
            last_batch: Mutex::default(),
        })
    }

    pub(super) fn copy(&self, id: StateId) -> Arc<LocalCopy> {
        self.copies.locked().entry(id).or_insert_with(|| Arc::new(LocalCopy::new(id, &self.store))).clone()
    }

    /// Iterates over all copies. Refers to only one at a time, so that the others' files can be closed.
    pub(super) fn copies(&self) -> impl Iterator<Item = Arc<LocalCopy>> {
        let mut after = None;
        std::iter::from_fn(move || self.copies_after(after, 1).pop().inspect(|copy| after = Some(copy.id)))
    }

    /// Returns whether this node has neither a copy of any state nor a pointer to one.
    pub fn is_empty(&self) -> bool {
        self.copies.locked().is_empty()
    }

    /// Visits the status of every copy, much faster than [`Self::copies`]. `visit` must take no lock.
    pub(super) fn visit_statuses(&self, mut visit: impl FnMut(StateId, &CopyStatus)) {
        for (id, copy) in self.copies.locked().iter() {
            copy.read_status(|status| visit(*id, status));
        }
    }

    /// Returns up to `len` copies in the order of their ids.
    pub(super) fn copies_after(&self, after: Option<StateId>, len: usize) -> Vec<Arc<LocalCopy>> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.copies.locked().range(range).take(len).map(|(_, copy)| copy.clone()).collect()
    }

    /// Removes a state's entry if it has nothing stored and no other references.
    pub(super) fn remove_if_unused(&self, id: StateId) {
        let mut copies = self.copies.locked();
        if copies.get(&id).is_some_and(|copy| {
            Arc::strong_count(copy) == 1 && copy.status().known_metadata() == Default::default()
        }) {
            copies.remove(&id);
        }
    }

    /// Returns the head of the version stored on this node.
    pub fn head(&self, id: StateId) -> Option<StateHead> {
        self.status(id)?.stored.head
    }

    /// Returns the head if this node has the version's data, and its time of last use needs no refresh yet.
    pub fn fresh_head(&self, id: StateId) -> Option<StateHead> {
        let head = self.status(id)?.settled_head()?.clone();
        (self.latest_time_s() <= head.used_s + TOUCH_INTERVAL_S).then_some(head)
    }

    pub(super) fn status(&self, id: StateId) -> Option<CopyStatus> {
        Some(self.copies.locked().get(&id)?.status())
    }

    /// Marks this node as the state's owner. Other nodes' claims are rejected until the result is dropped.
    pub(super) fn take_ownership(&self, id: StateId) -> Arc<Ownership> {
        let ownership = Arc::default();
        self.owned.locked().insert(id, Arc::downgrade(&ownership));
        ownership
    }

    pub(super) fn ownership(&self, id: StateId) -> Option<Arc<Ownership>> {
        self.owned.locked().get(&id)?.upgrade()
    }

    pub fn is_unsaved(&self, id: StateId) -> bool {
        self.ownership(id).is_some_and(|ownership| ownership.unsaved_since.locked().is_some())
    }

    pub(super) fn ownerships(&self) -> Vec<Arc<Ownership>> {
        let mut owned = self.owned.locked();
        owned.retain(|_, ownership| ownership.strong_count() > 0);
        owned.values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the total size of all working folders.
    pub(super) fn folders_len(&self) -> u64 {
        self.ownerships().iter().map(|ownership| ownership.folder_len.load(Relaxed)).sum()
    }

    /// Sets the states that are exempt from retention.
    pub fn set_in_use(&self, ids: HashSet<StateId>) {
        *self.in_use.locked() = ids;
    }

    /// Returns what this node knows about its peers and their states, after updating it from the current membership and
    /// lease.
    pub(super) fn standing(&self) -> MutexGuard<'_, Standing> {
        let network = &self.network;
        let mut standing = self.standing.locked();
        // The counters are read last, so that they include any lapse before the observed membership and lease.
        let (me, others) = (network.me(), network.others());
        let observation = Observation {
            me,
            others,
            seeds: if standing.has_never_joined() { network.seeds() } else { Seeds::Reached },
            is_leased: network.is_leased(),
            lease_lapses: network.lease_lapses(),
            lease_rebuilds: network.lease_rebuilds(),
            uptime: self.started.elapsed(),
        };
        standing.observe(observation, |name| network.is_forgotten(name), |name| network.seat_of(name));
        standing
    }

    pub(super) fn tenure(&self) -> Tenure {
        self.standing().tenure()
    }

    /// Returns the backup for which the cluster is known to be [complete](super::recovery).
    pub(super) fn complete_for(&self) -> Option<BackupTerm> {
        let standing = self.standing();
        let (tenure, term) = (*self.complete_in.locked())?;
        (standing.knows_all_states() && tenure == standing.tenure()).then_some(term)
    }

    /// Returns the tenure in which copies count as current. `None` without a lease, or while the disk is down.
    pub(super) fn serving_tenure(&self) -> Option<Tenure> {
        let standing = self.standing();
        (standing.is_leased() && !self.store.is_down()).then(|| standing.tenure())
    }

    /// Returns the other nodes that this node expects in its cluster. Unless the result is empty, each change must be
    /// stored by a second node.
    pub(super) fn required_peers(&self) -> Vec<NodeName> {
        if self.allows_one_copy { Vec::new() } else { self.standing().expected_nodes() }
    }

    /// Records on disk that drained nodes have returned. Must succeed before such a node can claim or hold a state,
    /// because a restart does not wait for drained nodes. Gossip may not have reported the `claimant` yet.
    pub(super) async fn save_returned_nodes(&self, claimant: Option<&NodeName>) -> Result<()> {
        let mut returned = self.store.persisted_drained_nodes();
        returned.retain(|name| {
            claimant == Some(name) || self.network.others().iter().any(|peer| peer.name == *name)
        });
        if returned.is_empty() || !Rule::SaveReturns.is_enabled() {
            return Ok(());
        }
        let store = self.store.clone();
        self.store.run(move || Ok(store.remove_drained(&returned)?)).await
    }

    /// Returns the latest time on any live node's clock, which is used to date a state's last use.
    pub(super) fn latest_time_s(&self) -> u64 {
        self.clocks.latest_time_s(&self.network.others())
    }

    /// Stops the servers of all states that this node owns.
    pub(super) fn evict_all(&self) {
        for ownership in self.ownerships() {
            ownership.evictions.send_replace(());
        }
    }

    pub(super) fn owned_ids(&self) -> Vec<StateId> {
        self.owned.locked().keys().copied().collect()
    }

    /// Returns whether this node is receiving a state of which it is not a holder yet.
    pub(super) fn is_receiving_new_copy(&self) -> bool {
        Arc::strong_count(&self.fills) > 1
    }

    pub(super) fn record_relocation_step(&self) {
        *self.last_batch.locked() = Some(Instant::now());
    }

    /// Returns whether a relocation is changing this node's copies. Other background work would collide with it.
    pub(super) fn is_relocating(&self) -> bool {
        self.last_batch.locked().is_some_and(|time| time.elapsed() < RELOCATION_PAUSE_MAX)
    }

    pub(super) fn count_outcome(&self, outcome: &'static str) {
        self.metrics.saved_states.get_or_create(&OutcomeLabels { outcome }).inc();
    }

    /// Prepares the copy for another node's version, and reports lost changes if the copy has diverged.
    pub(super) async fn prepare_for_version(&self, copy: &Arc<LocalCopy>, head: &StateHead) -> Result<()> {
        if let Some(own) = copy.status().stored.head.filter(|own| head.lacks_changes_of(own.version)) {
            let id = copy.id;
            let next = head.clone();
            let was_acknowledged = !copy.status().is_unacknowledged();
            if copy.run(move |copy| copy.set_aside_if_diverged(&next)).await? && was_acknowledged {
                self.count_outcome("lost");
                if is_unreported_loss(head, &own) {
                    self.notify_owner_of_loss(id, head).await?;
                }
            }
        }
        Ok(())
    }

    async fn notify_owner_of_loss(&self, id: StateId, head: &StateHead) -> io::Result<()> {
        self.record_loss(id);
        let peers = self.network.others();
        if let Some(owner) = peers.iter().find(|peer| head.holders.first() == Some(&peer.name)) {
            let mut link = self.network.connect(owner.node, StateStream::Store);
            link.send_json(&StoreRequest::Lost(id)).await?;
            link.receive().await?;
        }
        Ok(())
    }

    pub(super) fn record_loss(&self, id: StateId) {
        if let Some(ownership) = self.ownership(id) {
            ownership.has_lost_changes.store(true, Relaxed);
        }
    }

    /// Marks `copy` as current, now that all holders have stored `version`.
    pub(super) fn confirm(&self, copy: &LocalCopy, version: StateVersion) {
        let CopyStatus { stored, holder_nodes, .. } = copy.status();
        if let Some(tenure) = stored.head.and_then(|head| self.tenure_as_holder(&head, &holder_nodes)) {
            copy.become_current(version, tenure);
        }
    }

    /// Returns the tenure in which a received version makes this node's copy current. Returns `None` if the request may
    /// be outdated, because `holder_nodes` lacks the present incarnation of this node or of the owner.
    pub(super) fn tenure_as_holder(&self, head: &StateHead, holder_nodes: &[NodeRef]) -> Option<Tenure> {
        let tenure = self.tenure();
        let is_owner =
            |peer: &StatePeer| head.holders.first() == Some(&peer.name) && holder_nodes.contains(&peer.node);
        (holder_nodes.contains(&self.network.me().node) && self.network.others().iter().any(is_owner))
            .then_some(tenure)
    }

    /// Returns the nodes that are neither joining nor draining, which may include this one.
    pub(super) fn remaining_nodes(&self) -> Vec<NodeRef> {
        let nodes = self.network.others().into_iter().chain([self.network.me()]);
        nodes.filter(|peer| peer.is_active).map(|peer| peer.node).collect()
    }

    pub(super) fn incarnations_of(&self, names: &[NodeName]) -> Vec<NodeRef> {
        let nodes = self.network.others().into_iter().chain([self.network.me()]);
        nodes.filter(|peer| names.contains(&peer.name)).map(|peer| peer.node).collect()
    }

    pub(super) fn find_by_session(&self, nonce: Nonce) -> Vec<StateId> {
        let is_of_session = |copy: &&Arc<LocalCopy>| copy.session().is_some_and(|(own, _)| own == nonce);
        self.copies.locked().values().filter(is_of_session).map(|copy| copy.id).collect()
    }
}
