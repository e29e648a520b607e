//! Opens states: finds the newest version, and makes this node its only owner.

use super::client::{HolderClient, Patience};
use super::disk::store::Store;
use super::error::{Result, StateError};
use super::history::archiver;
use super::holder::{Holder, Ownership};
use super::names::NameSource;
use super::network::{Network, Seeds};
use super::offsite::{self, BackupLink};
use super::recovery::{self, Advice, Occasion};
use super::renewal::LastUse;
use super::replication::{AcceptedClaim, Replication};
use super::transfer::StoreRequest;
use super::volume::{Draft, Volume};
use crate::decide::survey::{LOST_STORE, OwnershipClaim, StartingPoint, StateSurvey};
use crate::decide::unverified;
use crate::timers::{OPEN_RETRY_MAX, OPEN_TIMEOUT};
use proto::id::{NodeName, NodeRef, Nonce, Principal};
use proto::wire::{StateHead, StateId, StateLabel, StateVersion};
use ringway_config::{StateFolders, StatePolicy};
use ringway_metrics::Metrics;
use ringway_os::random;
use ringway_runtime::awake::Instant;
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::collections::HashMap;
use std::io;
use std::ops::RangeBounds;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Stands for all callers in the id and the label of a route's shared state. No identity hashes to this value.
pub const SHARED_CALLER: Principal = Principal([0xff; 16]);

/// Derives the id of a caller's state, independently of secrets and membership.
pub fn caller_state_id(route: &str, caller: Principal) -> StateId {
    let hash = blake3::derive_key("ringway caller state", &[&caller.0, route.as_bytes()].concat());
    StateId(*hash.first_chunk().expect("32 bytes"))
}

pub fn random_state_id() -> StateId {
    StateId(random().expect("the system's random source works after start-up"))
}

/// What the caller knows about a state that it opens.
#[derive(Clone, Copy, Debug)]
pub enum OpenMode<'a> {
    /// The id was just generated.
    New(&'a StateLabel),
    /// Creates the state if it does not exist.
    OrCreate(&'a StateLabel),
    /// The given node has stored the state. If it is gone, it is recreated and marked incomplete.
    StoredAt(&'a StateLabel, &'a NodeName),
    Existing,
    /// Opens the state to replace its content. Damaged copies are ignored, but absent nodes are awaited, since they may
    /// still be writing.
    Overwrite(&'a StateLabel),
    /// Opens the state only if the backup is ahead of the cluster. See [`recovery::recover`].
    Recover(Occasion),
    /// Claims a state that this node has open. See [`renewal`](super::renewal).
    Renew(LastUse),
}

impl<'a> OpenMode<'a> {
    /// Returns the label with which an absent state is created.
    pub(super) fn label(self) -> Option<&'a StateLabel> {
        match self {
            Self::New(label) | Self::OrCreate(label) | Self::StoredAt(label, _) | Self::Overwrite(label) => {
                Some(label)
            }
            Self::Existing | Self::Recover(_) | Self::Renew(_) => None,
        }
    }

    pub(super) fn holder(self) -> Option<&'a NodeName> {
        if let Self::StoredAt(_, holder) = self { Some(holder) } else { None }
    }
}

type VolumeSlot = Arc<tokio::sync::Mutex<Weak<Volume>>>;

/// A guard that prevents every node from opening a state.
pub(super) struct Reservation {
    _ownership: Arc<Ownership>,
    _slot: tokio::sync::OwnedMutexGuard<Weak<Volume>>,
}

/// A node's settings for all its states.
#[derive(Clone, Copy, Debug)]
pub struct StateLimits {
    /// Limit on the total size of all working folders.
    pub len_max: u64,
    /// Limit on the total size of all earlier versions, besides their share of the disk.
    pub history_len_max: u64,
    /// Whether a change is acknowledged with one copy after all other nodes have died.
    pub allows_one_copy: bool,
}

impl From<&StateFolders> for StateLimits {
    fn from(&StateFolders { len_max, copies_min, .. }: &StateFolders) -> Self {
        Self { len_max, history_len_max: len_max, allows_one_copy: copies_min == 1 }
    }
}

impl Default for StateLimits {
    fn default() -> Self {
        Self { len_max: u64::MAX, history_len_max: u64::MAX, allows_one_copy: false }
    }
}

#[derive(Debug)]
pub struct States {
    pub(super) client: HolderClient,
    /// Limit on the total size of all working folders.
    pub(super) len_max: u64,
    /// Cancelled at shutdown, which stops all servers and prevents new ones.
    pub(super) stopping: CancellationToken,
    /// The number of folders with unsaved changes that a drain left on disk.
    pub(super) kept_folders: AtomicUsize,
    pub(super) backup: BackupLink,
    pub(super) names: Option<Arc<dyn NameSource>>,
    policies: Mutex<HashMap<String, StatePolicy>>,
    slots: Mutex<HashMap<StateId, VolumeSlot>>,
}

impl States {
    pub fn new(
        store: Store,
        limits: StateLimits,
        network: Arc<dyn Network>,
        names: Option<Arc<dyn NameSource>>,
        metrics: &Arc<Metrics>,
    ) -> io::Result<Arc<Self>> {
        store.histories.set_len_max(if store.is_volatile { 0 } else { limits.history_len_max });
        let files = store.files()?;
        let holder = Arc::new(Holder::load(store, &files, limits.allows_one_copy, network, metrics)?);
        archiver::load(&holder, &files);
        Ok(Arc::new(Self {
            client: HolderClient { holder },
            len_max: limits.len_max,
            stopping: CancellationToken::new(),
            kept_folders: AtomicUsize::new(0),
            backup: BackupLink::default(),
            names,
            policies: Mutex::default(),
            slots: Mutex::default(),
        }))
    }

    pub fn holder(&self) -> &Arc<Holder> {
        &self.client.holder
    }

    /// Returns the nodes that have died, and were neither replaced nor forgotten.
    pub fn missed_nodes(&self) -> Vec<proto::id::NodeName> {
        self.holder().standing().dead_nodes()
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.holder().store
    }

    pub fn network(&self) -> &dyn Network {
        self.client.network()
    }

    pub fn set_policy(&self, route: &str, policy: StatePolicy) {
        self.policies.locked().insert(route.to_owned(), policy);
        // No room can be reserved for a saved home without a limit.
        let reserved = self.largest_limit_in(..u64::MAX);
        self.store().histories.configure(route, policy.history, reserved);
    }

    pub(super) fn policy(&self, route: &str) -> Option<StatePolicy> {
        self.policies.locked().get(route).copied()
    }

    pub(super) fn policies(&self) -> HashMap<String, StatePolicy> {
        self.policies.locked().clone()
    }

    /// Returns the highest size limit of any route with a folder, or the default limit if there is no such route.
    pub(super) fn largest_route_limit(&self) -> u64 {
        self.largest_limit_in(..)
    }

    fn largest_limit_in(&self, range: impl RangeBounds<u64>) -> u64 {
        let policies = self.policies.locked();
        let limits = policies.values().filter(|policy| policy.scope.is_some()).map(|policy| policy.len_max);
        limits.filter(|limit| range.contains(limit)).max().unwrap_or(StatePolicy::default().len_max)
    }

    /// Opens a state, retrying while the cluster changes or another node owns it.
    pub async fn open(&self, id: StateId, mode: OpenMode<'_>) -> Result<Arc<Volume>> {
        let began = Instant::now();
        loop {
            match self.try_open(id, mode).await {
                Err(error) if error.is_transient() && self.may_retry(began) => {
                    if let (StateError::OwnedBy(_), OpenMode::Overwrite(_)) = (error, mode) {
                        self.client.call_all(self.network().others(), &StoreRequest::Evict(id)).await;
                    }
                    sleep(self.retry_delay(began)).await;
                }
                opened => return opened,
            }
        }
    }

    /// Like [`Self::open`], but waits for the end of the state's previous server, and claims the state again if necessary.
    pub async fn open_for_next_server(&self, id: StateId, mode: OpenMode<'_>) -> Result<Arc<Volume>> {
        let volume = self.open(id, mode).await?;
        drop(volume.lock_exclusive().await);
        if volume.check_claim().await.is_ok() {
            return Ok(volume);
        }
        drop(volume);
        self.open(id, mode).await
    }

    /// Makes one attempt to open a state. Returns the existing volume if this node already owns it.
    pub fn try_open<'a>(&'a self, id: StateId, mode: OpenMode<'a>) -> BoxFuture<'a, Result<Arc<Volume>>> {
        self.try_open_with_survey(id, mode, None)
    }

    /// Like [`Self::try_open`], but reuses a survey that the caller has just made.
    pub(super) fn try_open_with_survey<'a>(
        &'a self,
        id: StateId,
        mode: OpenMode<'a>,
        survey: Option<StateSurvey>,
    ) -> BoxFuture<'a, Result<Arc<Volume>>> {
        boxed(async move {
            let slot = self.slots.locked().entry(id).or_default().clone();
            let mut slot = slot.lock().await;
            if let Some(volume) = slot.upgrade() {
                return if volume.is_retired() { Err(StateError::Fenced) } else { Ok(volume) };
            }
            let (ownership, draft) = self.claim(id, mode, survey).await?;
            let volume = Volume::new(ownership, draft);
            *slot = Arc::downgrade(&volume);
            Ok(volume)
        })
    }

    /// Returns how often this node has lost or regained its lease.
    pub fn lease_changes(&self) -> u64 {
        u64::from(!self.network().is_leased()) + 2 * self.network().lease_lapses()
    }

    /// Fails with [`StateError::OwnedBy`] if another node has the state open. Makes no claim, and so writes nothing.
    pub async fn check_unowned(&self, id: StateId) -> Result<()> {
        match self.client.survey_with(id, Patience::Quorum).await?.owner() {
            Some(owner) if owner.node != self.network().me().name => {
                Err(StateError::OwnedBy(owner.node.clone()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Reserves a state, unless this node owns it or is opening it.
    pub(super) fn try_reserve(&self, id: StateId) -> Option<Reservation> {
        let slot = self.slots.locked().entry(id).or_default().clone().try_lock_owned().ok()?;
        let is_free = self.holder().ownership(id).is_none();
        is_free.then(|| Reservation { _ownership: self.holder().take_ownership(id), _slot: slot })
    }

    /// Returns a term above `seen_term`. Terms follow the wall clock, so they also order two histories that started
    /// independently.
    pub(super) fn next_term(&self, seen_term: u64) -> u64 {
        (seen_term + 1).max(self.store().clock.now().as_millis() as u64)
    }

    /// Waits until this node no longer owns the state.
    pub async fn wait_closed(&self, id: StateId) {
        let evictions = self.holder().ownership(id).map(|ownership| ownership.evictions.subscribe());
        let Some(mut evictions) = evictions else { return };
        while evictions.changed().await.is_ok() {}
    }

    pub(super) fn drop_unused_slots(&self) {
        let is_used = |slot: &VolumeSlot| {
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|volume| volume.strong_count() > 0)
        };
        self.slots.locked().retain(|_, slot| is_used(slot));
    }

    pub(super) async fn claim(
        &self,
        id: StateId,
        mode: OpenMode<'_>,
        survey: Option<StateSurvey>,
    ) -> Result<(Arc<Ownership>, Draft)> {
        if self.store().is_down() {
            return Err(StateError::DiskDown);
        }

        let me = self.network().me();
        let tenure = self.holder().tenure();
        let is_new = matches!(mode, OpenMode::New(_)) && self.holder().head(id).is_none();
        let mut survey =
            if is_new { StateSurvey::default() } else { self.survey_unowned(id, survey).await? };
        let advice = recovery::consult(self, id, &survey, mode).await?;
        let has_nothing_to_recover = matches!(mode, OpenMode::Recover(_)) && !advice.is_outdated();
        if has_nothing_to_recover && !matches!(advice, Advice::Forked) {
            return Err(match self.decide(&survey, None) {
                StartingPoint::WaitFor(nodes) => StateError::AwaitingNodes(nodes),
                StartingPoint::From { .. } | StartingPoint::Damaged => StateError::NotFound,
            });
        }
        let term = self.next_term(survey.term().max(advice.snapshot().map_or(0, |snapshot| snapshot.term())));
        let mut head = self.initial_head(&survey, mode, term, &advice)?;
        let is_unchecked = matches!(advice, Advice::Unknown);
        let resumed = offsite::resumed_head(self, &survey, is_unchecked).filter(|_| !advice.is_outdated());
        let surveyed = survey.newest().map(|head| head.version);
        let is_takeover = survey.may_hide_version();

        let renewed = self.holder().ownership(id).filter(|_| matches!(mode, OpenMode::Renew(_)));
        let ownership = renewed.unwrap_or_else(|| self.holder().take_ownership(id));
        if !is_new {
            // This claim overwrites the previous one. If that claimant's disk is lost, keep a record of the loss.
            let is_lost = survey.has_lost_claimant()
                || survey.has_forgotten_claimant(|name| self.network().is_forgotten(name));
            let store_id = if is_lost { LOST_STORE } else { self.store().id };
            let claim = OwnershipClaim { term, by: me.name.clone(), store_id: Some(store_id) };
            survey = self.send_claim(id, claim, survey).await?;
            // The former owner may have written in the meantime.
            if advice.is_outdated() && survey.newest().map(|head| head.version) != surveyed {
                return Err(StateError::Fenced);
            }
            head = self.initial_head(&survey, mode, term, &advice)?;
        }
        head.takeover_term = head.takeover_term.max(is_takeover.then_some(term));
        head.is_unchecked = is_unchecked;

        if let Some(resumed) =
            resumed.filter(|old| survey.newest().is_some_and(|new| new.version == old.version))
        {
            head.record_resumption(&resumed);
        }
        if survey.is_claim_unstored(&head) {
            let holders = ringway_text::join_list(&head.holders);
            return Err(StateError::Unconfirmed(format!("the disks of its holders hang or fail: {holders}")));
        }
        let copy = self.holder().copy(id);
        self.holder().prepare_for_version(&copy, &head).await?;
        if survey.newest().is_none() {
            copy.set_unsaved_creation(Some(term));
        }

        let current: Vec<_> =
            survey.reports.iter().filter(|report| report.is_current).map(|report| &report.node).collect();
        let has_content = |name: &NodeName| {
            let stored =
                survey.reports.iter().find(|report| report.node == *name).map(|report| &report.stored);
            stored.is_some_and(|stored| {
                stored.has_data && stored.head.as_ref().is_some_and(|own| own.root == head.root)
            })
        };
        // A silent holder stays one, since dropping it would take its response.
        let mut agreed =
            survey.agreed_holders().filter(|holders| holders.contains(&me.node)).unwrap_or_default();
        agreed.remove(&me.node);
        let mut standbys = self.network().others();
        standbys.retain(|peer| {
            current.contains(&&peer.name) || has_content(&peer.name) || agreed.contains(&peer.node)
        });

        let current = self.possibly_current_nodes(&survey);
        let claim = AcceptedClaim { tenure, standbys, current, agreed, head: head.clone() };
        head.holders.retain(|name| *name != me.name);
        head.holders.insert(0, me.name);
        let replication = Replication::new(&self.client, &copy, claim);
        let mut draft = Draft::new(&self.client, copy, head, replication);
        boxed(recovery::apply(self, &mut draft, advice)).await?;
        if has_nothing_to_recover {
            draft.save_head().await?; // with the notice of the fork
            return Err(StateError::NotFound);
        }
        Ok((ownership, draft))
    }

    /// Returns the other nodes that may believe that their copy is current, whether they have responded or not.
    fn possibly_current_nodes(&self, survey: &StateSurvey) -> Vec<NodeRef> {
        let is_named =
            |name: &NodeName| survey.reports.iter().any(|report| report.is_current && report.node == *name);
        let named =
            self.network().others().into_iter().filter(|peer| is_named(&peer.name)).map(|peer| peer.node);

        let mut nodes: Vec<_> =
            survey.reports.iter().flat_map(|report| &report.holder_nodes).copied().chain(named).collect();
        let me = self.network().me().node;
        nodes.retain(|node| node.tag != me.tag && !self.network().is_gone(*node));
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Sends a claim to the nodes that responded to the `earlier` survey, and returns their new reports.
    ///
    /// The latest claimant is asked first. It may have become the owner after it reported, and then rejects the claim.
    /// If other nodes had accepted the claim by then, they would fence that owner.
    async fn send_claim(
        &self,
        id: StateId,
        claim: OwnershipClaim,
        earlier: StateSurvey,
    ) -> Result<StateSurvey> {
        let request = StoreRequest::Claim { id, claim, seen_term: earlier.term() };
        let peers = self.client.live_nodes().into_iter().filter(|peer| !earlier.silent.contains(&peer.name));
        let latest = earlier.latest_claim();
        let (claimant, others) = peers.partition(|peer| latest.is_some_and(|claim| claim.by == peer.name));

        let mut survey = StateSurvey { reports: Vec::new(), silent: earlier.silent };
        for (peers, patience) in [(claimant, Patience::All), (others, Patience::Quorum)] {
            survey = self.client.add_reports(survey, peers, &request, patience).await?;
        }
        survey.add_unasked_peers(|node| self.network().is_gone(node));
        Ok(survey)
    }

    async fn survey_unowned(&self, id: StateId, recent: Option<StateSurvey>) -> Result<StateSurvey> {
        if !self.network().is_leased() {
            return Err(StateError::NoLease);
        }
        let survey = match recent {
            Some(survey) => survey,
            None => self.client.survey_with(id, Patience::Quorum).await?,
        };

        let me = self.network().me();
        let unaware = survey.holders_unaware_of(&me.name, me.node);
        match survey.owner() {
            Some(owner) => Err(StateError::OwnedBy(owner.node.clone())),
            None if survey.is_existence_unknown() => Err(StateError::MissingSeeds),
            None if !unaware.is_empty() => Err(StateError::UnknownTo(unaware)),
            None => Ok(survey),
        }
    }

    /// Chooses the version to continue from, without waiting for forgotten nodes. See [`StateSurvey::decide`].
    pub fn decide<'a>(&self, survey: &'a StateSurvey, expected: Option<&NodeName>) -> StartingPoint<'a> {
        survey.decide(expected, |name| self.network().is_forgotten(name))
    }

    /// Returns the head from which this node continues in `term`.
    fn initial_head(
        &self,
        survey: &StateSurvey,
        mode: OpenMode<'_>,
        term: u64,
        advice: &Advice,
    ) -> Result<StateHead> {
        let label = advice.snapshot().map(|snapshot| snapshot.label()).or(mode.label());
        let is_replaced = matches!(mode, OpenMode::Overwrite(_)) || advice.is_outdated();

        // A node that missed the DELETE still has the session's record.
        let resumes_session = matches!(mode, OpenMode::StoredAt(..) | OpenMode::OrCreate(_));
        if resumes_session
            && survey.newest().is_some_and(|head| head.is_session_deleted && head.root.is_none())
        {
            return Err(StateError::SessionDeleted);
        }

        let (found, may_have_lost) = match self.decide(survey, mode.holder()) {
            StartingPoint::From { head, may_have_lost } => (head, may_have_lost),
            StartingPoint::Damaged if is_replaced => (survey.newest(), true),
            StartingPoint::WaitFor(nodes) => return Err(StateError::AwaitingNodes(nodes)),
            StartingPoint::Damaged => return Err(StateError::Damaged),
        };

        let mut head = match found {
            Some(head) => head.clone(),
            None => self.empty_head(label.ok_or(StateError::NotFound)?),
        };
        if may_have_lost || found.is_none() || advice.is_outdated() || survey.has_obsolete_tombstone() {
            let deletion = survey.newest().filter(|newest| newest.root.is_none());
            head.lineage = found.or(deletion).map(StateHead::continued_lineage).unwrap_or_default();
            head.resumptions.extend(deletion.iter().flat_map(|deletion| &deletion.resumptions));
            head.is_replaced |= deletion.is_some_and(|deletion| deletion.is_replaced);
            head.origin = deletion.unwrap_or(&head).version;
            head.version.history = term;
        }
        let is_first_use = matches!(mode, OpenMode::OrCreate(_))
            && !advice.is_outdated()
            && survey.newest().is_none()
            && !may_have_lost;
        if is_first_use && head.label.session.is_none() && survey.is_cluster_pristine() {
            head.version.history = unverified::history(term);
        }
        head.is_incomplete |= may_have_lost || survey.has_diverged_copy(&head);
        if let OpenMode::Renew(last_use) = mode
            && !last_use.matches(&head)
        {
            return Err(StateError::NotFound);
        }
        let repaired_after = Some(head.last_use_term());
        Ok(StateHead { version: StateVersion { term, seq: 0, ..head.version }, repaired_after, ..head })
    }

    fn empty_head(&self, label: &StateLabel) -> StateHead {
        let now_s = self.holder().latest_time_s();
        let retention = self.policy(&label.route).and_then(|policy| policy.retention);
        StateHead {
            label: label.clone(),
            saved_s: now_s,
            used_s: now_s,
            retention_s: retention.map(|retention| retention.as_secs()),
            has_strays: label.caller.is_some() && label.session.is_none(), // per-caller states are announced to all nodes
            ..StateHead::default()
        }
    }

    /// Finds the newest state of a session whose record no node has in memory.
    pub async fn find(&self, nonce: Nonce) -> Result<Option<(StateId, StateLabel)>> {
        let mut absent: Vec<_> = self.holder().standing().absent_holders();
        let mut found = Vec::new();
        for (peer, answer) in self.client.call_all(self.client.live_nodes(), &StoreRequest::Find(nonce)).await
        {
            match answer {
                Ok(reports) => found
                    .extend(reports.into_iter().filter_map(|(id, report)| Some((id, report.stored.head?)))),
                Err(_) => absent.push(peer.name),
            }
        }

        // A disk may hold several states of a session that was converted from 0.2.0. The latest one counts.
        match found.into_iter().max_by_key(|(_, head)| head.version.history) {
            Some((id, head)) => Ok(Some((id, head.label))),
            None if self.holder().standing().has_never_joined() => Err(StateError::MissingSeeds),
            None if absent.is_empty() => Ok(None),
            None => Err(StateError::AwaitingNodes(absent)),
        }
    }

    pub(super) fn is_awaiting_seeds(&self) -> bool {
        let is_blank = self.holder().standing().has_never_joined();
        is_blank && self.network().seeds() == Seeds::Missing
    }

    /// Returns whether nodes that may have saved sessions have not returned since this node started.
    pub fn awaits_nodes(&self) -> bool {
        self.is_awaiting_seeds() || !self.holder().standing().absent_nodes().is_empty()
    }

    /// Returns whether a search for a state's owner may go on.
    pub fn may_retry(&self, began: Instant) -> bool {
        began.elapsed() < OPEN_TIMEOUT.max(self.network().takeover_time_max())
    }

    /// Returns a jittered delay, so that competing claims do not collide again.
    pub fn retry_delay(&self, began: Instant) -> Duration {
        let now = self.store().clock.now().as_nanos().to_le_bytes();
        let jitter = xxhash_rust::xxh3::xxh3_64_with_seed(&now, self.network().me().node.tag.0.into()) % 32;
        (began.elapsed() / 4).min(OPEN_RETRY_MAX) + Duration::from_millis(5 + jitter)
    }
}
