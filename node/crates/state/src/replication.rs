//! Writes an owner's versions to its own disk and to its standbys.
//!
//! A version is saved once a majority of its holders has synced it: the owner and one standby, which is outside the owner's
//! zone if any standby is. The other standby [catches up](super::feed) afterwards.
//!
//! A reader must know whom to ask, so a change of the holders needs all of them. A failing standby is dropped only if
//! another one works, and only after it has been notified or has ended. A new standby is filled in the background before it
//! becomes a holder, and becomes current once the other holders know of it. Some standby is current throughout, so that
//! the owner can die at any moment.

use super::client::{HolderClient, PutRole};
use super::copy::{CopyRole, LocalCopy};
use super::decide::continuation::{self, Continuation};
use super::decide::placement;
use super::decide::rules::Rule;
use super::decide::standing::Tenure;
use super::disk::chunks::CompleteVersion;
use super::error::{Result, StateError};
use super::feed::{Feed, Put, PutOutcome};
use super::network::StatePeer;
use super::standby::Fill;
use super::transfer::StoreRequest;
use crate::timers::{
    FAILURE_COOLDOWN, RESPONSE_TIMEOUT, SAVE_RETRY_MAX, SAVE_RETRY_MIN, SAVE_TIMEOUT, SILENCE_RETRY,
};
use bytes::Bytes;
use proto::id::{NodeName, NodeRef};
use proto::wire::{ChunkHash, StateHead, StateVersion};
use ringway_decisions::records::STANDBYS;
use ringway_decisions::zones;
use ringway_runtime::awake::{Instant, timeout, timeout_at};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The content of a version. `complete` is `None` for a deletion.
#[derive(Clone, Debug, Default)]
pub(super) struct VersionContent {
    pub(super) complete: Option<Arc<CompleteVersion>>,
    /// Chunks sent together with the head, to save round trips.
    pub(super) new_chunks: Vec<Bytes>,
}

/// What a new owner has learned from its claim.
#[derive(Debug)]
pub(super) struct AcceptedClaim {
    pub(super) tenure: Tenure,
    /// The peers that have the content.
    pub(super) standbys: Vec<StatePeer>,
    /// The other nodes that may believe that their copy is current.
    pub(super) current: Vec<NodeRef>,
    /// The standbys that all current nodes are known to count as the holders, together with this node. Empty if there are none.
    pub(super) agreed: BTreeSet<NodeRef>,
    /// The head from which the owner continues.
    pub(super) head: StateHead,
}

#[derive(Debug)]
pub(super) struct Replication {
    client: HolderClient,
    copy: Arc<LocalCopy>,
    /// The tenure in which the claim was last verified.
    claimed_in: Tenure,
    standbys: Vec<StatePeer>,
    /// The other nodes that may believe that their copy is current.
    current: Vec<NodeRef>,
    /// The holders of the last version that was written.
    last_holders: Vec<NodeName>,
    /// Whether no node has stored any content. A next owner then asks every node, so no standby can be overlooked, and
    /// none needs a confirmation.
    is_first_version: bool,
    /// A standby that is being replaced, and stays only until another one is current.
    outgoing: Option<NodeRef>,
    /// The root of the last version that got enough copies.
    replicated: Option<ChunkHash>,
    /// The standbys that all current nodes know of. Empty during a change of the holders.
    agreed: BTreeSet<NodeRef>,
    feeds: BTreeMap<NodeRef, Arc<Feed>>,
    /// The new standbys that are receiving their first copy.
    filling: Vec<NodeRef>,
    fills: JoinSet<PutOutcome>,
    /// When each failing standby last failed.
    failed: HashMap<NodeRef, Instant>,
    last_failure: String,
    /// The failing standbys that have not responded, as opposed to those that have refused.
    silent: Vec<NodeRef>,
    /// Set while no client waits for the writes, so that a third copy matters more than speed.
    pub(super) awaits_all_holders: bool,
    /// Whether a node has rejected a version because of a newer claim.
    is_fenced: bool,
}

impl Replication {
    pub(super) fn new(client: &HolderClient, copy: &Arc<LocalCopy>, claimed: AcceptedClaim) -> Self {
        Self {
            client: client.clone(),
            copy: copy.clone(),
            claimed_in: claimed.tenure,
            standbys: claimed.standbys,
            current: claimed.current,
            last_holders: claimed.head.holders,
            is_first_version: claimed.head.root.is_none(),
            outgoing: None,
            replicated: claimed.head.root.filter(|_| !copy.status().is_unconfirmed),
            agreed: claimed.agreed,
            feeds: BTreeMap::new(),
            filling: Vec::new(),
            fills: JoinSet::new(),
            failed: HashMap::new(),
            last_failure: String::new(),
            silent: Vec::new(),
            awaits_all_holders: false,
            is_fenced: false,
        }
    }

    pub(super) fn retry_deadline(&self) -> Instant {
        Instant::now() + SAVE_TIMEOUT.max(self.client.network().takeover_time_max())
    }

    /// Checks that this node, the writer of `version`, still owns the state. Queries other nodes only in a new tenure.
    pub(super) async fn check_ownership(&mut self, version: StateVersion) -> Result<()> {
        let network = self.client.network();
        let deadline = self.retry_deadline();
        let mut backoff = ringway_runtime::Backoff::new(SILENCE_RETRY, SAVE_RETRY_MAX);
        loop {
            let changed = network.changed();
            let tenure = self.client.holder.tenure();
            if self.is_fenced || self.copy.term() > version.term {
                return Err(StateError::Fenced);
            }

            let mut awaited = None;
            if tenure != self.claimed_in && network.is_leased() {
                let survey = self.client.survey(self.copy.id).await?;
                let is_forgotten = |name: &NodeName| network.is_forgotten(name);
                match continuation::decide(
                    &survey,
                    &network.me().name,
                    version,
                    &self.last_holders,
                    is_forgotten,
                ) {
                    Continuation::Confirmed => self.claimed_in = tenure,
                    Continuation::Fenced => return Err(StateError::Fenced),
                    Continuation::WaitFor(nodes) => awaited = Some(nodes),
                }
            }

            if network.is_leased() && self.client.holder.tenure() == self.claimed_in {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(awaited.map_or(StateError::NoLease, StateError::AwaitingNodes));
            }
            let retry_at = if network.is_leased() { Instant::now() + backoff.next_delay() } else { deadline };
            let _ = timeout_at(retry_at, changed).await;
        }
    }

    /// Saves `head` under a new version number, and sets its holders.
    pub(super) async fn save(&mut self, head: &mut StateHead, content: &VersionContent) -> Result<()> {
        let saved = self.save_with_retries(head, content).await;
        if matches!(
            saved,
            Err(StateError::NoLease
                | StateError::Unconfirmed(_)
                | StateError::Stalled(_)
                | StateError::AwaitingNodes(_))
        ) {
            self.store_locally(head, content).await?; // unacknowledged, but survives a restart
            self.copy.mark_unconfirmed();
        }
        if saved.is_ok() {
            self.copy.set_unsaved_creation(None);
        }
        self.replicated = head.root.filter(|_| saved.is_ok());
        saved
    }

    /// Stores a version on this node only, without dropping any holder.
    async fn store_locally(&mut self, head: &mut StateHead, content: &VersionContent) -> Result<()> {
        head.version.seq += 1;
        head.has_strays |= head.root.is_none(); // the other holders still have the deleted data
        let nodes = self.current.iter().copied().chain([self.client.network().me().node]).collect();
        self.store(head, content, None, nodes).await
    }

    /// Returns the peers whose absence forbids saving `head` with one copy. Empty if one copy is enough.
    fn required_peers(&self, head: &StateHead) -> Vec<NodeName> {
        // One copy of a session's record is enough. Otherwise a lone node could not even open sessions that only read.
        let is_exempt = head.label.is_session_record() || !Rule::TwoCopies.is_enabled();
        if is_exempt { Vec::new() } else { self.client.holder.required_peers() }
    }

    async fn save_with_retries(&mut self, head: &mut StateHead, content: &VersionContent) -> Result<()> {
        let deadline = self.retry_deadline();
        let mut backoff = ringway_runtime::Backoff::new(SAVE_RETRY_MIN, SAVE_RETRY_MAX);
        loop {
            self.check_ownership(head.version).await?;
            self.choose_standbys(head);
            if self.healthy_standbys().next().is_none() {
                self.wait_for_new_standbys(RESPONSE_TIMEOUT / 10).await;
                self.check_ownership(head.version).await?;
            }

            let is_alone = !self.client.network().others().iter().any(|peer| peer.is_active);
            let required = if is_alone { self.required_peers(head) } else { Vec::new() };
            let is_unchanged = head.root.is_some() && head.root == self.replicated;
            if !required.is_empty() && self.healthy_standbys().next().is_none() {
                if is_unchanged {
                    break;
                }
                self.last_failure = format!(
                    "down without a drain: {}; start a node, run {}, or set min_state_copies = 1",
                    ringway_text::join_list(&required),
                    crate::error::forget_command(&required)
                );
            }

            if (is_alone && required.is_empty() || !self.standbys.is_empty())
                && self.write(head, content).await?
                && self.outgoing.is_none()
            {
                return self.check_ownership(head.version).await;
            }

            if self.healthy_standbys().next().is_none() {
                if is_unchanged && !is_alone && self.do_all_peers_refuse() {
                    break;
                }
                if Instant::now() > deadline {
                    return Err(self.explain_missing_standby().await);
                }
                sleep(backoff.next_delay()).await;
            }
        }

        // No peer can store the head, but the content has had its copies.
        self.store_locally(head, content).await?;
        self.check_ownership(head.version).await
    }

    /// Returns whether each active peer has responded to its last version with a failure.
    fn do_all_peers_refuse(&self) -> bool {
        let has_refused =
            |peer: &StatePeer| self.failed.contains_key(&peer.node) && !self.silent.contains(&peer.node);
        self.client.network().others().iter().filter(|peer| peer.is_active).all(has_refused)
    }

    async fn explain_missing_standby(&self) -> StateError {
        for peer in self.client.network().others().iter().filter(|peer| self.failed.contains_key(&peer.node))
        {
            if self.silent.contains(&peer.node) || self.client.has_slow_disk(peer).await {
                return StateError::Stalled(self.last_failure.clone());
            }
        }
        StateError::Unconfirmed(self.last_failure.clone())
    }

    /// Updates the standbys to match the membership, and starts filling new ones. Returns whether they need a write.
    pub(super) fn choose_standbys(&mut self, head: &mut StateHead) -> bool {
        while let Some(Ok(filled)) = self.fills.try_join_next() {
            self.handle_new_standby_outcome(filled);
        }

        let mut others = self.client.network().others();
        self.failed.retain(|node, _| others.iter().any(|peer| peer.node == *node));
        self.silent.retain(|node| self.failed.contains_key(node));
        let before = std::mem::take(&mut self.standbys);
        self.standbys.extend(
            before.iter().filter_map(|standby| others.iter().find(|peer| peer.node == standby.node).cloned()),
        );

        self.review_late_standbys();

        let own_zone = self.client.network().me().zone;
        let active = self.healthy_standbys().filter(|peer| peer.is_active);
        let active = active.map(|peer| (peer.clone(), peer.zone.as_ref()));
        let staying = zones::pick_across_zones(own_zone.as_ref(), active, STANDBYS);
        let filling: Vec<_> = others.iter().filter(|peer| self.is_filling_standby(peer)).cloned().collect();
        let has_standby = self.healthy_standbys().next().is_some();
        self.outgoing = None;
        if !staying.is_empty() {
            let is_current = |peer: &&StatePeer| self.current.contains(&peer.node);
            let proving = staying.iter().chain(self.healthy_standbys()).find(is_current);
            let outgoing = proving.filter(|peer| !staying.contains(peer)).cloned();
            self.outgoing = outgoing.as_ref().map(|peer| peer.node);
            self.standbys = staying.iter().cloned().chain(outgoing).collect();
        } else if has_standby {
            self.standbys = self.healthy_standbys().cloned().collect();
        }

        others.retain(|peer| {
            let is_paused = has_standby
                && self.failed.get(&peer.node).is_some_and(|since| since.elapsed() < FAILURE_COOLDOWN);
            peer.is_active
                && !is_paused
                && !self.standbys.contains(peer)
                && !self.filling.contains(&peer.node)
        });
        others.sort_by_cached_key(|peer| {
            (self.failed.get(&peer.node).copied(), placement::rank(self.copy.id, &head.holders, peer))
        });

        // A standby in a new zone replaces an existing standby once it has received its copy. While the state has no
        // standby, prefer a working node to a failed node in another zone.
        let candidates = staying.iter().chain(&filling).chain(&others).map(|peer| {
            let is_last_resort = !has_standby && self.failed.contains_key(&peer.node);
            (peer, if is_last_resort { own_zone.as_ref() } else { peer.zone.as_ref() })
        });
        let desired = zones::pick_across_zones(own_zone.as_ref(), candidates, STANDBYS);
        for peer in desired.into_iter().filter(|peer| others.contains(peer)).cloned() {
            head.version.seq += 1;
            self.filling.push(peer.node);
            let fill = Fill {
                client: self.client.clone(),
                copy: self.copy.clone(),
                head: head.clone(),
                is_first_version: self.is_first_version,
                peer,
            };
            self.fills.spawn(async move { PutOutcome { result: fill.run().await, peer: fill.peer } });
        }

        self.agreed != self.standby_nodes()
            || !self.copy.is_current_in(self.claimed_in)
            || self.copy.read_status(|status| status.is_standby_behind)
    }

    /// Gives up the standbys that have refused a version after its save. A silent one stays, since dropping it would make
    /// the next save wait for its response.
    fn review_late_standbys(&mut self) {
        for peer in self.standbys.clone() {
            let failure = self.feeds.get(&peer.node).and_then(|feed| feed.take_late_failure());
            if let Some(refusal) = failure.filter(|error| !is_unanswered(error)) {
                self.record_result(&peer, &Err(refusal));
            }
        }
    }

    /// Waits until one new standby has received its copy, and then up to `grace` for the others.
    pub(super) async fn wait_for_new_standbys(&mut self, grace: Duration) {
        loop {
            let limit = if self.healthy_standbys().next().is_some() { grace } else { Duration::MAX };
            let Ok(Some(Ok(filled))) = timeout(limit, self.fills.join_next()).await else { return };
            self.handle_new_standby_outcome(filled);
        }
    }

    fn handle_new_standby_outcome(&mut self, PutOutcome { peer, result }: PutOutcome) {
        self.filling.retain(|node| *node != peer.node);
        self.record_result(&peer, &result);
        if result.is_ok() {
            self.standbys.push(peer);
        }
    }

    fn record_result(&mut self, peer: &StatePeer, result: &Result<()>) {
        self.silent.retain(|node| *node != peer.node);
        let Err(error) = result else {
            self.failed.remove(&peer.node);
            return;
        };
        self.is_fenced |= matches!(error, StateError::Fenced);
        self.failed.insert(peer.node, Instant::now());
        if is_unanswered(error) {
            self.silent.push(peer.node);
        }
        let failure = format!("{}: {error}", peer.name);
        if failure != self.last_failure {
            tracing::info!(state = %self.copy.id, failure, "a backup failed to store a state");
            self.last_failure = failure;
        }
    }

    pub(super) fn is_filling_standby(&self, peer: &StatePeer) -> bool {
        self.filling.contains(&peer.node)
    }

    fn healthy_standbys(&self) -> impl Iterator<Item = &StatePeer> {
        self.standbys.iter().filter(|peer| !self.failed.contains_key(&peer.node))
    }

    fn standby_nodes(&self) -> BTreeSet<NodeRef> {
        self.standbys.iter().map(|peer| peer.node).collect()
    }

    fn holders(&self) -> Vec<NodeName> {
        let standbys = self.standbys.iter().map(|peer| peer.name.clone());
        [self.client.network().me().name].into_iter().chain(standbys).collect()
    }

    /// Sends one version to all holders, and returns whether enough of them have stored it.
    async fn write(&mut self, head: &mut StateHead, content: &VersionContent) -> Result<bool> {
        self.client.holder.save_returned_nodes(None).await?;
        let standby_nodes = self.standby_nodes();
        self.release_all_but(&standby_nodes, head).await?;
        if head.root != self.replicated {
            self.record_use(head).await;
        }

        head.holders = self.holders();
        head.has_strays |= self.last_holders.iter().any(|name| !head.holders.contains(name));
        self.last_holders.clone_from(&head.holders);
        head.version.seq += 1;

        if self.is_first_version {
            self.current = Vec::from_iter(standby_nodes.clone());
        }
        if self.agreed != standby_nodes {
            self.agreed.clear();
        }
        let began = Instant::now();
        let holder_nodes =
            Vec::from_iter([self.client.network().me().node].into_iter().chain(standby_nodes.clone()));
        let is_new =
            |peer: &&StatePeer| !self.current.contains(&peer.node) && Rule::ConfirmLater.is_enabled();
        let new_holders = Vec::from_iter(self.standbys.iter().filter(is_new).cloned());
        let outcomes = self.send_to_standbys(head, content, &holder_nodes, &new_holders);

        let is_current = self.copy.is_current_in(self.claimed_in) || self.standbys.is_empty();
        self.store(head, content, is_current.then_some(self.claimed_in), holder_nodes).await?;
        if !self.wait_for_standbys(outcomes, self.may_leave_one_behind(head), began).await? {
            return Ok(false);
        }

        self.current = Vec::from_iter(standby_nodes.clone());
        self.agreed = standby_nodes;
        self.copy.become_current(head.version, self.claimed_in);
        let confirmation = StoreRequest::Confirm { id: self.copy.id, version: head.version };
        self.client.call_all(new_holders, &confirmation).await;
        Ok(true)
    }

    fn send_to_standbys(
        &mut self,
        head: &StateHead,
        content: &VersionContent,
        holder_nodes: &[NodeRef],
        new_holders: &[StatePeer],
    ) -> mpsc::Receiver<PutOutcome> {
        let (sender, outcomes) = mpsc::channel(holder_nodes.len());
        self.copy.clear_standby_behind();
        self.feeds.retain(|node, _| holder_nodes.contains(node));
        for peer in &self.standbys {
            let feed =
                self.feeds.entry(peer.node).or_insert_with(|| Feed::new(self.client.clone(), peer.clone()));
            feed.send(Put {
                copy: self.copy.clone(),
                head: head.clone(),
                role: PutRole {
                    holder_nodes: holder_nodes.to_vec(),
                    is_provisional: new_holders.contains(peer),
                },
                new_chunks: content.new_chunks.clone(),
                outcomes: sender.clone(),
            });
        }
        outcomes
    }

    /// Returns whether `head` may be saved without one of the standbys.
    fn may_leave_one_behind(&self, head: &StateHead) -> bool {
        let network = self.client.network();
        let are_holders_known = self.agreed == self.standby_nodes() || !Rule::AgreeOnHolders.is_enabled();
        // A deletion must erase every copy, and a draining owner leaves nobody to send the version later.
        let needs_all = self.awaits_all_holders || head.root.is_none() || network.is_draining();
        self.standbys.len() == STANDBYS && are_holders_known && !needs_all && network.may_holders_lag()
    }

    /// Returns whether a copy at `peer` completes a majority that survives the loss of this node's zone.
    fn completes_majority(&self, peer: &StatePeer) -> bool {
        let own_zone = self.client.network().me().zone;
        let is_near = |peer: &StatePeer| zones::is_same_zone(own_zone.as_ref(), peer.zone.as_ref());
        !is_near(peer) || self.standbys.iter().all(is_near)
    }

    /// Returns whether enough standbys have stored a version: all, or a majority if one `may_lag`.
    async fn wait_for_standbys(
        &mut self,
        mut outcomes: mpsc::Receiver<PutOutcome>,
        may_lag: bool,
        began: Instant,
    ) -> Result<bool> {
        let mut pending = self.standbys.clone();
        let mut failures = Vec::new();
        let mut deadline: Option<Instant> = None;
        while let Some(next) = pending.first().cloned() {
            let limit = match deadline {
                Some(deadline) if !self.is_last_current(&next) => deadline - Instant::now(),
                Some(_) | None => Duration::MAX,
            };
            let PutOutcome { peer, result } = match timeout(limit, outcomes.recv()).await {
                Ok(Some(outcome)) => outcome,
                Ok(None) => {
                    PutOutcome { peer: next, result: Err(io::Error::other("the transfer has ended").into()) }
                }
                Err(overdue) => PutOutcome { peer: next, result: Err(overdue.into()) },
            };
            pending.retain(|other| other.node != peer.node);

            match result {
                Ok(()) => self.record_result(&peer, &result),
                Err(StateError::Fenced) => {
                    self.is_fenced = true;
                    return Err(StateError::Fenced);
                }
                Err(_) => {
                    failures.push(PutOutcome { peer, result });
                    continue;
                }
            }
            if may_lag && self.completes_majority(&peer) {
                self.leave_to_feeds(failures, outcomes);
                return Ok(true);
            }
            // The others get a limited time from the first success on.
            deadline.get_or_insert(Instant::now() + began.elapsed().max(RESPONSE_TIMEOUT));
        }

        for PutOutcome { peer, result } in &failures {
            self.record_result(peer, result);
        }
        Ok(failures.is_empty())
    }

    /// Treats the outcomes that a save has not needed as if they had come after it.
    fn leave_to_feeds(&self, failures: Vec<PutOutcome>, mut outcomes: mpsc::Receiver<PutOutcome>) {
        outcomes.close();
        let unread = std::iter::from_fn(|| outcomes.try_recv().ok());
        for PutOutcome { peer, result } in failures.into_iter().chain(unread) {
            self.feeds[&peer.node].record_late(&self.copy, result);
        }
    }

    /// Returns whether `peer` is the only standby that could prove the latest version if this node died now.
    fn is_last_current(&self, peer: &StatePeer) -> bool {
        self.healthy_standbys()
            .map(|standby| standby.node)
            .filter(|node| self.current.contains(node))
            .eq([peer.node])
    }

    /// Sets the time of the last use by the fastest clock, so that a slow clock does not shorten the retention.
    async fn record_use(&self, head: &mut StateHead) {
        let holder = &self.client.holder;
        let is_unknown = |peer: &&StatePeer| {
            !self.agreed.contains(&peer.node) && !holder.clocks.has_reading_of(&peer.name)
        };
        let unknown = self.standbys.iter().filter(is_unknown).cloned().collect();
        self.client.call_all(unknown, &StoreRequest::Look(self.copy.id)).await;
        head.used_s = head.used_s.max(holder.latest_time_s());
    }

    async fn store(
        &mut self,
        head: &StateHead,
        content: &VersionContent,
        current_in: Option<Tenure>,
        holder_nodes: Vec<NodeRef>,
    ) -> Result<()> {
        self.is_first_version = false;
        let copy = self.copy.clone();
        let head = head.clone();
        let complete = content.complete.clone();
        let current_in = current_in.or(copy.status().current_in);
        copy.run(move |copy| {
            copy.commit(head, complete.as_deref(), CopyRole::Writer { current_in }, holder_nodes)
        })
        .await
    }

    /// Notifies all other possibly current nodes, except `staying`, that they are no longer holders. Waits until each
    /// has responded or is gone.
    async fn release_all_but(&mut self, staying: &BTreeSet<NodeRef>, head: &mut StateHead) -> Result<()> {
        let dropped: Vec<_> = self.current.iter().copied().filter(|node| !staying.contains(node)).collect();
        if dropped.is_empty() {
            return Ok(());
        }

        head.has_strays = true;
        let request = StoreRequest::Release { id: self.copy.id, last: head.version };
        if Rule::AwaitRelease.is_enabled() {
            self.client.notify(&dropped, &request, self.retry_deadline()).await?;
        } else {
            let _ = self.client.notify(&dropped, &request, Instant::now()).await;
        }
        self.current.retain(|node| staying.contains(node));
        Ok(())
    }
}

/// Returns whether a peer has failed by its silence, as opposed to a refusal.
fn is_unanswered(error: &StateError) -> bool {
    let StateError::Io(cause) = error else { return false };
    matches!(cause.kind(), io::ErrorKind::TimedOut | io::ErrorKind::ConnectionAborted)
}
