//! Records the caller to which a shared server has issued each task, request state and URL elicitation.

use super::SessionNumber;
use proto::id::Principal;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Limit on the remembered ids, at about 80 bytes each.
const GRANTS_MAX: usize = 8_192;
/// How long a task without a time to live counts as running, unless the server reports its end.
const TASK_TIME_DEFAULT: Duration = Duration::from_secs(3_600);
/// Keeps a server's time to live within the clock's range.
const TASK_TIME_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) caller: Principal,
    pub(super) session: SessionNumber,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IdKind {
    Task,
    RequestState,
    Elicitation,
}

/// Ids are hashed, since a request state can be large.
type GrantKey = (IdKind, [u8; 32]);

struct Grant {
    key: GrantKey,
    owner: Owner,
    /// Until when a task may be running.
    running_until: Option<Instant>,
}

/// The grants, oldest first.
#[derive(Default)]
pub(super) struct Owners(VecDeque<Grant>);

impl Owners {
    pub(super) fn insert(&mut self, kind: IdKind, id: &str, owner: Owner, ttl: Option<Duration>) {
        let key = grant_key(kind, id);
        // A server may issue the same request state to several callers.
        self.0.retain(|grant| {
            grant.key != key || (kind == IdKind::RequestState && grant.owner.caller != owner.caller)
        });
        let now = Instant::now();
        if self.0.len() >= GRANTS_MAX {
            let finished = self.0.iter().position(|grant| grant.running_until <= Some(now));
            self.0.remove(finished.unwrap_or(0));
        }

        let running_until =
            (kind == IdKind::Task).then(|| now + ttl.unwrap_or(TASK_TIME_DEFAULT).min(TASK_TIME_MAX));
        self.0.push_back(Grant { key, owner, running_until });
    }

    pub(super) fn get(&self, kind: IdKind, id: &str) -> Option<Owner> {
        let key = grant_key(kind, id);
        self.0.iter().rfind(|grant| grant.key == key).map(|grant| grant.owner)
    }

    /// Returns whether the id was issued to this caller. If so, later messages about the id go to this session.
    pub(super) fn claim(&mut self, kind: IdKind, id: &str, owner: Owner) -> bool {
        let key = grant_key(kind, id);
        let grant = self.0.iter_mut().rfind(|grant| grant.key == key && grant.owner.caller == owner.caller);
        grant.map(|grant| grant.owner = owner).is_some()
    }

    pub(super) fn finish_task(&mut self, id: &str) {
        let key = grant_key(IdKind::Task, id);
        if let Some(grant) = self.0.iter_mut().rfind(|grant| grant.key == key) {
            grant.running_until = None;
        }
    }

    /// Returns the owners of the tasks that may be running.
    pub(super) fn running_tasks(&self) -> impl Iterator<Item = Owner> {
        let now = Instant::now();
        self.0.iter().filter(move |grant| grant.running_until > Some(now)).map(|grant| grant.owner)
    }
}

fn grant_key(kind: IdKind, id: &str) -> GrantKey {
    (kind, blake3::hash(id.as_bytes()).into())
}
