//! Records the caller to which a shared server has issued each task, request state and URL elicitation.

use super::SessionNumber;
use proto::id::Principal;
use std::collections::VecDeque;

/// Limit on the remembered ids, at about 64 bytes each.
const GRANTS_MAX: usize = 8_192;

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
}

/// The grants, least recently used first.
#[derive(Default)]
pub(super) struct Owners(VecDeque<Grant>);

impl Owners {
    pub(super) fn insert(&mut self, kind: IdKind, id: &str, owner: Owner) {
        let key = grant_key(kind, id);
        // A server may issue the same request state to several callers.
        self.0.retain(|grant| {
            grant.key != key || (kind == IdKind::RequestState && grant.owner.caller != owner.caller)
        });
        if self.0.len() >= GRANTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Grant { key, owner });
    }

    pub(super) fn get(&self, kind: IdKind, id: &str) -> Option<Owner> {
        let key = grant_key(kind, id);
        self.0.iter().rfind(|grant| grant.key == key).map(|grant| grant.owner)
    }

    /// Returns whether the id was issued to this caller. If so, later messages about the id go to this session.
    pub(super) fn claim(&mut self, kind: IdKind, id: &str, owner: Owner) -> bool {
        let key = grant_key(kind, id);
        let position =
            self.0.iter().rposition(|grant| grant.key == key && grant.owner.caller == owner.caller);
        let Some(position) = position else { return false };
        self.0.remove(position);
        self.0.push_back(Grant { key, owner });
        true
    }
}

fn grant_key(kind: IdKind, id: &str) -> GrantKey {
    (kind, blake3::hash(id.as_bytes()).into())
}
