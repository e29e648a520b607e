//! Keeps a node's cluster in the repository's [claims](crate::claims), and tells the node whether it may write.

use crate::claims::{Claim, Claims, Position};
use crate::error::{BackupError, Result};
use crate::format::random;
use crate::register::Register;
use crate::repository::Repository;
use crate::rules::Rule;
use crate::source::{Peers, Source};
use crate::timers::{CLAIM_POLL, OBJECTION_TIME, POLL_VALIDITY};
use proto::wire::ClusterIdentity;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

/// Limit on changes of the record in one poll. Each lost race with another node takes one.
const STEPS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The cluster has not reached the store, or its claim waits for an objection.
    Claiming,
    Writer,
    /// Another cluster writes the repository.
    LockedOut,
    /// The configuration forbids writing.
    ReadOnly,
}

/// A role, and the [change_count](Claims::change_count) of the claims that give it.
pub(crate) type Status = (Role, usize);

pub struct Election {
    repository: Arc<Repository>,
    source: Arc<dyn Source>,
    pub(crate) status: watch::Sender<Status>,
    /// Why the last poll has failed.
    failure: watch::Sender<Option<BackupError>>,
    /// Locked throughout a poll.
    candidate: Mutex<Candidate>,
}

struct Candidate {
    identity: ClusterIdentity,
    /// As saved on disk.
    cut_off: Option<(ClusterIdentity, u64)>,
    /// When this node first saw its cluster's claim waiting for an objection.
    waiting_since: Option<(Claim, Instant)>,
    /// When the last successful poll began.
    polled_at: Option<Instant>,
}

impl Election {
    pub fn new(repository: Arc<Repository>, source: Arc<dyn Source>) -> Self {
        let identity =
            ClusterIdentity { id: u64::from_le_bytes(random()), backup: repository.id, has_claimed: false };
        let role = if repository.is_read_only { Role::ReadOnly } else { Role::Claiming };
        let candidate = Mutex::new(Candidate {
            identity,
            cut_off: source.cut_off(),
            waiting_since: None,
            polled_at: None,
        });
        Self {
            repository,
            source,
            status: watch::Sender::new((role, 0)),
            failure: watch::Sender::new(None),
            candidate,
        }
    }

    pub fn role(&self) -> Role {
        self.status.borrow().0
    }

    /// Waits until the role is one of those that `is_wanted` accepts, and returns that role.
    pub(crate) async fn wait_for(&self, is_wanted: impl Fn(Role) -> bool) -> Role {
        let mut status = self.status.subscribe();
        status.wait_for(|(role, _)| is_wanted(*role)).await.expect("this election holds the sender").0
    }

    /// Returns why the last poll has failed.
    pub fn failure(&self) -> Option<BackupError> {
        self.failure.borrow().clone()
    }

    /// Waits until the cluster's claim is decided, or a poll fails.
    pub async fn decided_role(&self) -> Result<Role> {
        let mut failure = self.failure.subscribe();
        tokio::select! {
            biased;
            role = self.wait_for(|role| role != Role::Claiming) => Ok(role),
            Ok(failed) = failure.wait_for(Option::is_some) => Err(failed.clone().expect("a failure")),
        }
    }

    /// Follows the claims. Never returns.
    pub async fn run(&self) {
        let mut logged = None;
        loop {
            let mut candidate = self.candidate.lock().await;
            self.learn_identity(&mut candidate).await;
            let outcome = self.poll(&mut candidate).await;
            self.failure.send_replace(outcome.clone().err());
            self.record_contact(&mut candidate, outcome.is_ok()).await;
            if let Err(error) = &outcome
                && self.role() == Role::Claiming
                && logged.replace(std::mem::discriminant(error)) != Some(std::mem::discriminant(error))
            {
                tracing::error!(%error, "can't claim the backup; a state that the cluster lacks can't be created until the store works");
            }
            let wait =
                candidate.waiting_since.map(|(_, since)| OBJECTION_TIME.saturating_sub(since.elapsed()));
            drop(candidate);
            sleep(wait.filter(|wait| !wait.is_zero()).unwrap_or(CLAIM_POLL).min(CLAIM_POLL)).await;
        }
    }

    /// Adopts the identity of a running cluster. This needs no store, so the identity outlasts a rollout during an outage.
    async fn learn_identity(&self, candidate: &mut Candidate) {
        if !candidate.identity.has_claimed && !self.repository.is_read_only {
            let known = self.peers().await.identities.into_iter().find(|identity| identity.has_claimed);
            candidate.identity = known.unwrap_or(candidate.identity);
            self.source.announce(candidate.identity);
        }
    }

    async fn peers(&self) -> Peers {
        let mut peers = self.source.peers().await;
        peers.identities.retain(|identity| identity.backup == self.repository.id);
        peers
    }

    /// Leaves proof on disk that a cut-off cluster was alive, so that it can object even after a restart of all nodes.
    async fn record_contact(&self, candidate: &mut Candidate, has_reached_store: bool) {
        let saved = candidate.cut_off;
        let identity = Some(candidate.identity)
            .filter(|identity| identity.has_claimed)
            .or(saved.map(|(saved, _)| saved));
        let cut_off = identity.filter(|_| !has_reached_store).map(|identity| (identity, self.source.now_s()));
        if cut_off != saved {
            candidate.cut_off = cut_off;
            self.source.save_cut_off(cut_off).await;
        }
    }

    /// Returns the claims if this cluster may write now.
    pub(crate) async fn mandate(&self) -> Result<Arc<Claims>> {
        let mut failure = self.failure.subscribe();
        let candidate = &mut *self.candidate.lock().await;
        if candidate.polled_at.is_none_or(|time| time.elapsed() > POLL_VALIDITY) {
            // Callers that have queued behind a failed poll share its error, so that a store that hangs costs one timeout.
            if failure.has_changed().is_ok_and(|has_changed| has_changed) {
                failure.borrow_and_update().clone().map_or(Ok(()), Err)?;
            }
            let outcome = self.poll(candidate).await;
            self.failure.send_replace(outcome.clone().err());
            outcome?;
        }
        let claims = self.repository.claims();
        let is_own =
            claims.last().is_some_and(|last| last.cluster == candidate.identity.id && last.is_writing);
        if !is_own && self.role() == Role::Writer {
            self.poll(candidate).await?; // another task has read a later claim
        }
        match self.role() {
            Role::Writer => Ok(self.repository.claims()),
            Role::ReadOnly => Err(BackupError::ReadOnly),
            Role::Claiming | Role::LockedOut => Err(BackupError::NotWriter),
        }
    }

    /// Makes this cluster the writer, whatever other clusters do. Returns once it writes.
    pub async fn take_over(&self) -> Result<()> {
        if self.role() == Role::ReadOnly {
            return Err(BackupError::ReadOnly);
        }
        self.impose_claim().await?;
        tracing::warn!("an operator has made this cluster the backup's only writer");
        match self.wait_for(|role| role != Role::Claiming).await {
            Role::Writer => Ok(()),
            Role::Claiming | Role::LockedOut | Role::ReadOnly => Err(BackupError::NotWriter),
        }
    }

    /// Replaces all claims in the record with this cluster's.
    async fn impose_claim(&self) -> Result<()> {
        let candidate = &mut *self.candidate.lock().await;
        self.repository.prepare_for_writing().await?;
        for _ in 0..STEPS_MAX {
            let register = self.repository.read_register().await?;
            let next = register.claims.with_take_over(candidate.identity.id, self.repository.now_s());
            self.source.announce(candidate.identity);
            match self.repository.write_register(&register, next).await {
                Err(BackupError::Conflict) => {}
                written => return written.and(self.poll(candidate).await),
            }
        }
        Err(BackupError::Conflict)
    }

    async fn poll(&self, candidate: &mut Candidate) -> Result<()> {
        for _ in 0..STEPS_MAX {
            let began = Instant::now();
            let register = self.repository.poll_register().await?;
            if self.repository.is_read_only {
                return Ok(());
            }
            match self.step(candidate, &register).await {
                Ok(Some(role)) => {
                    candidate.polled_at = Some(began);
                    self.publish(role, register.claims.change_count());
                    return Ok(());
                }
                Ok(None) | Err(BackupError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Err(BackupError::Conflict)
    }

    /// Returns the cluster's role, or else changes the record.
    async fn step(&self, candidate: &mut Candidate, register: &Register) -> Result<Option<Role>> {
        let claims = &*register.claims;
        let was_alive =
            |(former, alive_s): &(ClusterIdentity, u64)| claims.has_superseded_before(former.id, *alive_s);
        let former = candidate.cut_off.filter(was_alive).map(|(former, _)| former);
        let is_last = claims.last().is_some_and(|last| last.cluster == candidate.identity.id);
        let mut peers = if is_last { Peers::default() } else { self.peers().await };
        peers.identities.splice(..0, [candidate.identity].into_iter().chain(former));

        let position = claims.position(&peers.identities, self.repository.now_s());
        if let Position::Last(Claim { cluster: id, .. })
        | Position::Superseded(Claim { cluster: id, .. })
        | Position::Rejected(id) = position
        {
            candidate.identity = ClusterIdentity { id, has_claimed: true, ..candidate.identity };
        }
        // Peers that find a claim must be able to recognize it, even before its response has arrived here.
        self.source.announce(candidate.identity);

        let next = match position {
            // A peer may have made its claim after this node has read the record.
            Position::Rejected(_) => {
                let is_latest = self.role() == Role::LockedOut
                    || self.repository.read_register().await?.claims == register.claims;
                return Ok(is_latest.then_some(Role::LockedOut));
            }
            Position::Last(claim) if claim.is_writing && register.is_lost => claims.clone(),
            Position::Last(claim) if claim.is_writing => return Ok(Some(Role::Writer)),
            Position::Last(claim) => {
                let waiting = candidate.waiting_since.filter(|(waiting, _)| *waiting == claim);
                let (_, since) = candidate.waiting_since.insert(waiting.unwrap_or((claim, Instant::now())));
                if since.elapsed() < OBJECTION_TIME {
                    return Ok(Some(Role::Claiming));
                }
                claims.with_writing()
            }
            // A cluster that is shutting down must not lock its successor out.
            Position::Superseded(_) if peers.is_leaving || !Rule::Object.is_enabled() => {
                return Ok(Some(Role::LockedOut));
            }
            Position::Superseded(claim) => {
                tracing::warn!("another cluster has claimed this cluster's backup; refusing its claim");
                claims.with_objection(claim.cluster)
            }
            Position::Absent if peers.has_silent => return Ok(Some(Role::Claiming)),
            Position::Absent => {
                self.repository.prepare_for_writing().await?;
                claims.with_claim(candidate.identity.id, self.repository.now_s())
            }
        };
        self.repository.write_register(register, next).await.map(|()| None)
    }

    fn publish(&self, role: Role, change_count: usize) {
        let before = self.role();
        self.status.send_if_modified(|status| std::mem::replace(status, (role, change_count)) != *status);
        match role {
            _ if role == before => {}
            Role::Writer => tracing::info!("this cluster writes the backup"),
            Role::LockedOut => tracing::error!("{}", BackupError::NotWriter),
            Role::Claiming | Role::ReadOnly => {}
        }
    }
}
